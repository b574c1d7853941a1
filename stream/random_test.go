package stream_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

// item is the value of all streams in a random job. At is used only by the source "a".
type item struct{ Group, N, At int64 }

func newItem(n int64) item { return item{Group: n % 3, N: n % 1009} }

// modelEvent is an event in the sequential model. Times are Unix milliseconds.
type modelEvent struct {
	item
	key  string
	time int64
	late bool
}

// modelStream is a stream together with the events that it must have, in any order.
type modelStream struct {
	stream.Stream[item]
	events   []modelEvent
	sources  []string // from which only stateless operations lead here
	consumed bool
}

// randomJob is a job, its input, and what a sequential computation expects of it.
type randomJob struct {
	*stream.Job
	random  *rand.Rand
	input   []*kgo.Record
	streams []*modelStream
	names   int
	late    map[string][]string // by source
	want    map[string][]string // by output topic
}

const (
	randomLateTopic = "random.late"
	// orderTopic has results that depend on the order of ties. The model leaves that open, but all runs must agree.
	orderTopic = "order"
)

// modelStart is a day before the clock of a bubble starts.
var modelStart = time.Date(1999, time.December, 31, 0, 0, 0, 0, time.UTC).UnixMilli()

func millis(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

// newRandomJob reads the sources "a" and "b", which have the given partition counts.
func newRandomJob(seed uint64, config stream.Config, operations int, partitionsOfA, partitionsOfB int32) *randomJob {
	j := &randomJob{Job: stream.NewJob("random", config), random: rand.New(rand.NewPCG(seed, 0)), late: map[string][]string{}, want: map[string][]string{randomLateTopic: nil}}
	j.addSource("a", partitionsOfA, func(key int32) int32 { return key % partitionsOfA })
	j.addSource("b", partitionsOfB, func(key int32) int32 { return key / 2 % partitionsOfB })
	for range operations {
		j.streams = append(j.streams, j.operation())
	}
	last := j.streams[len(j.streams)-1]
	j.feedStep(last)
	stream.Fold("order", stream.By(last.Stream, func(item) bool { return true }), func(k *stream.Key[bool, int64, item], e stream.Event[item]) error {
		k.State = (k.State*31 + e.Value.N) % 1_000_003
		k.Emit(item{N: k.State})
		return nil
	}, nil).To(orderTopic, nil, nil)
	for i, s := range j.streams {
		if topic := "out-" + strconv.Itoa(i); !s.consumed || s == last || j.random.IntN(3) == 0 {
			s.To(topic, nil, nil)
			j.want[topic] = nil
			for _, e := range s.events {
				j.want[topic] = append(j.want[topic], describeItem(e.key, e.time, e.item))
			}
		}
	}
	return j
}

func describeItem(key string, at int64, v item) string {
	return fmt.Sprintf("%s@%d=%d/%d", key, at-modelStart, v.Group, v.N)
}

// addSource generates events with ties, disorder and gaps. A last record, which the job drops, moves each partition's time
// past all results.
func (j *randomJob) addSource(topic string, partitions int32, partitionOf func(key int32) int32) {
	grace := max(5*j.random.Int64N(3), 1)
	config := stream.Source[item]{Grace: millis(grace)}
	if topic == "a" {
		config.Time = func(e stream.Event[item]) (time.Time, error) { return time.UnixMilli(e.Value.At), nil }
	}
	s := &modelStream{Stream: stream.From(j.Job, topic, config).Filter(func(v item) bool { return v.N >= 0 }), sources: []string{topic}}
	add := func(partition int32, key string, v item) string {
		r := &kgo.Record{Topic: topic, Partition: partition, Key: []byte(key), Timestamp: time.UnixMilli(v.At)}
		if r.Value, _ = json.Marshal(v); config.Time != nil {
			r.Timestamp = time.UnixMilli(modelStart).Add(2 * time.Hour)
		}
		j.input = append(j.input, r)
		return string(r.Value)
	}
	now, newest := modelStart+100, make([]int64, partitions)
	for range 20 {
		now += []int64{0, 0, 1, 4, 5, 20}[j.random.IntN(6)]
		key, v := j.random.Int32N(4), newItem(j.random.Int64N(1000))
		v.At = now - []int64{0, 0, 0, 1, 5, 6, 10, 11}[j.random.IntN(8)]
		p := partitionOf(key)
		newest[p] = max(newest[p], v.At)
		e := modelEvent{v, "k" + strconv.Itoa(int(key)), v.At, newest[p]-v.At > grace}
		if value := add(p, e.key, v); e.late {
			j.late[topic] = append(j.late[topic], value)
		}
		s.events = append(s.events, e)
	}
	for p := range partitions {
		add(p, "last", item{N: -1, At: modelStart + time.Hour.Milliseconds()})
	}
	j.streams = append(j.streams, s)
}

// pick prefers recent streams, so that jobs get deep.
func (j *randomJob) pick() *modelStream {
	s := j.streams[max(j.random.IntN(len(j.streams)), j.random.IntN(len(j.streams)))]
	s.consumed = true
	return s
}

func (j *randomJob) name() string {
	j.names++
	return "step" + strconv.Itoa(j.names)
}

func (j *randomJob) feedStep(s *modelStream) {
	for _, topic := range s.sources {
		j.want[randomLateTopic] = append(j.want[randomLateTopic], j.late[topic]...)
		delete(j.late, topic)
	}
}

// modelKeyed is a keyed stream with each key's events in time order.
type modelKeyed struct {
	stream.Keyed[string, item]
	events map[string][]modelEvent
}

func (j *randomJob) keyed() modelKeyed {
	s, byValue := j.pick(), j.random.IntN(2) == 0
	j.feedStep(s)
	group := func(v item) string { return "k" + strconv.FormatInt(v.Group, 10) }
	k := modelKeyed{events: map[string][]modelEvent{}}
	if byValue {
		k.Keyed = stream.By(s.Stream, group)
	} else {
		k.Keyed = stream.ByRecordKey(s.Stream)
	}
	for _, e := range slices.SortedFunc(slices.Values(s.events), func(a, b modelEvent) int { return cmp.Compare(a.time, b.time) }) {
		if byValue {
			e.key = group(e.item)
		}
		if !e.late {
			k.events[e.key] = append(k.events[e.key], e)
		}
	}
	return k
}

func (j *randomJob) operation() *modelStream {
	operations := []func() *modelStream{j.stateless, j.merge, j.windows, j.windows, j.earlierSums, j.timerSums, j.join, j.join, j.asOf}
	return operations[j.random.IntN(len(operations))]()
}

func (j *randomJob) stateless() *modelStream {
	in := j.pick()
	out := &modelStream{sources: in.sources}
	var f func(item) []item
	switch j.random.IntN(3) {
	case 0:
		out.Stream = in.Filter(func(v item) bool { return v.N%4 > 0 })
		f = func(v item) []item { return []item{v}[:min(v.N%4, 1)] }
	case 1:
		out.Stream = stream.Map(in.Stream, func(v item) item { return newItem(v.N / 2) })
		f = func(v item) []item { return []item{newItem(v.N / 2)} }
	default:
		f = func(v item) []item { return []item{v, newItem(v.N + 1)}[:v.N%3] }
		out.Stream = stream.FlatMap(in.Stream, func(e stream.Event[item]) ([]item, error) { return f(e.Value), nil })
	}
	for _, e := range in.events {
		for _, e.item = range f(e.item) {
			out.events = append(out.events, e)
		}
	}
	return out
}

func (j *randomJob) merge() *modelStream {
	a, b := j.pick(), j.pick()
	return &modelStream{Stream: stream.Merge(a.Stream, b.Stream), events: slices.Concat(a.events, b.events), sources: slices.Concat(a.sources, b.sources)}
}

func (j *randomJob) maybeAnyOrder() []stream.StepOption {
	return []stream.StepOption{stream.AnyOrder()}[:j.random.IntN(2)]
}

func (j *randomJob) windows() *modelStream {
	in, out, counts := j.keyed(), new(modelStream), j.random.IntN(2) == 0
	weight := func(e modelEvent) int64 {
		if counts {
			return 1
		}
		return e.N
	}
	result := func(start, end, value int64) item { return newItem(value + start%101 + 7*(end-start)) }
	size, advance := 10+5*j.random.Int64N(2), 5+5*j.random.Int64N(2)
	windows, options := window.Hopping(millis(size), millis(advance), 0), j.maybeAnyOrder()
	switch j.random.IntN(3) {
	case 0:
		windows, options = window.Sessions(millis(size), 0), nil
		for key, events := range in.events {
			var first, sum int64
			for i, e := range events {
				if first, sum = cmp.Or(first, e.time), sum+weight(e); i == len(events)-1 || events[i+1].time > e.time+size {
					out.events = append(out.events, modelEvent{item: result(first, e.time, sum), key: key, time: e.time})
					first, sum = 0, 0
				}
			}
		}
	case 1:
		windows, advance = window.Tumbling(millis(size), 0), size
		fallthrough
	default:
		for key, events := range in.events {
			sums := map[int64]int64{}
			for _, e := range events {
				for start := e.time / advance * advance; start+size > e.time; start -= advance {
					sums[start] += weight(e)
				}
			}
			for start, sum := range sums {
				out.events = append(out.events, modelEvent{item: result(start, start+size, sum), key: key, time: start + size - 1})
			}
		}
	}
	var results stream.Stream[stream.Windowed[string, int64]]
	if counts {
		results = stream.Count(j.name(), in.Keyed, windows)
	} else {
		results = stream.Aggregate(j.name(), in.Keyed, windows, func(sum int64, e stream.Event[item]) (int64, error) { return sum + e.Value.N, nil }, options...)
	}
	out.Stream = stream.Map(results, func(w stream.Windowed[string, int64]) item {
		return result(w.Start.UnixMilli(), w.End.UnixMilli(), w.Value)
	})
	return out
}

// earlierSums adds to each event of two streams the sum of the earlier ones, which needs the time order.
func (j *randomJob) earlierSums() *modelStream {
	type sums struct{ Earlier, All, Time int64 }
	left, right, out := j.keyed(), j.keyed(), new(modelStream)
	out.Stream = stream.Fold(j.name(), stream.Both(left.Keyed, right.Keyed), func(k *stream.Key[string, sums, item], e stream.Event[stream.Pair[item, item]]) error {
		if at := e.Time.UnixMilli(); at != k.State.Time {
			k.State.Earlier, k.State.Time = k.State.All, at
		}
		if e.Value.Left != nil {
			k.Emit(newItem(k.State.Earlier + e.Value.Left.N))
		} else {
			k.State.All += e.Value.Right.N
		}
		return nil
	}, nil)
	for key, events := range left.events {
		for _, e := range events {
			for _, other := range right.events[key] {
				if other.time < e.time {
					e.N += other.N
				}
			}
			out.events = append(out.events, modelEvent{item: newItem(e.N), key: key, time: e.time})
		}
	}
	return out
}

func (j *randomJob) timerSums() *modelStream { return j.sumsOf(j.keyed()) }

// sumsOf emits the sum of each 5 ms from a timer at their end. No two results have the same key and time.
func (j *randomJob) sumsOf(in modelKeyed) *modelStream {
	type key = stream.Key[string, map[int64]int64, item]
	out := &modelStream{Stream: stream.Fold(j.name(), in.Keyed, func(k *key, e stream.Event[item]) error {
		if !k.Exists() {
			k.State = map[int64]int64{}
		}
		end := e.Time.UnixMilli()/5*5 + 5
		k.State[end] += e.Value.N
		k.SetTimer(strconv.FormatInt(end, 10), time.UnixMilli(end))
		return nil
	}, func(k *key, _ string) error {
		k.Emit(newItem(k.State[k.Time().UnixMilli()]))
		if delete(k.State, k.Time().UnixMilli()); len(k.State) == 0 {
			k.Delete()
		}
		return nil
	}, j.maybeAnyOrder()...)}
	for key, events := range in.events {
		sums := map[int64]int64{}
		for _, e := range events {
			sums[e.time/5*5+5] += e.N
		}
		for end, sum := range sums {
			out.events = append(out.events, modelEvent{item: newItem(sum), key: key, time: end})
		}
	}
	return out
}

func pairItem(p stream.Pair[item, item]) item {
	missing := &item{N: 1001}
	return newItem(2*cmp.Or(p.Left, missing).N + 5*cmp.Or(p.Right, missing).N)
}

func (s *modelStream) addPair(key string, at int64, left, right *item) {
	s.events = append(s.events, modelEvent{item: pairItem(stream.Pair[item, item]{Left: left, Right: right}), key: key, time: at})
}

func (j *randomJob) join() *modelStream {
	left, right, out := j.keyed(), j.keyed(), new(modelStream)
	kind, before, after := j.random.IntN(3), 5*j.random.Int64N(2), j.random.Int64N(6)
	join := []func(string, stream.Keyed[string, item], stream.Keyed[string, item], stream.Within) stream.Stream[stream.Pair[item, item]]{
		stream.Join[string, item, item], stream.LeftJoin[string, item, item], stream.OuterJoin[string, item, item]}[kind]
	out.Stream = stream.Map(join(j.name(), left.Keyed, right.Keyed, stream.Within{Before: millis(before), After: millis(after)}), pairItem)
	match := func(l, r modelEvent) bool { return l.time-before <= r.time && r.time <= l.time+after }
	for key, events := range left.events {
		for _, l := range events {
			n := len(out.events)
			for _, r := range right.events[key] {
				if match(l, r) {
					out.addPair(key, max(l.time, r.time), &l.item, &r.item)
				}
			}
			if kind > 0 && len(out.events) == n {
				out.addPair(key, l.time, &l.item, nil)
			}
		}
	}
	for key, events := range right.events {
		for _, r := range events {
			if kind == 2 && !slices.ContainsFunc(left.events[key], func(l modelEvent) bool { return match(l, r) }) {
				out.addPair(key, r.time, nil, &r.item)
			}
		}
	}
	// Joins of joins would grow too large.
	out.Stream = out.Filter(func(v item) bool { return v.N%2 == 0 })
	out.events = slices.DeleteFunc(out.events, func(e modelEvent) bool { return e.N%2 != 0 })
	return out
}

func (j *randomJob) asOf() *modelStream {
	events, table, out := j.keyed(), j.timerSums(), new(modelStream)
	deleted := func(row item) bool { return row.N%4 == 0 }
	out.Stream = stream.Map(stream.AsOf(j.name(), events.Keyed, stream.ByRecordKey(table.Stream), deleted), pairItem)
	for _, e := range slices.Concat(slices.Collect(maps.Values(events.events))...) {
		var row modelEvent
		for _, r := range table.events {
			if r.key == e.key && r.time <= e.time && r.time > row.time {
				row = r
			}
		}
		if row.time == 0 || deleted(row.item) {
			out.addPair(e.key, e.time, &e.item, nil)
		} else {
			out.addPair(e.key, e.time, &e.item, &row.item)
		}
	}
	return out
}

// nextBatch removes and returns a few records of one source, in their order.
func nextBatch(random *rand.Rand, input *[]*kgo.Record) (batch []*kgo.Record) {
	topic, size := (*input)[random.IntN(len(*input))].Topic, 1+random.IntN(12)
	*input = slices.DeleteFunc(*input, func(r *kgo.Record) bool {
		if r.Topic != topic || len(batch) == size {
			return false
		}
		batch = append(batch, r)
		return true
	})
	return batch
}

// check compares the outputs with the model, and returns those of orderTopic.
func (j *randomJob) check(t *testing.T, read func(topic string) []string) []string {
	t.Helper()
	for topic, want := range j.want {
		require.Equal(t, slices.Sorted(slices.Values(want)), slices.Sorted(slices.Values(read(topic))), topic)
	}
	order := read(orderTopic)
	require.Len(t, order, j.orderedEvents())
	return order
}

func (j *randomJob) orderedEvents() int {
	return len(slices.DeleteFunc(slices.Clone(j.streams[len(j.streams)-1].events), func(e modelEvent) bool { return e.late }))
}

func TestRandomJobsMatchTheModelInTheTestDriver(t *testing.T) {
	seeds := uint64(48)
	if testing.Short() {
		seeds = 20
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			var orders [2][]string
			for run := range orders {
				j := newRandomJob(seed, stream.Config{}, 1+int(seed%6), 1, 1)
				d, err := stream.NewTestDriver(j.Job)
				require.NoError(t, err)
				if run == 0 { // all at once, and ended instead of moved on by the last records
					require.NoError(t, d.SendRecords(slices.DeleteFunc(j.input, func(r *kgo.Record) bool { return string(r.Key) == "last" })...))
					require.NoError(t, d.EndInput())
				}
				for run == 1 && len(j.input) > 0 {
					require.NoError(t, d.SendRecords(nextBatch(j.random, &j.input)...))
				}
				orders[run] = j.check(t, func(topic string) (got []string) {
					if topic == randomLateTopic {
						return recordValues(d.Late())
					}
					for _, e := range resultsOf[item](t, d, topic) {
						got = append(got, describeItem(string(e.Key), e.Time.UnixMilli(), e.Value))
					}
					return got
				})
			}
			require.Equal(t, orders[0], orders[1], "the order of ties")
		})
	}
}

func TestRandomJobsMatchTheModelOnACluster(t *testing.T) {
	seeds := uint64(2)
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			backlog := runRandomJob(t, seed, false, seed%2 == 1)
			live := runRandomJob(t, seed, true, seed%2 == 0)
			require.Equal(t, backlog, live, "the order of ties")
		})
	}
}

// runRandomJob runs one bounded member on a backlog, or else two members on live traffic, of which one crashes.
func runRandomJob(t *testing.T, seed uint64, live, localStores bool) (order []string) {
	config := stream.Config{Bounded: !live}
	if localStores {
		config.StepOptions = func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		}
	}
	j := newRandomJob(seed, config, 3, 3, 2)
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		ctx := context.Background()
		client, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		defer client.Close()
		for topic, partitions := range map[string]int32{"a": 3, "b": 2, orderTopic: 1} {
			_, err := kadm.NewClient(client).CreateTopic(ctx, partitions, -1, nil, topic)
			require.NoError(t, err)
		}
		for topic := range j.want {
			if topic != randomLateTopic {
				c.CreateTopic(topic)
			}
		}
		read := func(topic string) (got []string) {
			if topic == randomLateTopic {
				return recordValues(c.Read(topic))
			}
			for _, r := range c.Read(topic) {
				var v item
				require.NoError(t, json.Unmarshal(r.Value, &v))
				got = append(got, describeItem(string(r.Key), r.Timestamp.UnixMilli(), v))
			}
			return got
		}
		if !live {
			require.NoError(t, client.ProduceSync(ctx, j.input...).FirstErr())
			require.NoError(t, c.Start(j.Run).Wait())
			order = j.check(t, read)
			return
		}
		first, second, crashAt := c.Start(j.Run), c.Start(j.Run), len(j.input)/2
		time.Sleep(2 * time.Second)
		for len(j.input) > 0 {
			require.NoError(t, client.ProduceSync(ctx, nextBatch(j.random, &j.input)...).FirstErr())
			if time.Sleep(millis(j.random.Int64N(100))); len(j.input) < crashAt {
				first.Crash()
				crashAt = 0
			}
		}
		c.Eventually("all results are written", func() bool {
			time.Sleep(time.Second)
			for topic, want := range j.want {
				if len(read(topic)) < len(want) {
					return false
				}
			}
			return len(read(orderTopic)) >= j.orderedEvents()
		})
		require.NoError(t, second.Stop())
		order = j.check(t, read)
	})
	return order
}
