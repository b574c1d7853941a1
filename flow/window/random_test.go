package window_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

var (
	programs  = flag.Int("programs", 56, "number of programs that TestRandomPrograms runs")
	firstSeed = flag.Int("seed", 0, "seed of the first program")
)

// Random services must agree with the sequential model, whatever the faults and the order in which
// their input partitions fill.
func TestRandomPrograms(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+int(faketest.Seeds(uint64(*programs))); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(uint64(seed), 0))
			p := newProgram(seed, rng)
			persistencetest.Bubble(t, p.Partitions, func(c *persistencetest.Cluster) { p.check(t, c, rng) })
		})
	}
}

// settings describes a random service.
type settings struct {
	Operation string
	// Size is also the gap, the period and a join's Before. Advance is also a join's After.
	Size, Advance, Grace int64
	Updates              bool
	Collect              bool // an aggregation uses window.Collect
	Calendar             calendar
	Rekeyed              []bool // by input
	Partitions           int32
	Workers              int
	Persist              flow.Persist
	Extractor            bool // the record timestamps are those of producing, and the times are near the epoch
	LocalStore           bool
	DeadLetters          bool // nothing fails, but the flow prepares for rollbacks
	NoMergeWait          bool
	Backlog              bool // all events are produced before the first member starts
}

// program is a random service with its input.
type program struct {
	settings
	logs []partitionLog
}

type partitionLog struct {
	recordKey string // a key of this partition, for events that are rekeyed or end the log
	input     int
	events    []logged
}

const lastKey = "last" // prefix of the keys whose events close all other windows

func partitionOf(key string, partitions int32) int {
	return kgo.StickyKeyPartitioner(nil).ForTopic("").Partition(&kgo.Record{Key: []byte(key)}, int(partitions))
}

// keyIn returns a key with the given prefix that belongs to the partition.
func keyIn(prefix string, partition int, partitions int32) string {
	for i := 0; ; i++ {
		if key := fmt.Sprint(prefix, i); partitionOf(key, partitions) == partition {
			return key
		}
	}
}

func newProgram(seed int, rng *rand.Rand) *program {
	oneIn := func(n int) bool { return rng.IntN(n) == 0 }
	operations := []string{"tumbling", "hopping", "sessions", "join", "leftjoin", "deduplicate", "outerjoin", "selfjoin",
		"calendar", "collect hopping", "collect sessions", "collect calendar", "sliding", "collect sliding"}
	p := &program{
		Operation: operations[seed%len(operations)], LocalStore: seed/len(operations)%2 == 1,
		Size: 1 + rng.Int64N(12), Grace: faketest.Pick[int64](rng, 0, 1, 4, 15), Partitions: 1 + rng.Int32N(3), Workers: faketest.Pick(rng, 1, 2, 5),
		Persist:   faketest.Pick(rng, flow.Every(0), flow.Every(20*time.Millisecond), flow.Every(time.Second)),
		Extractor: oneIn(2), DeadLetters: oneIn(2), NoMergeWait: oneIn(2), Backlog: oneIn(4),
	}
	inputs := 1 + rng.IntN(2)
	p.Operation, p.Collect = strings.CutPrefix(p.Operation, "collect ")
	switch p.Operation {
	case "calendar":
		p.Calendar, p.Extractor, p.Updates = randomCalendar(rng), true, oneIn(3)
	case "tumbling":
		p.Advance, p.Updates = p.Size, oneIn(3)
	case "hopping", "sessions":
		p.Advance, p.Updates = 1+rng.Int64N(p.Size), oneIn(3)
	case "join", "leftjoin", "outerjoin":
		inputs, p.Size, p.Advance = 2, rng.Int64N(8), rng.Int64N(8)
	case "selfjoin":
		inputs, p.Size, p.Advance = 1, rng.Int64N(8), rng.Int64N(8)
	}
	p.Updates = p.Updates && !p.Collect
	start, withIDs := int64(1), oneIn(2)
	if !p.Extractor {
		start = time.Date(1999, time.December, 31, 23, 0, 0, 0, time.UTC).UnixMilli()
	}
	for input := range inputs {
		p.Rekeyed = append(p.Rekeyed, oneIn(3))
		logs := make([]partitionLog, p.Partitions)
		for i := range logs {
			logs[i] = partitionLog{recordKey: keyIn(lastKey, i, p.Partitions), input: input}
		}
		clock := start
		for i := range 20 + rng.IntN(40) {
			clock += faketest.Pick[int64](rng, 0, 0, 1, 1, 2, 3, 5, 20)
			e := logged{name: fmt.Sprintf("e%d.%d", input, i), input: input, key: faketest.Pick(rng, "a", "ab", "b", "c", "d"), id: "-",
				at: max(start, clock-faketest.Pick(rng, 0, 0, rng.Int64N(6), rng.Int64N(30)))}
			if withIDs {
				e.id = faketest.Pick(rng, "x", "xy")
			}
			partition := partitionOf(e.key, p.Partitions)
			if p.Rekeyed[input] {
				partition = rng.IntN(len(logs))
			}
			logs[partition].events = append(logs[partition].events, e)
		}
		p.logs = append(p.logs, logs...)
	}
	if p.Operation == "calendar" {
		p.stretchToCalendar(rng)
	}
	return p
}

// stretchToCalendar turns each millisecond into a tick of the calendar. Many events are then at a window's bound,
// or just before it.
func (p *program) stretchToCalendar(rng *rand.Rand) {
	from, tick := millisOf(p.Calendar.From+"T00:00:00Z"), p.Calendar.tick()
	p.Grace *= tick
	for _, log := range p.logs {
		for i := range log.events {
			log.events[i].at = from + log.events[i].at*tick - rng.Int64N(2)
		}
	}
}

func (p *program) singleSource() bool { return len(p.Rekeyed) == 1 && !p.Rekeyed[0] }

func sourceTopic(input int) string { return fmt.Sprint("input-", input) }

// foldedTopic returns the topic from which the windows receive the events of an input.
func (p *program) foldedTopic(input int) string {
	if p.Rekeyed[input] {
		return fmt.Sprint("rekeyed-", input)
	}
	return sourceTopic(input)
}

func (p *program) record(log partitionLog, e logged) *kgo.Record {
	r := &kgo.Record{Topic: sourceTopic(log.input), Key: []byte(e.key), Value: fmt.Appendf(nil, "%s %s %s %d", e.name, e.key, e.id, e.at)}
	if p.Rekeyed[log.input] {
		r.Key = []byte(log.recordKey)
	}
	if !p.Extractor {
		r.Timestamp = time.UnixMilli(e.at)
	}
	return r
}

func parse(r *kgo.Record) (e logged) {
	if _, err := fmt.Sscan(string(r.Value), &e.name, &e.key, &e.id, &e.at); err != nil {
		panic(err)
	}
	return e
}

// slowResult takes virtual time, so that faults also strike while a member is busy.
func slowResult(format string, args ...any) (*kgo.Record, error) {
	time.Sleep(time.Millisecond)
	return result(format, args...)
}

func (p *program) windowSpec() (flow.Spec[window.State], error) {
	size, advance, grace := time.Duration(p.Size)*ms, time.Duration(p.Advance)*ms, time.Duration(p.Grace)*ms
	join := window.JoinSpec{Before: size, After: advance, Grace: grace, Output: func(left, right *kgo.Record) (*kgo.Record, error) {
		if left == nil {
			return slowResult("+%s", parse(right).name)
		}
		if right == nil {
			return slowResult("%s+", parse(left).name)
		}
		return slowResult("%s+%s", parse(left).name, parse(right).name)
	}}
	join.Left, join.Right = p.foldedTopic(0), p.foldedTopic(len(p.Rekeyed)-1)
	a := window.Aggregation[[]string]{
		Codec: flow.JSON[[]string](1),
		Add: func(names []string, e *kgo.Record) ([]string, error) {
			time.Sleep(time.Millisecond)
			return append(names, parse(e).name), nil
		},
		Merge: func(a, b []string) []string { return append(a, b...) },
		Output: func(r window.Result[[]string]) (*kgo.Record, error) {
			if r.Retracted {
				return result("%d-%d=", r.Start.UnixMilli(), r.End.UnixMilli())
			}
			return slowResult("%d-%d=%v", r.Start.UnixMilli(), r.End.UnixMilli(), slices.Sorted(slices.Values(r.Value)))
		},
	}
	if p.Updates {
		a.Emit = window.Updates
	}
	switch p.Operation {
	case "tumbling":
		a.Windows = window.Tumbling(size, grace)
	case "hopping":
		a.Windows = window.Hopping(size, advance, grace)
	case "sliding":
		a.Windows = window.Sliding(size, grace)
	case "sessions":
		a.Windows = window.Sessions(size, grace)
	case "calendar":
		a.Windows = p.Calendar.windows(grace)
	case "join", "selfjoin":
		return window.Join(join)
	case "outerjoin":
		return window.OuterJoin(join)
	case "leftjoin":
		return window.LeftJoin(join)
	case "deduplicate":
		return window.Deduplicate(window.Deduplication{Period: size, Grace: grace,
			ID:     func(e *kgo.Record) (string, error) { return parse(e).id, nil },
			Output: func(e *kgo.Record) (*kgo.Record, error) { return slowResult("%s", p.describeForwarded(parse(e))) }})
	}
	if !p.Collect {
		return window.Aggregate(a)
	}
	return window.Collect(a.Windows, func(r collectedWindow) ([]*kgo.Record, error) {
		var names []string
		previous := r.Start
		for e := range r.Value {
			if e.Timestamp.Before(previous) || e.Timestamp.UnixMilli() != parse(e).at {
				return nil, fmt.Errorf("event %s has the time %v, and follows %v", e.Value, e.Timestamp, previous)
			}
			previous, names = e.Timestamp, append(names, parse(e).name)
		}
		record, err := a.Output(window.Result[[]string]{Start: r.Start, End: r.End, Value: names})
		return []*kgo.Record{record}, err
	})
}

func (p *program) service(t *testing.T) persistencetest.Run {
	spec, err := p.windowSpec()
	require.NoError(t, err)
	spec.LateTopic, spec.Workers, spec.Persist = "late", p.Workers, p.Persist
	if p.Extractor {
		spec.Timestamp = func(e *kgo.Record) (time.Time, error) { return time.UnixMilli(parse(e).at), nil }
	}
	if p.DeadLetters {
		spec.Poison, spec.TimerPoison = flow.DeadLetters("dead"), flow.DeadLetters("dead")
	}
	for input, rekeyed := range p.Rekeyed {
		if rekeyed {
			spec.Rekey = append(spec.Rekey, flow.Rekey{From: sourceTopic(input), To: p.foldedTopic(input),
				Key: func(e *kgo.Record) ([]byte, error) { return []byte(parse(e).key), nil }})
		}
	}
	var own []persistence.Option
	if p.NoMergeWait {
		own = append(own, persistence.MergeWait(0))
	}
	run := service(spec, own...)
	if !p.LocalStore {
		return run
	}
	// Each member has a cache that holds only a few keys, and the store of the member that exited last.
	stores := make(chan store.Store, 100)
	return func(ctx context.Context, opts ...persistence.Option) error {
		local := store.Memory(2 << 10)
		select {
		case local = <-stores:
		default:
		}
		defer func() { stores <- local }()
		return run(ctx, append(opts, persistence.LocalStore(local))...)
	}
}

// service returns a member that runs spec.
func service[S any](spec flow.Spec[S], own ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		module, err := persistence.New(slices.Concat(opts, own, []persistence.Option{persistence.Logger(slog.New(slog.DiscardHandler))})...)
		if err != nil {
			return err
		}
		return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
	}
}

// batches splits the logs into batches, each of one partition. Some partitions run far ahead of others.
func (p *program) batches(rng *rand.Rand) [][]*kgo.Record {
	var logs [][]*kgo.Record
	for _, log := range p.logs {
		var records []*kgo.Record
		for _, e := range log.events {
			records = append(records, p.record(log, e))
		}
		last := logged{name: lastKey, key: log.recordKey, id: "-", at: time.Date(1999, time.December, 31, 23, 30, 0, 0, time.UTC).UnixMilli()}
		logs = append(logs, append(records, p.record(log, last)))
	}
	rng.Shuffle(len(logs), func(i, j int) { logs[i], logs[j] = logs[j], logs[i] })
	return randomrun.Interleave(rng, logs, 1+rng.IntN(len(logs)), 12)
}

func (p *program) check(t *testing.T, c *persistencetest.Cluster, rng *rand.Rand) {
	t.Logf("%+v", p.settings)
	var inputs []string
	for input := range p.Rekeyed {
		inputs = append(inputs, sourceTopic(input), p.foldedTopic(input))
	}
	c.SetInputs(slices.Compact(inputs)...)
	for _, topic := range []string{"results", "late", "dead"} {
		c.CreateTopic(topic)
	}
	run, batches := p.service(t), p.batches(rng)
	if p.Backlog {
		batches = randomrun.Backlog(c, batches)
	}
	group := randomrun.Feed(t, rng, c, run, batches)
	c.Settle(group.Members...)

	want := p.model()
	// After a restart, the watermark of a rekeyed input can take 30 s to arrive.
	for wait := 500 * ms; wait < time.Minute && (len(leftovers(c)) > 0 || len(p.observe(t, c).Results) < len(want.Results)); wait *= 2 {
		time.Sleep(wait)
	}
	c.Settle(group.Members...)
	require.NoError(t, group.StopAll())
	require.Empty(t, values(c.Read("dead")))
	require.Equal(t, want, p.observe(t, c))
	require.Empty(t, leftovers(c), "snapshot records that remain after all windows have closed")
}

// observe reads the committed outputs. Updates are reduced to the last result of each window.
func (p *program) observe(t *testing.T, c *persistencetest.Cluster) (o outcome) {
	latest := make(map[string]string)
	for _, r := range c.Read("results") {
		text := fmt.Sprintf("%s %s", r.Key, r.Value)
		bounds, value, _ := strings.Cut(text, "=")
		switch {
		case strings.HasPrefix(text, lastKey):
		case !p.Updates:
			o.Results = append(o.Results, text)
		case value == "":
			require.Contains(t, latest, bounds, "a retraction without a result")
			delete(latest, bounds)
		default:
			latest[bounds] = text
			o.Updates++
		}
	}
	for _, text := range latest {
		o.Results = append(o.Results, text)
	}
	for _, r := range c.Read("late") {
		o.Late = append(o.Late, parse(r).name)
	}
	return o.sorted()
}

// leftovers returns the record keys of all states, entries and cleanup tasks that have no tombstone,
// except for those of the last events.
func leftovers(c *persistencetest.Cluster) (keys []string) {
	live := make(map[string]bool)
	for _, r := range c.Read(c.Snapshots()) {
		live[string(r.Key)] = r.Value != nil
	}
	for key, isLive := range live {
		if isLive && !strings.Contains(key, lastKey) {
			keys = append(keys, fmt.Sprintf("%q", key))
		}
	}
	return keys
}
