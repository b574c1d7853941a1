package persistence

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// topicSet are those of a module: the inputs, and where the snapshots are.
type topicSet struct {
	cfg      *config
	reader   *kgo.Client
	adm      *kadm.Client
	list     wire.Lister
	ordered  atomic.Pointer[[]*inputTopic] // see inputs
	snapshot wire.Topic                    // its id is known once preflight has passed
	// tombstoneRetention is the snapshot topic's delete.retention.ms, or Kafka's default if preflight may not read it.
	tombstoneRetention time.Duration
	// primaryUnproven is set by preflight if neither commits nor recent snapshots determined the primary input.
	primaryUnproven bool
	counts          struct {
		sync.Mutex
		inputs, snapshots int // see partitions
	}
}

func newTopicSet(cfg *config, consumer, reader *kgo.Client) *topicSet {
	t := &topicSet{cfg: cfg, reader: reader, adm: kadm.NewClient(reader), list: wire.NewLister(reader), snapshot: wire.Topic{Name: cfg.snapshotTopic}, tombstoneRetention: 24 * time.Hour}
	var inputs []*inputTopic
	for _, name := range cfg.user.Topics {
		inputs = append(inputs, &inputTopic{Topic: wire.Topic{Name: name}, consumer: consumer, reader: reader, list: t.list})
	}
	t.ordered.Store(&inputs)
	return t
}

// inputs are all of them, the first one first: see first.go.
func (t *topicSet) inputs() []*inputTopic { return *t.ordered.Load() }

// input is the first one.
func (t *topicSet) input() *inputTopic { return t.inputs()[0] }

// partitions says how many there are of each input topic, and of the snapshot topic if there is one; 0: that is
// not known yet.
func (t *topicSet) partitions() (inputs, snapshots int) {
	t.counts.Lock()
	defer t.counts.Unlock()
	return t.counts.inputs, t.counts.snapshots
}

// count notes how many there are, and reports whether the inputs had another number.
func (t *topicSet) count(inputs, snapshots int) (changed bool) {
	t.counts.Lock()
	defer t.counts.Unlock()
	changed = t.counts.inputs != inputs
	t.counts.inputs, t.counts.snapshots = inputs, snapshots
	return changed
}

// isRecreated reports whether one of the topics has another id than when Run began.
func (t *topicSet) isRecreated(ctx context.Context) bool {
	return slices.ContainsFunc(t.inputs(), func(in *inputTopic) bool {
		now, _, err := wire.Describe(ctx, in.reader, in.Name, time.Millisecond)
		return err == nil && now.TopicID != in.ID
	})
}

func (t *topicSet) lookUpInput(ctx context.Context, topic string) (kadm.TopicDetail, error) {
	found, err := t.describe(ctx, topic)
	switch {
	case err != nil:
		return found, err
	case errors.Is(found.Err, kerr.UnknownTopicOrPartition):
		return found, fmt.Errorf("persistence: input topic %s does not exist", topic)
	case errors.Is(found.Err, kerr.TopicAuthorizationFailed):
		return found, fmt.Errorf("persistence: input topic %s: allow READ on it: %w", topic, found.Err)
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
			return fmt.Errorf("persistence: topic %s: allow %s on it: %w", t.Topic, op, kerr.TopicAuthorizationFailed)
		}
	}
	return nil
}

// describe looks a topic up. Err in the result has lasted: a broker may not have heard of
// a new topic yet, which another one soon tells, or be in trouble that passes.
func (t *topicSet) describe(ctx context.Context, topic string) (kadm.TopicDetail, error) {
	began := time.Now()
	for pause := 10 * time.Millisecond; ; pause = min(pause*2, time.Second) {
		ts, err := t.adm.ListTopics(kadm.WithAuthorizedOps(ctx), topic) // which is asked past kgo's cache
		if errors.Is(err, kerr.TopicAuthorizationFailed) {              // with an answer for no topic
			return kadm.TopicDetail{Topic: topic, Err: err}, nil
		} else if err != nil {
			return kadm.TopicDetail{}, fmt.Errorf("persistence: asking for topic %s: %w", topic, err)
		}
		d, ok := ts[topic]
		if !ok {
			d.Err = kerr.UnknownTopicOrPartition
		}
		patience, unknown := t.cfg.stallTimeout, errors.Is(d.Err, kerr.UnknownTopicOrPartition)
		if unknown {
			patience = min(patience, 500*time.Millisecond)
		}
		if d.Err == nil || errdefs.IsImpossible(d.Err) || errdefs.IsAny(d.Err, kerr.InvalidTopicException) || time.Since(began) >= patience || !wait.Sleep(ctx, pause) {
			return d, nil
		}
		if !unknown {
			t.cfg.logger.Warn("asking for a topic failed; trying again", "topic", topic, "error", d.Err)
		}
	}
}

// checkPartition refuses a partition that the snapshot topic does not have, as
// after the input has grown. It asks the cluster again before it does.
func (t *topicSet) checkPartition(ctx context.Context, id int32) error {
	if _, known := t.partitions(); int(id) < known {
		return nil
	}
	input, err := t.lookUpInput(ctx, t.input().Name)
	if err != nil {
		return err
	}
	if t.cfg.stateless {
		t.count(len(input.Partitions), len(input.Partitions))
		return nil
	}
	snapshot, err := t.describe(ctx, t.snapshot.Name)
	if err != nil {
		return err
	}
	if err := snapshot.Err; err != nil {
		return fmt.Errorf("persistence: snapshot topic %s: %w", t.snapshot.Name, err)
	}
	inputs, snapshots := len(input.Partitions), len(snapshot.Partitions)
	if t.count(inputs, snapshots) {
		if snapshots > 0 && inputs%snapshots != 0 {
			t.cfg.logger.Error("the input has grown to no multiple of its partitions, so that keys have moved between the old ones, too, and begin anew there: stop the service until fencectl repartition has moved the states",
				"topic", t.input().Name, "partitions", inputs, "snapshot_partitions", snapshots)
		} else {
			t.cfg.logger.Warn("the input topic has grown: keys have moved to other partitions than their snapshots are in; the old partitions go on, and the new ones wait until fencectl repartition has moved the states: look with --dry-run first",
				"topic", t.input().Name, "partitions", inputs, "snapshot_partitions", snapshots)
		}
	}
	if inputs == snapshots {
		return nil
	}
	return fmt.Errorf("persistence: partition %d of %s is not taken over: the input has %d partitions and snapshot topic %s has %d: %w; %s",
		id, t.input().Name, inputs, t.snapshot.Name, snapshots, ErrPartitionMismatch, evenOut(inputs, snapshots))
}

// evenOut says what to do about partition counts that differ.
func evenOut(input, snapshots int) string {
	use := fmt.Sprintf("use a snapshot topic with %d partitions", input)
	if input < snapshots {
		return use
	}
	return "if the input has grown, fencectl repartition moves the states to where their keys' events go now (look with --dry-run first); do not add partitions to the snapshot topic yourself, since keys would start anew; without state yet, " + use
}

// lookUpFacts is what a takeover compares, without what the snapshots say.
func (t *topicSet) lookUpFacts(ctx context.Context, partition int32, committed wire.Commit) (takeoverFacts, error) {
	f := takeoverFacts{stateless: t.cfg.stateless, snapshotTopic: t.snapshot.Name, partition: partition,
		inputFacts: inputFacts{input: t.input().Name, inputID: format.TopicID(t.input().ID), committed: committed}, snapshotID: format.TopicID(t.snapshot.ID)}
	err := wait.Concurrently(func() (err error) {
		if !t.cfg.stateless {
			f.snapshots, err = wire.ReadSpan(ctx, t.list, t.snapshot.Name, partition)
		}
		return err
	}, func() (err error) {
		f.inputLog, err = t.input().logBelow(ctx, partition, committed)
		return err
	}, func() (err error) {
		f.further, err = t.lookUpFurther(ctx, partition)
		return err
	})
	return f, err
}

// lookUpFurther does so for the inputs but the first. One transaction commits the offsets of all inputs, so theirs are
// final once the first one's is.
func (t *topicSet) lookUpFurther(ctx context.Context, partition int32) (all []inputFacts, err error) {
	for _, in := range t.inputs()[1:] {
		f := inputFacts{input: in.Name, inputID: format.TopicID(in.ID)}
		if f.committed, err = in.committed.Stable(ctx, partition); err != nil {
			return nil, err
		}
		if f.inputLog, err = in.logBelow(ctx, partition, f.committed); err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}

// all are the inputs as they are asked for.
func (t *topicSet) all() (all []wire.Topic) {
	for _, in := range t.inputs() {
		all = append(all, in.Topic)
	}
	return all
}
