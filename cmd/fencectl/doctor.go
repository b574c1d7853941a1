package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

var doctorCommand = command{
	name:    "doctor",
	summary: "check that the brokers, topics and ACLs meet a service's requirements",
	description: `Checks a service's requirements and prints, for each check, the status (ok, warn or
FAIL), the finding and the remedy. FAIL means that the service would not start, is held
up or would fail later. warn means that it would run, but risks data loss or delays, or
that the check could not be made. Use the service's credentials, so that its ACLs are
checked.

The command first lists the brokers that are down. It fails and skips the remaining
checks if a coordinator is unavailable, or if one of the service's partitions has no
reachable leader or is below min.insync.replicas. Other missing replicas cause a
warning.

For a job, the command checks all steps, the retention of the links, and the ACLs for
creating and purging topics. Topics that the job will create do not have to exist yet.
Only problems and the results of --probe are printed, and identical warnings are printed
once. Use -o json to see every check.

With --job, it also fails if the results of a running job wait for a quiet source
partition that has no idle timeout. Other partitions that hold results back
cause a warning.

With --probe, it also sends the requests of a stale owner, to test the fence. It fails if
the brokers ignore the generation, the producer epoch or a pending offset, or drop a
commit's metadata. It cannot finish unless the service is running. It uses the
transactional ID PREFIX-snapshot-probe, commits nothing and does not join the group.

The exit status is 1 if any check fails, and 3 if the checks did not finish.`,
	required:   []string{"group", "input", "snapshots", "prefix"},
	optional:   []string{"transaction-timeout", "outputs", "dead-letters", "partitioner", "probe"},
	jobOptions: []string{"job", "job-file"},
	usages: map[string]string{
		"input":     "an input topic; for a service with several, repeat the option or separate them with commas",
		"partition": "check only this snapshot partition for readability (default all)",
	},
	severalInputs: true,
	run:           runDoctor,
}

type finding struct {
	Step   string      `json:"step,omitempty"` // empty unless it concerns one step of a job
	Check  string      `json:"check"`
	Status checkStatus `json:"status"`
	Found  string      `json:"found"`
	Remedy string      `json:"do,omitempty"`
}

type checkStatus string

const (
	statusOK   checkStatus = "ok"
	statusWarn checkStatus = "warn"
	statusFail checkStatus = "FAIL"
)

func (f finding) subject() string {
	if f.Step == "" {
		return f.Check
	}
	return "step " + f.Step + ", " + f.Check
}

func (f finding) String() string {
	text := fmt.Sprintf("%-4s  %s: %s", f.Status, f.subject(), f.Found)
	if f.Remedy != "" {
		text += ". " + f.Remedy
	}
	return text
}

// checker runs doctor's checks and reports their findings. This file has the checks of the cluster, which come first. checkService
// and checkJob add the checks of topics, ACLs and transactions, and checkFence adds those of --probe.
//
// A checker is not safe for concurrent use, so checkEach gives each goroutine its own checker.
type checker struct {
	*session              // describes the service, the whole job, or one step of the job
	step     string       // the name of that step, or empty
	canceled func() error // returns non-nil once the command has timed out or was interrupted

	failed       bool      // a finding has statusFail, which determines the exit status
	findings     []finding // a job's findings, which are printed at the end; a service's are printed immediately
	needsService bool      // a check of --probe could not be made without the running service
}

func runDoctor(ctx context.Context, s *session) error {
	if s.partitioner == partitioner.Original {
		return &cli.UsageError{Err: fmt.Errorf("--partitioner %s: only redrive accepts it; use murmur2, crc32 or fnv1a", partitioner.Original)}
	}
	e := &checker{session: s, canceled: func() error { return context.Cause(ctx) }}
	survey, err := e.surveyBrokers(ctx)
	if err != nil {
		return err
	}
	defer survey.Close()

	check := e.checkService
	if s.selectsJob() {
		check = e.checkJob
	}
	err = check(ctx, survey)
	if cause := e.canceled(); cause != nil {
		return fmt.Errorf("not everything was checked: %w", cause)
	}
	if err != nil {
		return err
	}
	if e.failed {
		return errProblemFound
	}
	return nil
}

// report prints or collects a finding, formatted from format and args. The remedy is omitted if the status is
// ok.
func (e *checker) report(check string, status checkStatus, remedy, format string, args ...any) {
	if e.canceled() != nil {
		return // a canceled request says nothing about the cluster
	}
	e.failed = e.failed || status == statusFail
	f := finding{Step: e.step, Check: check, Status: status, Found: fmt.Sprintf(format, args...)}
	if status != statusOK {
		f.Remedy = remedy
	}
	if e.selectsJob() {
		e.findings = append(e.findings, f)
	} else {
		e.out.line(f, "%s", f)
	}
}

func (e *checker) expect(check string, passed bool, severity checkStatus, remedy, format string, args ...any) {
	if passed {
		severity = statusOK
	}
	e.report(check, severity, remedy, format, args...)
}

// reportOffsetLookup warns that a check lacks the group's offsets, unless the group does not exist or
// checkGroupACLs reports the error.
func (e *checker) reportOffsetLookup(check string, err error) {
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) && !errors.Is(err, kerr.GroupAuthorizationFailed) {
		e.report(check, statusWarn, "Run doctor again", "cannot fetch the offsets of group %s: %v", e.group, err)
	}
}

const restoreBrokers = "Start those brokers, or restore the network to them"

type requirements struct {
	topics   []string
	services []*settings // the service, or each step of a job
}

// surveyBrokers reports the brokers that do not respond, and replaces the session's client by one that does not wait for
// them. The caller must close the survey.
func (e *checker) surveyBrokers(ctx context.Context) (*cluster.Survey, error) {
	survey, err := e.client.Survey(ctx, e.timeout)
	if err != nil {
		return nil, err
	}
	e.client = survey.Client

	severity := statusWarn // checkAvailability fails if the service needs one of them
	if len(survey.Unreachable) == survey.Brokers {
		severity = statusFail
	}
	for _, id := range slices.Sorted(maps.Keys(survey.Unreachable)) {
		e.report(fmt.Sprint("broker ", id), severity, "Check that it is running, and that its advertised address can be reached from here", "%v", survey.Unreachable[id])
	}
	return survey, nil
}

// checkAvailability checks the partitions and the coordinators of a service. If they are not available, it also reports that
// the other checks are skipped, because those checks would wait for whatever is down.
func (e *checker) checkAvailability(ctx context.Context, survey *cluster.Survey, n requirements) (available bool, err error) {
	topics := slices.Concat(n.topics, []string{diagnose.OffsetsTopic, diagnose.StateTopic})
	metadata, err := survey.Metadata(ctx, slices.Compact(slices.Sorted(slices.Values(topics))))
	if err != nil {
		return false, err
	}

	groups, transactionalIDs := coordinatorKeys(n.services, metadata)
	used := usedPartitions(metadata, map[string][]string{diagnose.OffsetsTopic: groups, diagnose.StateTopic: transactionalIDs})
	e.reportMissingBrokers(metadata, used)
	for _, topic := range slices.Sorted(maps.Keys(used)) {
		e.checkLeaders(topic, used[topic], survey.Unreachable)
		e.checkInSyncReplicas(ctx, survey, topic, used[topic])
	}

	e.reportCoordinators("group coordinator", survey.UnavailableCoordinators(ctx, cluster.GroupCoordinator, groups))
	e.reportCoordinators("transaction coordinator", survey.UnavailableCoordinators(ctx, cluster.TransactionCoordinator, transactionalIDs))

	if e.failed {
		e.reportSkippedChecks()
	}
	return !e.failed, nil
}

func (e *checker) reportSkippedChecks() {
	e.report("other checks", statusWarn, "Run doctor again when the cluster has recovered", "skipped")
}

func (e *checker) reportMissingBrokers(metadata *kmsg.MetadataResponse, topics map[string][]partitionMetadata) {
	for _, id := range missingBrokers(metadata.Brokers, topics) {
		e.report(fmt.Sprint("broker ", id), statusWarn, "Start it, or reassign its partitions", "holds replicas, but is missing from the cluster's metadata")
	}
}

// coordinatorKeys returns the groups of the services, and the transactional ID of each of their partitions.
func coordinatorKeys(services []*settings, metadata *kmsg.MetadataResponse) (groups, transactionalIDs []string) {
	for _, s := range services {
		groups = append(groups, s.group)
		for _, t := range metadata.Topics {
			if t.Topic == nil || *t.Topic != s.input {
				continue
			}
			for id := range int32(len(t.Partitions)) {
				transactionalIDs = append(transactionalIDs, format.TransactionalID(s.prefix, id))
			}
		}
	}
	return groups, transactionalIDs
}

type partitionMetadata = kmsg.MetadataResponseTopicPartition

// usedPartitions returns the partitions of each topic. Of a topic in keys, it returns only those that store one of its keys.
// A topic that cannot be described has none; other checks report that.
func usedPartitions(metadata *kmsg.MetadataResponse, keys map[string][]string) map[string][]partitionMetadata {
	used := make(map[string][]partitionMetadata)
	for _, t := range metadata.Topics {
		if t.Topic == nil {
			continue
		}
		stored, isInternal := keys[*t.Topic]
		for _, p := range t.Partitions {
			isStoredHere := func(key string) bool { return diagnose.PartitionOfKey(key, len(t.Partitions)) == p.Partition }
			if !isInternal || slices.ContainsFunc(stored, isStoredHere) {
				used[*t.Topic] = append(used[*t.Topic], p)
			}
		}
	}
	return used
}

// missingBrokers returns the brokers that hold replicas and are not listed. Kafka stops listing a broker that is down.
func missingBrokers(listed []kmsg.MetadataResponseBroker, topics map[string][]partitionMetadata) []int32 {
	missing := make(map[int32]bool)
	for _, partitions := range topics {
		for _, p := range partitions {
			for _, id := range p.Replicas {
				missing[id] = true
			}
		}
	}
	for _, b := range listed {
		delete(missing, b.NodeID)
	}
	return slices.Sorted(maps.Keys(missing))
}

// partitionFault lists the partitions of a topic that have the same problem, and the brokers that cause it, both in order.
type partitionFault struct{ partitions, brokers []int32 }

func (f *partitionFault) add(partition int32, brokers ...int32) {
	f.partitions = append(f.partitions, partition)
	slices.Sort(f.partitions)
	f.brokers = slices.Compact(slices.Sorted(slices.Values(append(f.brokers, brokers...))))
}

func isLeaderless(p partitionMetadata) bool {
	return p.Leader < 0 || p.ErrorCode == kerr.LeaderNotAvailable.Code
}

func (e *checker) checkLeaders(topic string, partitions []partitionMetadata, unreachable map[int32]error) {
	var leaderless, cutOff partitionFault
	for _, p := range partitions {
		switch {
		case isLeaderless(p):
			leaderless.add(p.Partition, p.Replicas...)
		case unreachable[p.Leader] != nil:
			cutOff.add(p.Partition, p.Leader)
		}
	}

	check := "leaders of " + topic
	if f := leaderless; len(f.partitions) > 0 {
		e.report(check, statusFail, restoreBrokers, "partitions %v have no leader; their replicas are on brokers %v", f.partitions, f.brokers)
	}
	if f := cutOff; len(f.partitions) > 0 {
		e.report(check, statusFail, restoreBrokers, "partitions %v are led by the unreachable brokers %v", f.partitions, f.brokers)
	}
}

// checkInSyncReplicas checks the partitions that have a leader and lack replicas. checkSpareReplica covers a minimum that even
// all replicas do not reach.
func (e *checker) checkInSyncReplicas(ctx context.Context, survey *cluster.Survey, topic string, partitions []partitionMetadata) {
	incomplete := slices.DeleteFunc(slices.Clone(partitions), func(p partitionMetadata) bool {
		return isLeaderless(p) || len(p.ISR) >= len(p.Replicas)
	})
	if len(incomplete) == 0 {
		return
	}

	settings, err := survey.TopicConfig(ctx, topic)
	minimum, _ := strconv.Atoi(settings["min.insync.replicas"]) // 0 if it is unknown
	var blocked, reduced partitionFault
	for _, p := range incomplete {
		lacking := slices.DeleteFunc(slices.Clone(p.Replicas), func(id int32) bool { return slices.Contains(p.ISR, id) })
		if len(p.ISR) < minimum {
			blocked.add(p.Partition, lacking...)
		} else {
			reduced.add(p.Partition, lacking...)
		}
	}

	check := "replicas of " + topic
	if f := blocked; len(f.partitions) > 0 {
		e.report(check, statusFail, "Writes are rejected. "+restoreBrokers, "partitions %v are below min.insync.replicas %d without brokers %v", f.partitions, minimum, f.brokers)
	}
	if f := reduced; len(f.partitions) > 0 {
		remedy := "The loss of another broker can stop the service"
		if err != nil {
			remedy = fmt.Sprintf("Writes are rejected if that is below min.insync.replicas, which cannot be read: %v", err)
		}
		e.report(check, statusWarn, remedy, "partitions %v lack the replicas on brokers %v", f.partitions, f.brokers)
	}
}

// reportCoordinators reports one failure for each cause.
func (e *checker) reportCoordinators(check string, unavailable map[string]error) {
	const maxNamed = 3

	byCause := make(map[string][]string)
	for _, key := range slices.Sorted(maps.Keys(unavailable)) {
		cause := unavailable[key].Error()
		byCause[cause] = append(byCause[cause], key)
	}

	for _, cause := range slices.Sorted(maps.Keys(byCause)) {
		keys := byCause[cause]
		named := strings.Join(keys[:min(len(keys), maxNamed)], ", ")
		if len(keys) > maxNamed {
			named += fmt.Sprintf(" and %d more", len(keys)-maxNamed)
		}
		e.report(check, statusFail, "Restore the brokers that are down. In a new cluster, check that there are enough brokers for the "+
			"replication factors of Kafka's internal topics", "unavailable for %s: %s", named, strings.TrimSuffix(cause, "."))
	}
}

func (e *checker) checkBrokers(ctx context.Context, survey *cluster.Survey) error {
	versions, err := e.client.Admin.ApiVersions(ctx)
	if err != nil {
		return fmt.Errorf("fetching the brokers' API versions: %w", err)
	}
	for _, b := range versions.Sorted() {
		if survey.Unreachable[b.NodeID] != nil {
			continue // surveyBrokers has reported it
		}
		name := fmt.Sprintf("broker %d", b.NodeID)
		if b.Err != nil {
			e.report(name, statusWarn, "Check that the broker is running", "ApiVersions request failed: %v", b.Err)
			continue
		}
		commit, _ := b.KeyMaxVersion(28) // TxnOffsetCommit
		fetch, _ := b.KeyMaxVersion(9)   // OffsetFetch
		e.expect(name, commit >= 3 && fetch >= 7, statusFail, "Apache Kafka 2.5 or newer is required: older coordinators do not check the generation in a transaction",
			"%s, TxnOffsetCommit up to version %d, OffsetFetch up to %d", b.VersionGuess(), commit, fetch)
	}
	if v, err := wire.TransactionVersion(ctx, e.client.Kafka); err != nil {
		e.report("transaction.version", statusWarn, "Run doctor again", "cannot check: %v", err)
	} else {
		e.expect("transaction.version", v >= 2, statusWarn, "With version 2 the brokers reject late transactional requests, which the library must otherwise work around. On Kafka 4.0 or newer, enable it with kafka-features.sh upgrade", "%d", v)
	}
	e.checkTransactionTimeout(ctx)
	return nil
}

func (e *checker) checkTransactionTimeout(ctx context.Context) {
	const name = "transaction.max.timeout.ms"
	limit, err := wire.MaxTransactionTimeout(ctx, e.client.Kafka)
	switch {
	case limit > 0:
		e.expect(name, e.transactionTimeout <= limit, statusFail, "Lower TransactionTimeout, or raise transaction.max.timeout.ms on the brokers", "%v, and the service asks for %v", limit, e.transactionTimeout)
	case err != nil:
		e.report(name, statusWarn, "Allow DescribeConfigs on the cluster, or check that the value is at least "+e.transactionTimeout.String(), "cannot check: %v", err)
	default:
		e.report(name, statusWarn, "Check that the value is at least "+e.transactionTimeout.String(), "not reported by the brokers")
	}
}
