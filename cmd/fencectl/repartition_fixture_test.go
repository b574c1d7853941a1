package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// repartitionFixture runs a service whose topics can be expanded. A key's state lists its records, and each
// output includes their count, which exposes lost, duplicated and reordered records.
type repartitionFixture struct {
	*fixture
	sent     map[string]int // events by key
	keyOf    func(*kgo.Record) []byte
	protocol []kgo.Opt // of the group

	hasNoTimers bool // the service can then go on while added partitions have events
}

func newRepartitionFixture(t *testing.T, partitions int) *repartitionFixture {
	t.Helper()
	b := newFixture(t)
	b.cl = b.client()
	s := &repartitionFixture{fixture: b, sent: make(map[string]int)}
	for _, topic := range []string{"in", "counts", "out"} {
		require.NoError(t, b.cluster.CreateTopic(topic, int32(partitions), map[string]string{"cleanup.policy": map[bool]string{true: "compact", false: "delete"}[topic == "counts"]}))
	}
	return s
}

var repartitionArgs = []string{"repartition", "--group", "g", "--input", "in", "--snapshots", "counts", "--prefix", "p"}

// send writes one more event of each key, with a new producer that knows all current partitions.
func (s *repartitionFixture) send(keys ...string) {
	s.Helper()
	cl, err := kgo.NewClient(kgo.SeedBrokers(s.cluster.ListenAddrs()...), kgo.DefaultProduceTopic("in"))
	require.NoError(s, err)
	defer cl.Close()
	for _, key := range keys {
		s.sent[key]++
		require.NoError(s, cl.ProduceSync(s.ctx, &kgo.Record{Key: []byte(key), Value: fmt.Append(nil, s.sent[key])}).FirstErr())
	}
}

// write puts one more event of each key into a partition, regardless of the partitioner.
func (s *repartitionFixture) write(partition int32, at time.Time, keys ...string) {
	s.Helper()
	var events []*kgo.Record
	for _, key := range keys {
		s.sent[key]++
		events = append(events, &kgo.Record{Topic: "in", Partition: partition, Key: []byte(key), Value: fmt.Append(nil, s.sent[key]), Timestamp: at})
	}
	require.NoError(s, s.client().ProduceSync(s.ctx, events...).FirstErr())
}

// expand gives a topic more partitions.
func (s *repartitionFixture) expand(topic string, partitions int) {
	s.Helper()
	r, err := s.adm().UpdatePartitions(s.ctx, partitions, topic)
	require.NoError(s, err)
	require.NoError(s, r.Error())
	require.Eventually(s, func() bool {
		t, err := s.adm().ListTopics(s.ctx, topic)
		return err == nil && len(t[topic].Partitions) == partitions
	}, 30*time.Second, time.Millisecond)
}

// startService starts the service. end waits until the given number of partitions have no lag, and stops it.
func (s *repartitionFixture) startService(opts ...persistence.Option) (m *persistence.Module, end func(partitions int) error) {
	s.Helper()
	f, err := flow.New(flow.Spec[[]string]{
		Codec: flow.JSON[[]string](1),
		Key:   s.keyOf,
		Fold: func(_ context.Context, k *flow.Key[[]string], e *kgo.Record) error {
			k.State = append(k.State, string(e.Value))
			if !s.hasNoTimers {
				k.SetTimer("timer-"+string(e.Value), time.Now().Add(200*time.Millisecond))
				k.SetTimer("far", time.UnixMilli(4_000_000_000_000+int64(len(k.State))))
			}
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: fmt.Appendf(nil, "%s of %d", e.Value, len(k.State))})
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[[]string], name string) error {
			k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: []byte(name)})
			return nil
		},
		Workers: 2,
	})
	require.NoError(s, err)
	m, err = persistence.New(append([]persistence.Option{
		persistence.Kafka(kgo.SeedBrokers(s.cluster.ListenAddrs()...), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("in"), kgo.FetchMaxWait(20*time.Millisecond)),
		persistence.Kafka(s.protocol...), persistence.SnapshotTopic("counts"), persistence.TransactionalIDPrefix("p"), persistence.Logger(slog.New(slog.DiscardHandler))}, opts...)...)
	require.NoError(s, err)
	ctx, stop := context.WithCancel(s.ctx)
	ended := make(chan error, 1)
	go func() { ended <- f.Run(ctx, m) }()
	s.Cleanup(func() {
		stop()
		_ = m.Close(context.Background())
	})
	return m, func(partitions int) error {
		s.Helper()
		defer stop()
		backoff := wait.Backoff{First: time.Millisecond, Max: 50 * time.Millisecond}
		for s.inputLag(partitions) > 0 {
			select {
			case err := <-ended:
				return err
			case <-time.After(backoff.Next()):
			}
		}
		stop()
		if err := <-ended; err != nil {
			return err
		}
		return m.Close(s.ctx)
	}
}

// inputLag is how many events the group has not processed.
func (s *repartitionFixture) inputLag(partitions int) (n int64) {
	s.Helper()
	adm := kadm.NewClient(s.cl)
	committed, err := adm.FetchOffsets(s.ctx, "g")
	if err != nil {
		return 1
	}
	ends, err := adm.ListEndOffsets(s.ctx, "in")
	require.NoError(s, err)
	for id := range int32(partitions) {
		end, _ := ends.Lookup("in", id)
		at, ok := committed.Lookup("in", id)
		if !ok {
			return 1
		}
		n += end.Offset - at.At
	}
	return n
}

// acceptGrowth lets the service start with states in the wrong partitions.
var acceptGrowth = persistence.OnMismatch(persistence.PartitionCountChanged, persistence.Accept)

func (s *repartitionFixture) serve(partitions int, opts ...persistence.Option) {
	s.Helper()
	_, end := s.startService(opts...)
	require.NoError(s, end(partitions))
}

// serveUntilTimersFire runs the service until it has no lag and every record's timer has fired.
func (s *repartitionFixture) serveUntilTimersFire(partitions int) {
	s.Helper()
	_, end := s.startService()
	want := 0
	for _, n := range s.sent {
		want += n
	}
	require.Eventually(s, func() bool {
		fired := 0
		for output := range s.outputs() {
			if strings.Contains(output, " timer-") {
				fired++
			}
		}
		return fired == want || s.hasNoTimers
	}, 30*time.Second, 20*time.Millisecond)
	require.NoError(s, end(partitions))
}

// outputs counts the occurrences of each output record.
func (s *repartitionFixture) outputs() map[string]int {
	s.Helper()
	all := make(map[string]int)
	for id := range s.partitions("out") {
		for _, r := range s.read("out", int32(id)) {
			all[string(r.Key)+" "+string(r.Value)]++
		}
	}
	return all
}

// audit compares the states and the outputs with what was sent.
func (s *repartitionFixture) audit(partitions int) {
	s.Helper()
	s.cl = s.client() // a new client sees the added partitions
	states, homes := make(map[string][]string), make(map[string]int32)
	for id := range int32(partitions) {
		live := make(map[string]*kgo.Record)
		for _, r := range s.read("counts", id) {
			if live[string(r.Key)] = r; r.Value == nil {
				delete(live, string(r.Key))
			}
		}
		for key, r := range live {
			require.NotContains(s, states, key, "in partitions %d and %d", homes[key], id)
			homes[key] = id
			var events []string
			require.NoError(s, json.Unmarshal(r.Value, &events))
			states[key] = events
			var timers []byte
			for _, h := range r.Headers {
				if h.Key == "flow.timers" {
					timers = h.Value
				}
			}
			if !s.hasNoTimers {
				require.Contains(s, string(timers), fmt.Sprintf("far=%d", 4_000_000_000_000+int64(len(events))))
			}
			require.Equal(s, murmur2(r.Key, partitions), id, key)
		}
	}
	outputs := s.outputs()
	want := 0
	for key, n := range s.sent {
		var events []string
		for i := 1; i <= n; i++ {
			events = append(events, fmt.Sprint(i))
			require.Equal(s, 1, outputs[fmt.Sprintf("%s %d of %d", key, i, i)], "event %d of %s", i, key)
			want++
			if !s.hasNoTimers {
				require.Equal(s, 1, outputs[fmt.Sprintf("%s timer-%d", key, i)], "timer %d of %s", i, key)
				want++
			}
		}
		require.Equal(s, events, states[key], key)
	}
	require.Len(s, outputs, want)
	require.Len(s, states, len(s.sent))
}

func (s *repartitionFixture) adm() *kadm.Client { return kadm.NewClient(s.cl) }

func (s *repartitionFixture) partitions(topic string) int {
	s.Helper()
	t, err := s.adm().ListTopics(s.ctx, topic)
	require.NoError(s, err)
	return len(t[topic].Partitions)
}

func keysUpTo(n int) (all []string) {
	for i := range n {
		all = append(all, fmt.Sprintf("key-%d", i))
	}
	return all
}

// crash cancels a run at its nth mutating request, which is handled or dropped, and returns the exit status.
func (s *repartitionFixture) crash(nth int, handled bool, args []string) int {
	s.Helper()
	ctx, kill := context.WithCancel(s.ctx)
	defer kill()
	var mu sync.Mutex
	seen := 0
	for _, kind := range []kmsg.Key{kmsg.InitProducerID, kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn, kmsg.CreatePartitions} {
		s.cluster.ControlKey(kind.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
			mu.Lock()
			defer mu.Unlock()
			if ctx.Err() != nil {
				return nil, nil, false
			}
			s.cluster.KeepControl()
			if seen++; seen == nth {
				kill()
				return nil, fmt.Errorf("killed"), !handled
			}
			return nil, nil, false
		})
	}
	var out, errs strings.Builder
	status := run(ctx, append(args, "--brokers", s.brokers), &out, &errs)
	s.Logf("crashed at request %d: %d %s", nth, status, errs.String())
	return status
}

// interruptMove crashes runs until one has moved a snapshot to a new partition, and returns its key.
func (s *repartitionFixture) interruptMove(old int) (moved string) {
	s.Helper()
	for nth := 3 * s.partitions("in"); ; nth++ { // earlier requests fence and lock the partitions
		s.crash(nth, true, append(repartitionArgs, "--settled"))
		s.cl = s.client() // a new client sees the added partitions
		for id := old; id < s.partitions("counts"); id++ {
			for _, r := range s.read("counts", int32(id)) {
				return string(r.Key)
			}
		}
	}
}

// drain follows the --drain procedure and then completes the move.
func (s *repartitionFixture) drain(old int, args ...string) {
	s.Helper()
	args = append(append(repartitionArgs, "--settled"), args...)
	_, note := s.call(exitProblem, args...)
	require.Contains(s, note, "run this with --drain")
	for nth := 4; s.crash(nth, true, append(args, "--drain")) != exitOK; nth += 4 {
	}
	_, end := s.startService(persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse))
	require.NoError(s, end(old))
	s.call(exitOK, args...)
}

// followAdvice repeats the command, draining when it asks for that, until it succeeds.
func (s *repartitionFixture) followAdvice(args []string) {
	s.Helper()
	for range 5 {
		var out, errs strings.Builder
		status := run(s.ctx, append(args, "--brokers", s.brokers), &out, &errs)
		if status == exitOK {
			return
		}
		require.Contains(s, errs.String(), "run this with --drain")
		text, _ := s.call(exitOK, append(args, "--drain")...)
		found := regexp.MustCompile(`can start with partitions 0 to (\d+) now`).FindStringSubmatch(text)
		require.NotNil(s, found, text)
		last, _ := strconv.Atoi(found[1])
		_, end := s.startService(persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse))
		require.NoError(s, end(last+1))
	}
	s.Fatal("repartition still asks for --drain after five runs")
}

// keyAt returns a key whose events are in one partition of 2 and in another of 4.
func keyAt(t *testing.T, prefix string, of2, of4 int32) string {
	t.Helper()
	return keyWith(t, prefix, map[int]int32{2: of2, 4: of4})
}

// keyWith returns a key that hashes to partitions[n] for each partition count n.
func keyWith(t *testing.T, prefix string, partitions map[int]int32) string {
	t.Helper()
	for i := range 1000 {
		key, fits := fmt.Sprintf("%s-%d", prefix, i), true
		for of, want := range partitions {
			fits = fits && murmur2([]byte(key), of) == want
		}
		if fits {
			return key
		}
	}
	t.Fatal("no key hashes to", partitions)
	return ""
}

var murmur2 = partitioner.ByName["murmur2"]

// newFixtureWithState returns a fixture with two partitions whose service has processed one record for each of
// the given number of keys, and has stopped.
func newFixtureWithState(t *testing.T, keys int) *repartitionFixture {
	t.Helper()
	s := newRepartitionFixture(t, 2)
	s.send(keysUpTo(keys)...)
	s.serve(2)
	return s
}

// newFixtureWithoutTimers is newFixtureWithState for a service that sets no timers.
func newFixtureWithoutTimers(t *testing.T, keys int) *repartitionFixture {
	t.Helper()
	s := newRepartitionFixture(t, 2)
	s.hasNoTimers = true
	s.send(keysUpTo(keys)...)
	s.serve(2)
	return s
}

// repartition runs the subcommand with extra arguments and checks its exit status.
func (s *repartitionFixture) repartition(want int, args ...string) (stdout, stderr string) {
	s.Helper()
	return s.call(want, slices.Concat(repartitionArgs, args)...)
}

// serveAndAudit processes the remaining input and checks that every record took effect exactly once.
func (s *repartitionFixture) serveAndAudit(partitions int) {
	s.Helper()
	s.serveUntilTimersFire(partitions)
	s.audit(partitions)
}

// setSnapshotsPerTransaction changes a global until t and its subtests end, so t itself must not be parallel.
func setSnapshotsPerTransaction(t *testing.T, n int) {
	previous := snapshotsPerTransaction
	snapshotsPerTransaction = n
	t.Cleanup(func() { snapshotsPerTransaction = previous })
}
