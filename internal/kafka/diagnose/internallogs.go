package diagnose

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file explains why a cluster has no coordinators. Brokers create the offsets log and the transaction log on first use, by
// default with three replicas. If that fails, they only answer COORDINATOR_NOT_AVAILABLE, as they do in an outage. No lookup
// shows whether further brokers are about to start, so the findings are transient errors that name both remedies.

// The settings of the brokers, and Kafka's defaults for them.
const (
	offsetsReplication = "offsets.topic.replication.factor"
	stateReplication   = "transaction.state.log.replication.factor"
	stateMinISR        = "transaction.state.log.min.isr"

	defaultReplication = 3
	defaultMinISR      = 2
)

// internalLog is one of Kafka's internal topics.
type internalLog struct {
	topic           string
	replication     string // the name of the setting
	coordinatorType int8
}

var (
	offsetsLog     = internalLog{OffsetsTopic, offsetsReplication, 0}
	transactionLog = internalLog{StateTopic, stateReplication, 1}
)

// logFacts is what one broker has told about an internal log. The ACLs may hide all but the number of brokers.
type logFacts struct {
	brokers   int
	isMissing bool
	replicas  int            // 0 unless the log is known to exist
	settings  map[string]int // those that could be read
}

// CheckLogsExist returns an errdefs.ErrInternalLog if a group or a transactional ID has no coordinator because its log has not
// been created. Asking for the coordinator makes the brokers try to create it. Any other error is that of a failed request.
func CheckLogsExist(ctx context.Context, cl *kgo.Client, group, transactionalID string) error {
	return askAnyBroker(ctx, cl, func(ctx context.Context, b broker) (finding, err error) {
		var findings []string
		keys := []string{group, transactionalID}
		for i, log := range []internalLog{offsetsLog, transactionLog} {
			lacksCoordinator, err := b.lacksCoordinator(ctx, log, keys[i])
			if err != nil {
				return nil, err
			}
			if !lacksCoordinator {
				continue
			}

			facts, err := b.lookUpLog(ctx, log)
			if err != nil {
				return nil, err
			}
			findings = append(findings, log.explainAbsence(facts)...)
		}
		return asLogError(findings), nil
	})
}

// CheckTransactionLog returns an errdefs.ErrInternalLog if the transaction log has too few replicas ever to be written, and nil
// otherwise or if the brokers do not tell. Call it only while InitProducerID fails, because newer brokers write such a log.
func CheckTransactionLog(ctx context.Context, cl *kgo.Client) error {
	err := askAnyBroker(ctx, cl, func(ctx context.Context, b broker) (finding, err error) {
		facts, err := b.lookUpLog(ctx, transactionLog)
		return asLogError(explainMinISR(facts)), err
	})
	if !errors.Is(err, errdefs.ErrInternalLog) {
		return nil
	}
	return err
}

func asLogError(findings []string) error {
	if len(findings) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s", errdefs.ErrInternalLog, strings.Join(findings, ". "))
}

// explainAbsence says why a log that has no coordinator may be missing. It returns nothing if that looks like an outage.
func (l internalLog) explainAbsence(f logFacts) []string {
	wanted, setting := f.setting(l.replication, defaultReplication)
	switch {
	case f.replicas > 0:
		return nil
	case wanted > f.brokers:
		lower := l.replication
		if l == transactionLog {
			lower += " and " + stateMinISR
		}
		return []string{fmt.Sprintf("%s cannot be created with %s, because %s; start the other brokers or, if there are none, "+
			"set %s to at most %d on the brokers and restart them", l.topic, count(f.brokers, "broker"), setting, lower, f.brokers)}
	case f.isMissing:
		return []string{fmt.Sprintf("%s has not been created, although there are %s and %s; if this lasts, the brokers' logs have the cause",
			l.topic, count(f.brokers, "broker"), setting)}
	}
	return nil
}

// explainMinISR says why the transaction log cannot be written even if all its replicas are in sync, or returns nothing.
func explainMinISR(f logFacts) []string {
	replicas := f.replicas
	if replicas == 0 { // the log is hidden
		replicas, _ = f.setting(stateReplication, f.brokers)
	}

	wanted, setting := f.setting(stateMinISR, defaultMinISR)
	if f.isMissing || wanted <= replicas {
		return nil
	}
	return []string{fmt.Sprintf("%s cannot be written with %s, because %s; start any missing brokers or, if there are none, "+
		"lower that setting to %d, and also the min.insync.replicas that the topic has inherited from the setting", StateTopic, count(replicas, "replica"), setting, replicas)}
}

// setting returns the value of a broker setting, or the fallback if it could not be read, and a clause that says so.
func (f logFacts) setting(name string, fallback int) (value int, clause string) {
	if value, ok := f.settings[name]; ok {
		return value, fmt.Sprintf("%s is %d", name, value)
	}
	return fallback, fmt.Sprintf("%s, which this client cannot read, is %d by default", name, fallback)
}

func count(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprintf("%d %s", n, noun)
}

// broker sends each request once. kgo would repeat FindCoordinator for 30 s.
type broker struct {
	*kgo.Broker
	id int32
}

// askAnyBroker returns the finding of the first broker for which ask succeeds, or else the last error.
func askAnyBroker(ctx context.Context, cl *kgo.Client, ask func(context.Context, broker) (finding, err error)) error {
	brokers, err := kadm.NewClient(cl).ListBrokers(ctx)
	if err != nil {
		return err
	}

	// The brokers are asked concurrently, so that a silent one delays no start. The requests are never canceled, because that
	// would close connections that other requests are using.
	type result struct{ finding, err error }
	results := make(chan result, len(brokers))
	for _, b := range brokers {
		go func() {
			finding, err := ask(cl.Context(), broker{cl.Broker(int(b.NodeID)), b.NodeID})
			results <- result{finding, err}
		}()
	}

	for range brokers {
		select {
		case r := <-results:
			if r.err == nil {
				return r.finding
			}
			err = r.err
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return err
}

// lacksCoordinator reports whether the broker answers COORDINATOR_NOT_AVAILABLE. Other codes are left to the requests that need
// the coordinator.
func (b broker) lacksCoordinator(ctx context.Context, log internalLog, key string) (bool, error) {
	r := kmsg.NewPtrFindCoordinatorRequest()
	r.CoordinatorType = log.coordinatorType
	r.CoordinatorKey = key
	r.CoordinatorKeys = []string{key} // replaces CoordinatorKey in version 4
	response, err := r.RequestWith(ctx, b)
	if err != nil {
		return false, err
	}

	code := response.ErrorCode
	if len(response.Coordinators) > 0 {
		code = response.Coordinators[0].ErrorCode
	}
	return code == kerr.CoordinatorNotAvailable.Code, nil
}

func (b broker) lookUpLog(ctx context.Context, log internalLog) (logFacts, error) {
	metadata, err := wire.MetadataRequest(log.topic).RequestWith(ctx, b)
	if err != nil {
		return logFacts{}, err
	}

	facts := logFacts{brokers: len(metadata.Brokers), settings: b.readSettings(ctx, log.replication, stateMinISR)}
	for _, t := range metadata.Topics {
		facts.isMissing = errdefs.IsUnknownTopic(kerr.ErrorForCode(t.ErrorCode))
		if len(t.Partitions) > 0 {
			facts.replicas = len(t.Partitions[0].Replicas)
		}
	}
	return facts, nil
}

// readSettings returns those of the broker's numeric settings that this client can read.
func (b broker) readSettings(ctx context.Context, names ...string) map[string]int {
	r := kmsg.NewPtrDescribeConfigsRequest()
	r.Resources = []kmsg.DescribeConfigsRequestResource{
		{ResourceType: kmsg.ConfigResourceTypeBroker, ResourceName: strconv.Itoa(int(b.id)), ConfigNames: names},
	}
	response, err := r.RequestWith(ctx, b)
	if err != nil {
		return nil
	}

	settings := make(map[string]int)
	for _, resource := range response.Resources {
		for _, c := range resource.Configs {
			if c.Value == nil {
				continue
			}
			if value, err := strconv.Atoi(*c.Value); err == nil {
				settings[c.Name] = value
			}
		}
	}
	return settings
}
