package localstate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
)

// service is one contestant's group: its topics, its members, and the counts that they must arrive at.
// Only one goroutine at a time may send events.
type service struct {
	*kafka.Topics
	env                  bench.Env
	contestant           contestant
	input, output, state string
	dir                  string      // holds the members' directories
	fail                 func(error) // ends the case
	members              []member

	generator    *generator
	foldsBySize  map[int]uint64 // the runs of fold so far
	counts       []uint32       // by key
	lastEvents   []uint32       // the number of each key's last event, or 0
	events       uint64         // sent so far
	wantOutputs  int            // the number of those that have an output
	outputs      *outputs
	stopWatching func()
}

// producerOptions leave the records uncompressed, so that neither side is measured by its decompression.
func producerOptions() []kgo.Opt {
	return []kgo.Opt{kgo.ProducerBatchMaxBytes(1<<20 - 512), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(2 * time.Millisecond), kgo.MaxBufferedRecords(100_000)}
}

// newService creates the topics and fills the state topic.
// fail is called if a member ends by itself, an event cannot be sent or an output is wrong.
func newService(ctx context.Context, env bench.Env, name contestant, keys int, fail func(error)) (*service, error) {
	t, err := kafka.NewTopics(env.Brokers, "state", producerOptions()...)
	if err != nil {
		return nil, err
	}
	s := &service{Topics: t, env: env, contestant: name, input: t.Name + "-in", output: t.Name + "-out",
		state:     t.Name + "-store-changelog", // the name that Kafka Streams derives
		fail:      func(err error) { fail(fmt.Errorf("%s: %w", name, err)) },
		generator: newGenerator(), counts: make([]uint32, keys), lastEvents: make([]uint32, keys),
		foldsBySize: make(map[int]uint64), outputs: newOutputs(), stopWatching: func() {}}
	if err := s.prepare(ctx); err != nil {
		return nil, errors.Join(err, s.close())
	}
	return s, nil
}

func (s *service) prepare(ctx context.Context) (err error) {
	if s.dir, err = os.MkdirTemp("", "bench-state-"); err != nil {
		return err
	}
	if err := errors.Join(s.Create(ctx, s.input, partitions, nil), s.Create(ctx, s.output, partitions, nil), s.Create(ctx, s.state, partitions, kafka.Compacted())); err != nil {
		return err
	}
	for i := 0; i < len(s.counts) && ctx.Err() == nil; i++ {
		key := s.key(i) // sorted keys would spare the stores their compactions
		s.counts[key] = initialCount(key)
		s.Client.Produce(ctx, s.generator.record(s.state, key, uint64(s.counts[key]), 0), s.sent)
	}
	if err := flush(ctx, s.Client); err != nil {
		return err
	}
	if s.contestant != streams {
		if err := commitOffsets(ctx, s.memberConfig(memberOptions{SessionTimeout: defaultSessionTimeout})); err != nil {
			return err
		}
	}
	reader, err := kgo.NewClient(kgo.SeedBrokers(s.env.Brokers...), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.ConsumeTopics(s.output),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		defer reader.Close()
		if err := s.outputs.watch(ctx, reader); err != nil {
			s.fail(err)
		}
	})
	s.stopWatching = func() { cancel(); watching.Wait() }
	return nil
}

// sent is the promise of every produced record.
func (s *service) sent(r *kgo.Record, err error) {
	if err != nil {
		s.fail(fmt.Errorf("writing to %s: %w", r.Topic, err))
	}
}

// flush waits for the produced records. A failed one has ended ctx.
func flush(ctx context.Context, cl *kgo.Client) error {
	err := cl.Flush(ctx)
	return cmp.Or(context.Cause(ctx), err)
}

// memberConfig returns the configuration of a member with its state in memory.
func (s *service) memberConfig(o memberOptions) memberConfig {
	return memberConfig{memberOptions: o, Brokers: s.env.Brokers, Group: s.Name, Input: s.input, Output: s.output, State: s.state}
}

// addMember returns a new member with an empty directory. It is not started.
func (s *service) addMember(o memberOptions) member {
	cfg := s.memberConfig(o)
	cfg.Dir = filepath.Join(s.dir, fmt.Sprint("member-", len(s.members)))

	var m member
	switch {
	case s.contestant == streams:
		m = &streamsMember{fail: s.fail, cfg: cfg, java: s.env.Java}
	case isBaseline(s.contestant):
		m = &flowMember{fail: s.fail, cfg: cfg, executable: s.env.Baseline.Executable}
	default:
		cfg.Profile = s.env.Profile
		m = &flowMember{fail: s.fail, cfg: cfg}
	}
	s.members = append(s.members, m)
	return m
}

// key returns the key with the given index.
func (s *service) key(index int) int { return scatter(index, len(s.counts)) }

// event returns the next event of a key, and counts it.
func (s *service) event(key int) *kgo.Record {
	s.counts[key]++
	s.events++
	s.lastEvents[key] = uint32(s.events)
	return s.generator.record(s.input, key, 0, s.events)
}

// send sends an event that has an output, for a random key, and returns its partition.
func (s *service) send(ctx context.Context) int32 {
	key := s.key(s.generator.keys.IntN(len(s.counts)))
	r := s.event(key)
	r.Value[outputFlagAt] = 1
	partition := r.Partition
	s.wantOutputs++
	s.outputs.expect(s.events, uint64(s.counts[key]))
	s.Client.Produce(ctx, r, s.sent)
	return partition
}

// sendWhile sends events at a steady rate for as long as more returns true.
func (s *service) sendWhile(ctx context.Context, more func() bool) {
	rate := float64(s.env.Scaled(eventsPerSecond, 20))
	for began, sent := time.Now(), 0; more() && ctx.Err() == nil; time.Sleep(2 * time.Millisecond) {
		for due := int(time.Since(began).Seconds() * rate); sent < due; sent++ {
			s.send(ctx)
		}
	}
}

// sendFor sends events at a steady rate for a time.
func (s *service) sendFor(ctx context.Context, d time.Duration) {
	until := time.Now().Add(d)
	s.sendWhile(ctx, func() bool { return time.Now().Before(until) })
}

// startAndAwait starts the only member while an event waits in every partition, and returns the time
// until all outputs have arrived.
func (s *service) startAndAwait(ctx context.Context, m member) (time.Duration, error) {
	for covered := make(map[int32]bool); len(covered) < partitions; {
		covered[s.send(ctx)] = true
	}
	if err := flush(ctx, s.Client); err != nil {
		return 0, err
	}
	began, err := m.start(ctx)
	if err != nil {
		return 0, err
	}
	err = s.outputs.await(ctx)
	return time.Since(began), err
}

// finish waits for the remaining outputs, stops the members and checks the state and the outputs.
func (s *service) finish(ctx context.Context) error {
	if err := s.outputs.await(ctx); err != nil {
		return err
	}
	for _, m := range s.members {
		if err := m.stop(ctx); err != nil {
			return err
		}
	}
	return cmp.Or(s.checkState(ctx), s.checkOutputCount(ctx), context.Cause(ctx))
}

// checkOutputCount finds the duplicates that were committed after the last expected output had arrived.
func (s *service) checkOutputCount(ctx context.Context) error {
	found := 0
	if err := kafka.Committed(ctx, s.env.Brokers, s.output, func(*kgo.Record) { found++ }); err != nil {
		return err
	}
	if found != s.wantOutputs {
		return fmt.Errorf("the output topic has %d records instead of %d", found, s.wantOutputs)
	}
	return nil
}

// checkState compares the newest committed state of every key with its expected count and last event.
func (s *service) checkState(ctx context.Context) error {
	found := make([]struct{ count, lastEvent uint64 }, len(s.counts))
	var malformed error
	err := kafka.Committed(ctx, s.env.Brokers, s.state, func(r *kgo.Record) {
		if key, err := parseKey(r.Key); err == nil && key >= 0 && key < len(found) && len(r.Value) == valueBytes {
			found[key].count, found[key].lastEvent = countOf(r.Value), numberOf(r.Value)
		} else if malformed == nil {
			malformed = fmt.Errorf("the state topic has the unexpected record %q=%x", r.Key, r.Value)
		}
	})
	if err := cmp.Or(err, malformed); err != nil {
		return err
	}
	for key, want := range s.counts {
		if found[key].count != uint64(want) {
			return fmt.Errorf("the state of key %d counts %d events instead of %d", key, found[key].count, want)
		}
		if last := uint64(s.lastEvents[key]); found[key].lastEvent != last {
			return fmt.Errorf("the state of key %d ends with event %d instead of %d", key, found[key].lastEvent, last)
		}
	}
	return nil
}

// close kills the members, and deletes their directories and the topics.
// abort ends the members, and adds their logs and stacks to a failure.
func (s *service) abort(ctx context.Context, failure error) error {
	for _, m := range s.members {
		failure = m.abort(ctx, failure)
	}
	return s.ExplainTimeout(ctx, failure)
}

func (s *service) close() error {
	for _, m := range s.members {
		m.kill()
	}
	s.stopWatching()
	return errors.Join(os.RemoveAll(s.dir), s.Close())
}
