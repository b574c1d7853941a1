package stream_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// replaysOf returns the records that fencectl redrive writes for a job's dead letters or late records.
func replaysOf(job string, letters []*kgo.Record) (replays []*kgo.Record) {
	for _, l := range letters {
		headers := slices.DeleteFunc(slices.Clone(l.Headers), func(h kgo.RecordHeader) bool {
			return strings.HasPrefix(h.Key, "kafka_dlt-") || slices.Contains([]string{"flow.key", "flow.attempts", "flow.timer"}, h.Key)
		})
		var timestamp int64
		if header := format.LastHeader(l.Headers, "kafka_dlt-original-timestamp"); header != nil {
			timestamp = int64(binary.BigEndian.Uint64(header))
		}
		if headerOf(l, format.StreamConsumers) != "" {
			replays = append(replays, &kgo.Record{Topic: format.RedriveTopic(job), Key: l.Key, Value: l.Value,
				Headers: append([]kgo.RecordHeader{{Key: format.StreamTimestamp, Value: fmt.Append(nil, timestamp)}}, headers...)})
		}
		if readers := format.LastHeader(l.Headers, format.StreamReaders); readers != nil {
			headers = slices.DeleteFunc(headers, func(h kgo.RecordHeader) bool { return format.IsJobHeader(h.Key) })
			partition := binary.BigEndian.Uint32(format.LastHeader(l.Headers, "kafka_dlt-original-partition"))
			replays = append(replays, &kgo.Record{Topic: headerOf(l, format.OriginalTopic), Partition: int32(partition), Key: l.Key, Value: l.Value,
				Timestamp: time.UnixMilli(timestamp), Headers: append(headers, kgo.RecordHeader{Key: format.StreamRedrive, Value: readers})})
		}
	}
	return replays
}

// awaitRecords waits until a topic with one partition has n records.
func (s *site) awaitRecords(topic string, n int) []*kgo.Record {
	s.Helper()
	s.await("records in "+topic, func() bool { return len(s.Read(topic, 0)) >= n })
	records := s.Read(topic, 0)
	require.Len(s, records, n)
	return records
}

func (s *site) redrive(letters []*kgo.Record) {
	s.CreateTopic("j.redrive", 1, nil)
	require.NoError(s, s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())).ProduceSync(s.Ctx, replaysOf("j", letters)...).FirstErr())
}

// labeled is a fold that emits each event with a label.
func labeled(label string, check func(string) error) func(*wordKey, stream.Event[string]) error {
	return func(k *wordKey, e stream.Event[string]) error {
		k.Emit(label + " " + e.Value)
		return check(e.Value)
	}
}

func acceptAll(string) error { return nil }

func TestAConsumerFailsAloneAndGetsItsReplay(t *testing.T) {
	tier.Long(t)
	directAndLinked(t, func(t *testing.T, keyed keyFunc) {
		atSite(t, 1, func(s *site) {
			var fixed atomic.Bool
			check := func(value string) error {
				if value == "bad" && !fixed.Load() {
					panic("a bad value")
				}
				return nil
			}
			j := stream.NewJob("j", stream.Config{DeadLetters: true})
			visits := stream.From(j, "visits", stream.Source[string]{Time: recordTime, Grace: time.Second}).Filter(func(v string) bool { return v != "tick" })
			checked := func(in stream.Stream[string]) stream.Stream[string] {
				return stream.TryMap(in, func(e stream.Event[string]) (string, error) { return e.Value, check(e.Value) })
			}
			checked(stream.FlatMap(visits, func(e stream.Event[string]) ([]string, error) { return []string{"first", e.Value}, nil })).To("out", nil, nil)
			stream.Fold("healthy", keyed(visits), labeled("healthy", acceptAll), nil).To("out", nil, nil)
			stream.Fold("failing", keyed(visits), labeled("failing", check), func(*wordKey, string) error { return nil }).To("out", nil, nil)
			stream.Fold("behind", keyed(checked(visits)), labeled("behind", acceptAll), nil).To("out", nil, nil)
			writeWindowCounts(stream.Count("open", keyed(checked(visits)), window.Tumbling(30*time.Minute, 0)))
			writeWindowCounts(stream.Count("closed", keyed(checked(visits)), window.Tumbling(time.Minute, 0)))
			s.start(j).ready()
			s.send("visits", 0, 0, "bad")
			s.send("visits", 0, 5, "tick")
			letters := s.awaitRecords("j.dead-letters", 5)
			s.expect("healthy bad")

			fixed.Store(true)
			s.redrive(letters)
			s.await("the replay", func() bool { return slices.Contains(s.outputs(), "bad") })
			require.Equal(s, []string{"closed bad"}, missedBy(s.awaitRecords("j.late", 1)))
			s.send("visits", 0, 40, "tick")
			s.expect("healthy bad", "first", "bad", "failing bad", "behind bad", "bad 1")
			for _, r := range s.Read("out", 0) {
				require.Empty(s, r.Headers)
			}
		})
	})
}

// opaque is a type that JSON would lose.
type opaque struct{ text string }

var opaqueCodec = flow.NewCodec("opaque", 1, func(o opaque) ([]byte, error) { return []byte(o.text), nil },
	func(data []byte) (opaque, error) { return opaque{strings.Trim(string(data), `"`)}, nil })

func TestAResultSurvivesAFailureBehindItsStep(t *testing.T) {
	tier.Long(t)
	type input = stream.Keyed[string, opaque]
	bothSides := func(p stream.Pair[opaque, opaque]) string { return p.Left.text + p.Right.text }
	minutes := window.Tumbling(time.Minute, 0)
	for name, c := range map[string]struct {
		results func(input) stream.Stream[string]
		want    string
	}{
		"count": {func(in input) stream.Stream[string] {
			return stream.Map(stream.Count("step", in, minutes), func(w wordCount) string { return fmt.Sprint(w.Key, w.Value) })
		}, "a1"},
		"aggregate": {func(in input) stream.Stream[string] {
			last := stream.Aggregate("step", in, minutes, func(_ opaque, e stream.Event[opaque]) (opaque, error) { return e.Value, nil }, stream.StateCodec(opaqueCodec))
			return stream.Map(last, func(w stream.Windowed[string, opaque]) string {
				return fmt.Sprint(w.Key, w.Value.text, w.End.Sub(w.Start))
			})
		}, "aa1m0s"},
		"fold": {func(in input) stream.Stream[string] {
			same := stream.Fold("step", in, func(k *stream.Key[string, int, opaque], e stream.Event[opaque]) error { k.Emit(e.Value); return nil }, nil)
			return stream.Map(same, func(o opaque) string { return o.text })
		}, "a"},
		"join": {func(in input) stream.Stream[string] {
			return stream.Map(stream.Join("step", in, in, stream.Within{}), bothSides)
		}, "aa"},
		"as-of": {func(in input) stream.Stream[string] { return stream.Map(stream.AsOf("step", in, in, nil), bothSides) }, "aa"},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				var fixed atomic.Bool
				j := stream.NewJob("j", stream.Config{DeadLetters: true})
				visits := stream.From(j, "visits", stream.Source[opaque]{Codec: opaqueCodec}).Filter(func(o opaque) bool { return o.text != "tick" })
				results := c.results(stream.ByRecordKey(visits))
				results.To("clicks", nil, nil)
				stream.Map(results, func(text string) string {
					if fixed.Load() {
						return text
					}
					return strings.Repeat("too large", 200_000)
				}).To("out", nil, nil)
				s.start(j).ready()
				s.send("visits", 0, 0, "a")
				s.send("visits", 0, 5, "tick")
				letters := s.awaitRecords("j.dead-letters", 1)
				fixed.Store(true)
				s.redrive(letters)
				s.expect(c.want)
				healthy, replayed := s.awaitRecords("clicks", 1)[0], s.Read("out", 0)[0]
				require.Equal(s, []any{healthy.Key, healthy.Value, healthy.Timestamp}, []any{replayed.Key, replayed.Value, replayed.Timestamp})
				require.Len(s, s.Read("visits", 0), 2, "the source got no replay")
			})
		})
	}
}

func TestATransientErrorIsRetriedAndReported(t *testing.T) {
	tier.Long(t)
	for _, where := range []string{"Time", "TryMap", "Fold", "Encode", "result"} {
		for _, deadLetters := range []bool{false, true} {
			t.Run(fmt.Sprint(where, " ", deadLetters), func(t *testing.T) {
				atSite(t, 1, func(s *site) {
					var failures atomic.Int64
					fail := func(here string) error {
						if here == where && failures.Add(1) <= 12 {
							return errors.Join(persistence.ErrTransient, errors.New("the registry is down"))
						}
						return nil
					}
					through := func(in stream.Stream[string], here string) stream.Stream[string] {
						return stream.TryMap(in, func(e stream.Event[string]) (string, error) { return e.Value, fail(here) })
					}
					codec := flow.NewCodec("count", 1, func(n []byte) ([]byte, error) { return slices.Clone(n), fail("Encode") }, func(n []byte) ([]byte, error) { return n, nil })
					j := stream.NewJob("j", stream.Config{DeadLetters: deadLetters})
					visits := stream.From(j, "visits", stream.Source[string]{Time: func(e stream.Event[string]) (time.Time, error) { return e.Time, fail("Time") }})
					through(stream.Fold("count", stream.By(through(visits, "TryMap"), firstLetter), func(k *stream.Key[string, []byte, string], _ stream.Event[string]) error {
						if !k.Exists() {
							k.State = []byte("0")
							return nil
						}
						k.State[0]++ // in place, which a retry must undo
						k.Emit(string(k.State))
						return fail("Fold")
					}, nil, stream.AnyOrder(), stream.StateCodec(codec)), "result").To("out", nil, nil)
					m := s.start(j).ready()
					s.send("visits", 0, 0, "a", "a", "a")
					s.await("some retries", func() bool { return failures.Load() >= 5 })
					m.stop()
					s.start(j)
					s.expect("1", "2")
					require.Regexp(s, "transient error; retrying.*the registry is down", s.logged())
					require.NotContains(s, s.logged(), "dead letter")
				})
			})
		}
	}
}

func TestAReplayedRowDoesNotReplaceOneOfTheSameTime(t *testing.T) {
	atSite(t, 1, func(s *site) {
		var fixed atomic.Bool
		j := stream.NewJob("j", stream.Config{DeadLetters: true})
		rows := stream.TryMap(wordsOf(j, "visits", 0), func(e stream.Event[string]) (string, error) {
			if e.Value == "a1" && !fixed.Load() {
				return "", errors.New("a bad row")
			}
			return e.Value, nil
		})
		stream.AsOf("lookup", stream.By(wordsOf(j, "clicks", 0), firstLetter), stream.By(rows, firstLetter), nil).To("out", nil, nil)
		s.start(j).ready()
		s.send("visits", 0, 0, "a1", "a2")
		letters := s.awaitRecords("j.dead-letters", 1)
		fixed.Store(true)
		s.redrive(letters)
		s.await("the replay", func() bool {
			return slices.Contains(recordValues(s.Read("j.lookup.right.source-visits", 0)), "\x01\"a1\"")
		})
		s.send("visits", 0, 5, "b")
		s.send("clicks", 0, 5, "b")
		require.Equal(s, []string{"lookup a1"}, missedBy(s.awaitRecords("j.late", 1)))
	})
}
