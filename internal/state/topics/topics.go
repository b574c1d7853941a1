// Package topics contains the metadata of a module's input and snapshot topics, and validates it at
// startup.
//
// After Set.Preflight succeeds, all topics exist with the same partition count, their IDs are
// recorded, and the primary input is first in Set.Inputs. The IDs and the order never change
// afterwards. The partition counts are refreshed when the group assigns a partition beyond them.
package topics

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// Config contains the module's options that concern its topics.
type Config struct {
	User            kafkaopts.User
	SnapshotTopic   string
	TransactionalID string // any one of the service
	Stateless       bool
	Create          bool // create a missing snapshot topic
	Replication     int16
	TopicConfigs    map[string]string
	StallTimeout    time.Duration
	TxnTimeout      time.Duration
	Logger          *slog.Logger
	MaxRecordBytes  func(topic string) int32 // may be nil; see extension.Settings
	IsLink          func(topic string) bool  // may be nil; see extension.Settings
	UsedPartitions  func(topic string) int32 // may be nil; see extension.Settings
	// NewReader returns a reader of a snapshot partition that reports no progress.
	NewReader func(cl *kgo.Client, topic wire.Topic, partition int32, stallTimeout time.Duration, log *slog.Logger) *snapshotlog.Reader
	// IsOutage reports whether the error of such a reader is due to a transient fault of the cluster.
	IsOutage func(error) bool
}

// Retry calls try, which sends requests, until it succeeds or there is no point in waiting any longer.
type Retry func(ctx context.Context, try func() error) error

// Set stores a module's input topics and its snapshot topic. It is safe for concurrent use once
// Preflight has returned.
type Set struct {
	Limits       *Limits
	BrokerLimits *BrokerLimits
	cfg          *Config
	Reader       *kgo.Client
	adm          *kadm.Client
	List         wire.Lister
	ordered      atomic.Pointer[[]*InputTopic] // the inputs; Preflight moves the primary one to the front
	Snapshot     wire.Topic                    // Preflight sets its ID
	// TombstoneRetention is the snapshot topic's delete.retention.ms, or Kafka's default if Preflight
	// cannot read it.
	TombstoneRetention time.Duration
	// ProvenRetention is like TombstoneRetention, but 0 if Preflight cannot read the setting. Use it to decide whether
	// a check for expired tombstones can be skipped.
	ProvenRetention time.Duration
	// PrimaryUnproven is set by Preflight if neither commits nor recent snapshots determined the primary
	// input.
	PrimaryUnproven bool
	growth          growth
	counts          struct {
		sync.Mutex
		inputs, snapshots int // partition counts; 0 if not known yet
		atLeast           int // see RaiseInputs
	}
}

// NewSet returns a Set without doing I/O. consumer is the group consumer, and reader is the client
// for lookups.
func NewSet(cfg *Config, consumer, reader *kgo.Client) *Set {
	s := &Set{cfg: cfg, Limits: &Limits{cfg: cfg}, Reader: reader, adm: kadm.NewClient(reader), List: wire.NewLister(reader), Snapshot: wire.Topic{Name: cfg.SnapshotTopic}, TombstoneRetention: 24 * time.Hour}
	s.BrokerLimits = newBrokerLimits(reader, cfg.User.Compressor)
	var inputs []*InputTopic
	for _, name := range cfg.User.Topics {
		// A lister has one request in flight, so with a shared one the topics would wait for each other.
		inputs = append(inputs, &InputTopic{Name: name, consumer: consumer, reader: reader, List: wire.NewLister(reader)})
	}
	s.ordered.Store(&inputs)
	return s
}

// Inputs returns the input topics, with the primary input first after Preflight. The caller must not
// modify the slice.
func (s *Set) Inputs() []*InputTopic { return *s.ordered.Load() }

func (s *Set) Primary() *InputTopic { return s.Inputs()[0] }

// Partitions returns the partition counts of the inputs and of the snapshot topic, or 0 before
// Preflight. Without a snapshot topic, both are the inputs' count.
func (s *Set) Partitions() (inputs, snapshots int) {
	s.counts.Lock()
	defer s.counts.Unlock()
	return max(s.counts.inputs, s.counts.atLeast), s.counts.snapshots
}

// RaiseInputs records that the inputs have at least the given partition count, and that the caller has dealt with it.
func (s *Set) RaiseInputs(count int) {
	s.counts.Lock()
	defer s.counts.Unlock()
	s.counts.atLeast = max(s.counts.atLeast, count)
}

// isUsed reports whether the module may own a partition of an input; see extension.Settings.UsedPartitions.
func (s *Set) isUsed(topic string, id int32) bool {
	if s.cfg.UsedPartitions == nil {
		return true
	}
	used := s.cfg.UsedPartitions(topic)
	return used == 0 || id < used
}

// WithoutUnused returns a copy of an assignment that has only the partitions that the module may own.
func (s *Set) WithoutUnused(assigned map[string][]int32) map[string][]int32 {
	used := make(map[string][]int32, len(assigned))
	for topic, ids := range assigned {
		used[topic] = slices.DeleteFunc(slices.Clone(ids), func(id int32) bool { return !s.isUsed(topic, id) })
	}
	return used
}

// countSnapshots returns how many partitions of the snapshot topic must match those of the inputs.
func (s *Set) countSnapshots(snapshot kadm.TopicDetail, inputs int) int {
	if s.cfg.UsedPartitions == nil {
		return len(snapshot.Partitions)
	}
	return min(len(snapshot.Partitions), inputs)
}

// setCounts stores the partition counts, and reports whether that of the inputs changed.
func (s *Set) setCounts(inputs, snapshots int) (changed bool) {
	s.counts.Lock()
	defer s.counts.Unlock()
	changed = s.counts.inputs != inputs && inputs > s.counts.atLeast
	s.counts.inputs, s.counts.snapshots = inputs, snapshots
	return changed
}

// IsRecreated reports whether an input topic's ID has changed since Preflight. A failed lookup
// counts as unchanged.
func (s *Set) IsRecreated(ctx context.Context) bool {
	return slices.ContainsFunc(s.Inputs(), func(in *InputTopic) bool {
		current, _, err := wire.Describe(ctx, in.reader, in.Name, time.Millisecond)
		return err == nil && current.TopicID != in.ID
	})
}

// lookUpInput describes an input topic, and fails unless the topic exists and this client may read
// it. The result has only the used partitions.
func (s *Set) lookUpInput(ctx context.Context, retry Retry, topic string) (kadm.TopicDetail, error) {
	found, err := s.describe(ctx, retry, topic)
	switch {
	case err != nil:
		return found, err
	case errdefs.IsUnknownTopic(found.Err):
		return found, fmt.Errorf("persistence: input topic %s does not exist", topic)
	case errors.Is(found.Err, kerr.TopicAuthorizationFailed):
		return found, fmt.Errorf("persistence: input topic %s: %w (allow READ on the topic)", topic, found.Err)
	case found.Err != nil:
		return found, fmt.Errorf("persistence: input topic %s: %w", topic, found.Err)
	}

	maps.DeleteFunc(found.Partitions, func(id int32, _ kadm.PartitionDetail) bool { return !s.isUsed(topic, id) })
	return found, checkACLs(found, kadm.OpRead)
}

// checkACLs returns an error if the topic's metadata shows that this client lacks a required
// operation.
func checkACLs(t kadm.TopicDetail, required ...kadm.ACLOperation) error {
	if !slices.Contains(t.AuthorizedOperations, kadm.OpDescribe) {
		return nil // Describe succeeded, so this broker does not report authorized operations
	}
	for _, op := range required {
		if !slices.Contains(t.AuthorizedOperations, op) {
			return fmt.Errorf("persistence: topic %s: %w (allow %s on the topic)", t.Topic, kerr.TopicAuthorizationFailed, op)
		}
	}
	return nil
}

// describe fetches a topic's metadata. It looks an unknown topic up again until it counts as missing, or for
// RecoveryStallTimeout if that is shorter.
func (s *Set) describe(ctx context.Context, retry Retry, topic string) (kadm.TopicDetail, error) {
	var unknownSince time.Time
	for range wait.Attempts(ctx, 10*time.Millisecond, time.Second) {
		d, err := s.describeNow(ctx, retry, topic)
		if err != nil || !errdefs.IsUnknownTopic(d.Err) {
			return d, err
		}

		// The time counts from the first answer, because an outage may have preceded that.
		unknownSince = cmp.Or(unknownSince, time.Now())
		lasted := time.Since(unknownSince)
		if errdefs.IsMissingTopic(d.Err, lasted) || lasted >= s.cfg.StallTimeout {
			return d, nil
		}
	}
	return kadm.TopicDetail{}, fmt.Errorf("persistence: describing topic %s, which the brokers do not know: %w", topic, context.Cause(ctx))
}

// describeNow fetches a topic's metadata. A topic error that is not transient is returned in the result's Err.
func (s *Set) describeNow(ctx context.Context, retry Retry, topic string) (kadm.TopicDetail, error) {
	d, err := retried(ctx, retry, func(ctx context.Context) (kadm.TopicDetail, error) { return s.describeOnce(ctx, topic) })
	if err != nil {
		return kadm.TopicDetail{}, fmt.Errorf("persistence: describing topic %s: %w", topic, err)
	}
	return d, nil
}

// describeOnce requests a topic's metadata once. A failed request or a transient error of the topic is returned
// as the error, so that the caller retries. Other errors of the topic, such as a missing ACL, are in the
// result's Err.
func (s *Set) describeOnce(ctx context.Context, topic string) (kadm.TopicDetail, error) {
	all, err := s.adm.ListTopics(kadm.WithAuthorizedOps(ctx), topic) // bypasses kgo's cache
	d, isListed := all[topic]
	switch {
	case errors.Is(err, kerr.TopicAuthorizationFailed): // kadm returns no topics with this error
		return kadm.TopicDetail{Topic: topic, Err: err}, nil
	case err != nil:
		return d, err
	case !isListed:
		d.Err = kerr.UnknownTopicOrPartition
	case errdefs.IsTransient(d.Err):
		return d, d.Err
	}
	return d, nil
}

// Connect refreshes the reader's metadata, and connects it to the group coordinator and to the leaders of the
// partitions in all topics. It does not block.
func (s *Set) Connect(partitions []int32) {
	wire.ConnectGroup(s.Reader, s.cfg.User.Group)
	for _, in := range s.Inputs() {
		wire.ConnectLeaders(s.Reader, in.Name, partitions)
	}
	if !s.cfg.Stateless {
		wire.ConnectLeaders(s.Reader, s.Snapshot.Name, partitions)
	}
}

// CheckPartition checks that an assigned partition can be taken over. For a partition beyond the
// snapshot topic's known count, as after partitions were added to the input, it refreshes the counts
// and returns ErrPartitionMismatch if they differ.
func (s *Set) CheckPartition(ctx context.Context, retry Retry, id int32) error {
	if _, known := s.Partitions(); int(id) < known {
		return nil
	}
	input, err := s.lookUpInput(ctx, retry, s.Primary().Name)
	if err != nil {
		return err
	}
	if s.cfg.Stateless {
		s.setCounts(len(input.Partitions), len(input.Partitions))
		return nil
	}
	snapshot, err := s.describe(ctx, retry, s.Snapshot.Name)
	if err != nil {
		return err
	}
	if err := snapshot.Err; err != nil {
		return fmt.Errorf("persistence: snapshot topic %s: %w", s.Snapshot.Name, err)
	}
	inputs := len(input.Partitions)
	snapshots := s.countSnapshots(snapshot, inputs)
	if s.setCounts(inputs, snapshots) {
		s.reportGrowth(s.Primary().Name, inputs, snapshots)
	}
	if inputs == snapshots {
		return nil
	}
	return fmt.Errorf("persistence: taking over partition %d of %s: the input has %d partitions and snapshot topic %s has %d: %w; %s",
		id, s.Primary().Name, inputs, s.Snapshot.Name, snapshots, errdefs.ErrPartitionMismatch, s.partitionCountRemedy(inputs, snapshots))
}

// SeveralInputsRemedy is the advice for a service with several inputs that have grown.
const SeveralInputsRemedy = "fencectl repartition cannot move the state of a service with several inputs, so such a service must start anew " +
	"(see docs/operate/runbooks.md#more-partitions-for-the-input)"

// partitionCountRemedy returns the advice for input and snapshot topics with different partition
// counts.
func (s *Set) partitionCountRemedy(input, snapshots int) string {
	use := fmt.Sprintf("use a snapshot topic with %d partitions", input)
	if input < snapshots {
		return use + "; an empty one loses the state, so if partitions were added to the snapshot topic by mistake, " +
			"back up its original partitions and restore them (see docs/operate/runbooks.md#restore-snapshots-from-a-backup)"
	}

	remedy := "move the state with fencectl repartition (--dry-run first)"
	if len(s.Inputs()) > 1 {
		remedy = SeveralInputsRemedy
	}
	return "if partitions were added to the input, " + remedy +
		"; do not add partitions to the snapshot topic yourself, or moved keys lose their state (see PartitionCountChanged if no key moves); if there is no state yet, " + use
}

// All returns the names and IDs of the input topics, in the order of Inputs.
func (s *Set) All() (all []wire.Topic) {
	for _, in := range s.Inputs() {
		all = append(all, in.Topic)
	}
	return all
}

func (s *Set) Consumes(topic string) bool {
	return slices.ContainsFunc(s.Inputs(), func(in *InputTopic) bool { return in.Name == topic })
}
