package explore

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/internal/testing/probe"
)

// Join holds the parameters of a join service.
type Join struct {
	Backlog       int  // events written before the first member starts
	AddedInput    bool // the service first ran on the second input alone, which is therefore its primary input
	ReadOnly      int  // index of the input whose folds call Unchanged, unless that input is replayed
	Declared      bool // the module is configured with the producers' partitioner
	Transactional bool // the second input is written in transactions, of which some abort
}

// joinService is a flow whose keys receive events from two inputs, with the default MergeWait. Each
// fold emits its event's value, so the outputs show the order of the folds. Keys are never deleted.
type joinService struct {
	*runner
	random *rand.Rand
	keys   [][]string  // by partition
	events int64       // generated so far
	topics []string    // the inputs in use
	writer *kgo.Client // of the second input, if Join.Transactional
	view   *flow.View[joinState]

	// Guarded by runner.mu.
	created map[string]creation
	found   map[string]*member // the last member whose Get returned each key
}

type joinState struct {
	Events  int
	Creator string // name of the member that folded the first of them
}

func (s *runner) newJoin(r *rand.Rand) *joinService {
	j := &joinService{runner: s, random: r, topics: s.inputs(), keys: s.drawKeys(r), created: make(map[string]creation), found: make(map[string]*member)}
	if s.Join.Transactional {
		j.writer = s.w.Foreign("writer").Client
	}
	j.view = follow(s, flow.ViewConfig[joinState]{Topic: s.w.State, Codec: flow.JSON[joinState](1), Changed: j.noteCreation})
	return j
}

// drawKeys returns the keys of each partition, as the history's partitioner places them.
func (s *runner) drawKeys(r *rand.Rand) [][]string {
	keys := make([][]string, s.Partitions)
	for missing := s.Keys * int(s.Partitions); missing > 0; {
		key := fmt.Sprintf("%x", r.Uint64())
		if id := s.partitionOf(key, s.Partitions); len(keys[id]) < s.Keys {
			keys[id] = append(keys[id], key)
			missing--
		}
	}
	return keys
}

// preload creates the states and the backlog that exist before the first step.
func (s *joinService) preload() {
	write := func(n int) {
		for range n {
			require.NoError(s.w, s.send(s.event(s.random.Int32N(s.Partitions))))
		}
	}
	process := func(n int, when string) {
		write(n)
		s.start(s.extraSlot())
		s.awaitProcessed(when)
		s.stopAll()
	}
	if s.Join.AddedInput {
		s.topics = s.w.Secondary
		process(10, "with one input")
		s.topics = s.inputs()
		if s.NoTopicIDs && s.replays(1) {
			// Without topic IDs and offsets, only a snapshot written with both inputs identifies the
			// primary one. Until there is one, Run correctly refuses to start.
			process(20, "with both inputs")
		}
	}
	write(s.Join.Backlog)
}

func (s *joinService) options() []persistence.Option {
	// With small fetches, the backlog takes several of them.
	all := []persistence.Option{persistence.Kafka(kgo.ConsumeTopics(s.topics...), kgo.FetchMaxPartitionBytes(4096))}
	if s.Join.Declared {
		all = append(all, persistence.InputPartitioner(declared[s.Partitioner]))
	}
	return all
}

// padding makes an event larger, also after compression.
var padding = func() []kgo.RecordHeader {
	value := make([]byte, 500)
	rand.NewChaCha8([32]byte{}).Read(value)
	return []kgo.RecordHeader{{Key: "padding", Value: value}}
}()

// event returns records with strictly increasing timestamps. Those of the second input are larger,
// so that a slow link delivers them later.
func (s *joinService) event(id int32) *kgo.Record {
	s.events++
	e := &kgo.Record{Topic: faketest.Pick(s.random, s.topics...), Partition: id, Key: []byte(faketest.Pick(s.random, s.keys[id]...)),
		Value: strconv.AppendInt(nil, s.events, 10), Timestamp: s.began.Add(time.Duration(s.events) * time.Millisecond)}
	if e.Topic != s.w.Input {
		e.Headers = padding
	}
	return e
}

// send writes one event at a time, so that each is committed before one with a later timestamp exists.
func (s *joinService) send(events ...*kgo.Record) (err error) {
	for _, e := range events {
		if s.writer == nil || e.Topic == s.w.Input {
			err = errors.Join(err, s.runner.send(e))
			continue
		}
		err = errors.Join(err, s.transact(e, kgo.TryCommit))
		if s.random.IntN(4) == 0 {
			err = errors.Join(err, s.transact(&kgo.Record{Topic: e.Topic, Partition: e.Partition, Key: e.Key, Value: []byte("aborted")}, kgo.TryAbort))
		}
	}
	return err
}

func (s *joinService) transact(e *kgo.Record, end kgo.TransactionEndTry) error {
	if err := s.writer.BeginTransaction(); err != nil {
		return err
	}
	return errors.Join(s.writer.ProduceSync(s.w.Ctx, e).FirstErr(), s.writer.EndTransaction(s.w.Ctx, end))
}

func (s *joinService) isReadOnly(e *kgo.Record) bool {
	return e.Topic == s.inputs()[s.Join.ReadOnly] && !s.replays(s.Join.ReadOnly)
}

func (s *joinService) serve(ctx context.Context, m *persistence.Module, l *member) error {
	f, err := flow.New(flow.Spec[joinState]{Codec: flow.JSON[joinState](1), Fold: func(_ context.Context, k *flow.Key[joinState], e *kgo.Record) error {
		if s.shouldFail(l) {
			return errors.New("injected failure")
		}
		k.Emit(&kgo.Record{Topic: s.topic("out"), Key: e.Key, Value: e.Value})
		if s.isReadOnly(e) {
			k.Unchanged()
			return nil
		}

		k.State.Events++
		if k.State.Events == 1 {
			k.State.Creator = l.name
		}
		return nil
	}})
	if err != nil {
		return err
	}
	querying, stop := context.WithCancel(ctx)
	var queries sync.WaitGroup
	queries.Go(func() { s.query(querying, f, l) })
	defer s.checkPartitionerReport(l)
	defer queries.Wait()
	defer stop()
	defer probe.Stats(f)()
	return f.Run(ctx, m)
}

func (s *joinService) drainTime() time.Duration { return 3 * queryInterval }

// check checks that each event was folded once, in timestamp order.
func (s *joinService) check() {
	var events []*kgo.Record
	for _, topic := range s.inputs() {
		for _, l := range s.tails(topic) {
			events = append(events, l.records...)
		}
	}
	slices.SortFunc(events, func(a, b *kgo.Record) int { return a.Timestamp.Compare(b.Timestamp) })
	want, got := logcheck.ValuesByKey(events), logcheck.ValuesByKey(s.records(s.topic("out")))
	for id, keys := range s.keys {
		for _, key := range keys {
			switch diff := logcheck.Compare(got[key], want[key]); {
			case !diff.ExactlyOnce():
				s.reportFault("OUTPUT: key %s of partition %d: %v; the events are %v", key, id, diff, want[key])
			case !diff.Equal():
				s.reportFault("ORDER: key %s of partition %d was folded in the order %v; timestamp order is %v", key, id, got[key], want[key])
			}
		}
	}
	counts := make(map[string]string)
	for key, values := range logcheck.ValuesByKey(slices.DeleteFunc(events, s.isReadOnly)) {
		counts[key] = strconv.Itoa(len(values))
	}
	checkViews(s.runner, s.view, flow.ViewConfig[joinState]{Topic: s.w.State, Codec: flow.JSON[joinState](1)},
		func(state joinState) string { return strconv.Itoa(state.Events) }, counts, nil)
	s.checkAllFound()
}
