package topics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/kafkaopts"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// Config holds the module's options that concern its topics.
type Config struct {
	User          kafkaopts.User
	SnapshotTopic string
	Stateless     bool
	Create        bool // create a missing snapshot topic
	Replication   int16
	TopicConfigs  map[string]string
	StallTimeout  time.Duration
	TxnTimeout    time.Duration
	Logger        *slog.Logger
	// NewReader returns a reader of a snapshot partition that reports no progress.
	NewReader func(cl *kgo.Client, topic wire.Topic, partition int32, stallTimeout time.Duration, log *slog.Logger) *restore.Reader
}

// Set are those of a module: the inputs, and where the snapshots are.
type Set struct {
	Limits   *limits
	cfg      *Config
	Reader   *kgo.Client
	adm      *kadm.Client
	List     wire.Lister
	ordered  atomic.Pointer[[]*InputTopic] // see inputs
	Snapshot wire.Topic                    // its id is known once preflight has passed
	// TombstoneRetention is the snapshot topic's delete.retention.ms, or Kafka's default if preflight may not read it.
	TombstoneRetention time.Duration
	// PrimaryUnproven is set by preflight if neither commits nor recent snapshots determined the primary input.
	PrimaryUnproven bool
	counts          struct {
		sync.Mutex
		inputs, snapshots int // see partitions
	}
}

func NewSet(cfg *Config, consumer, reader *kgo.Client) *Set {
	t := &Set{cfg: cfg, Limits: &limits{cfg: cfg}, Reader: reader, adm: kadm.NewClient(reader), List: wire.NewLister(reader), Snapshot: wire.Topic{Name: cfg.SnapshotTopic}, TombstoneRetention: 24 * time.Hour}
	var inputs []*InputTopic
	for _, name := range cfg.User.Topics {
		inputs = append(inputs, &InputTopic{Topic: wire.Topic{Name: name}, consumer: consumer, reader: reader, List: t.List})
	}
	t.ordered.Store(&inputs)
	return t
}

// Inputs are all of them, the first one first: see first.go.
func (t *Set) Inputs() []*InputTopic { return *t.ordered.Load() }

// Primary is the first one.
func (t *Set) Primary() *InputTopic { return t.Inputs()[0] }

// Partitions says how many there are of each input topic, and of the snapshot topic if there is one; 0: that is
// not known yet.
func (t *Set) Partitions() (inputs, snapshots int) {
	t.counts.Lock()
	defer t.counts.Unlock()
	return t.counts.inputs, t.counts.snapshots
}

// count notes how many there are, and reports whether the inputs had another number.
func (t *Set) count(inputs, snapshots int) (changed bool) {
	t.counts.Lock()
	defer t.counts.Unlock()
	changed = t.counts.inputs != inputs
	t.counts.inputs, t.counts.snapshots = inputs, snapshots
	return changed
}

// IsRecreated reports whether one of the topics has another id than when Run began.
func (t *Set) IsRecreated(ctx context.Context) bool {
	return slices.ContainsFunc(t.Inputs(), func(in *InputTopic) bool {
		now, _, err := wire.Describe(ctx, in.reader, in.Name, time.Millisecond)
		return err == nil && now.TopicID != in.ID
	})
}

func (t *Set) lookUpInput(ctx context.Context, topic string) (kadm.TopicDetail, error) {
	found, err := t.describe(ctx, topic)
	switch {
	case err != nil:
		return found, err
	case errors.Is(found.Err, kerr.UnknownTopicOrPartition):
		return found, fmt.Errorf("persistence: input topic %s does not exist", topic)
	case errors.Is(found.Err, kerr.TopicAuthorizationFailed):
		return found, fmt.Errorf("persistence: input topic %s: %w (allow READ on the topic)", topic, found.Err)
	case found.Err != nil:
		return found, fmt.Errorf("persistence: input topic %s: %w", topic, found.Err)
	}
	return found, mayUse(found, kadm.OpRead)
}

// mayUse refuses a topic that this client may describe and not use, as far as brokers tell.
func mayUse(t kadm.TopicDetail, need ...kadm.ACLOperation) error {
	if !slices.Contains(t.AuthorizedOperations, kadm.OpDescribe) {
		return nil // they do not, since it was described
	}
	for _, op := range need {
		if !slices.Contains(t.AuthorizedOperations, op) {
			return fmt.Errorf("persistence: topic %s: %w (allow %s on the topic)", t.Topic, kerr.TopicAuthorizationFailed, op)
		}
	}
	return nil
}

// describe looks a topic up. Err in the result has lasted: a broker may not have heard of
// a new topic yet, which another one soon tells, or be in trouble that passes.
func (t *Set) describe(ctx context.Context, topic string) (kadm.TopicDetail, error) {
	began := time.Now()
	for pause := 10 * time.Millisecond; ; pause = wait.Backoff(pause, time.Second) {
		ts, err := t.adm.ListTopics(kadm.WithAuthorizedOps(ctx), topic) // which is asked past kgo's cache
		if errors.Is(err, kerr.TopicAuthorizationFailed) {              // with an answer for no topic
			return kadm.TopicDetail{Topic: topic, Err: err}, nil
		} else if err != nil {
			return kadm.TopicDetail{}, fmt.Errorf("persistence: describing topic %s: %w", topic, err)
		}
		d, ok := ts[topic]
		if !ok {
			d.Err = kerr.UnknownTopicOrPartition
		}
		patience, unknown := t.cfg.StallTimeout, errors.Is(d.Err, kerr.UnknownTopicOrPartition)
		if unknown {
			patience = min(patience, 500*time.Millisecond)
		}
		if d.Err == nil || errdefs.IsNonRetriable(d.Err) || errdefs.IsAny(d.Err, kerr.InvalidTopicException) || time.Since(began) >= patience || !wait.Sleep(ctx, pause) {
			return d, nil
		}
		if !unknown {
			t.cfg.Logger.Warn("describing a topic failed; retrying", "topic", topic, "error", d.Err)
		}
	}
}

// CheckPartition refuses a partition that the snapshot topic does not have, as
// after the input has grown. It asks the cluster again before it does.
func (t *Set) CheckPartition(ctx context.Context, id int32) error {
	if _, known := t.Partitions(); int(id) < known {
		return nil
	}
	input, err := t.lookUpInput(ctx, t.Primary().Name)
	if err != nil {
		return err
	}
	if t.cfg.Stateless {
		t.count(len(input.Partitions), len(input.Partitions))
		return nil
	}
	snapshot, err := t.describe(ctx, t.Snapshot.Name)
	if err != nil {
		return err
	}
	if err := snapshot.Err; err != nil {
		return fmt.Errorf("persistence: snapshot topic %s: %w", t.Snapshot.Name, err)
	}
	inputs, snapshots := len(input.Partitions), len(snapshot.Partitions)
	if t.count(inputs, snapshots) {
		if snapshots > 0 && inputs%snapshots != 0 {
			t.cfg.Logger.Error("partitions were added to the input topic, and the new count is not a multiple of the old one: keys that moved between existing partitions start with empty state; stop the service and run fencectl repartition",
				"topic", t.Primary().Name, "partitions", inputs, "snapshot_partitions", snapshots)
		} else {
			t.cfg.Logger.Warn("partitions were added to the input topic: the new partitions are not processed until their keys' state is moved; run fencectl repartition, first with --dry-run",
				"topic", t.Primary().Name, "partitions", inputs, "snapshot_partitions", snapshots)
		}
	}
	if inputs == snapshots {
		return nil
	}
	return fmt.Errorf("persistence: taking over partition %d of %s: the input has %d partitions and snapshot topic %s has %d: %w; %s",
		id, t.Primary().Name, inputs, t.Snapshot.Name, snapshots, errdefs.ErrPartitionMismatch, evenOut(inputs, snapshots))
}

// evenOut says what to do about partition counts that differ.
func evenOut(input, snapshots int) string {
	use := fmt.Sprintf("use a snapshot topic with %d partitions", input)
	if input < snapshots {
		return use
	}
	return "if partitions were added to the input, move the state with fencectl repartition (--dry-run first); do not add partitions to the snapshot topic yourself, or moved keys lose their state; if there is no state yet, " + use
}

// All are the inputs as they are asked for.
func (t *Set) All() (all []wire.Topic) {
	for _, in := range t.Inputs() {
		all = append(all, in.Topic)
	}
	return all
}
