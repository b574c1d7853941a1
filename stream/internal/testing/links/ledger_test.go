package links

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// summingJob counts visits by their first letter in a step "sum", and emits the count for a value that ends with a question
// mark. Each fold ends by calling then.
func summingJob(config stream.Config, then func(k *stream.Key[string, int, string], value string) error, opts ...stream.StepOption) *stream.Job {
	j := stream.NewJob("j", config)
	keyed := stream.By(stream.From(j, "visits", stream.Source[string]{}), func(value string) string { return value[:1] })
	stream.Fold("sum", keyed, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
		k.State++
		if strings.HasSuffix(e.Value, "?") {
			k.Emit(fmt.Sprint(k.Key, k.State))
		}
		return then(k, e.Value)
	}, nil, opts...).To("out", nil, nil)
	return j
}

// repeatedPack returns a pack for the step "sum" whose events all have one key, which is also their value, after the codec's version.
func repeatedPack(s *streamtest.Cluster, key string, events int) *kgo.Record {
	e := pack.Event{EventTime: time.Now().UnixMilli(), Order: link.Order{1}, Key: []byte(key), Value: fmt.Appendf(nil, "\x01%q", key)}
	var b pack.Builder
	for range events {
		b.Add(&e)
	}
	return b.Finish(streamtest.SumLink)
}

func TestADamagedPackOrLedgerStopsItsStep(t *testing.T) {
	tier.Long(t)
	flipBit := func(r *kgo.Record) { r.Value[len(r.Value)/2] ^= 1 }
	for name, c := range map[string]struct {
		damage  func(s *streamtest.Cluster)
		message string
	}{
		"a pack": {func(s *streamtest.Cluster) {
			r := repeatedPack(s, "a", 3)
			flipBit(r)
			s.ProduceAll(r)
		}, "of link " + streamtest.SumLink + " cannot be read, and skipping it would lose events: its checksum is wrong"},

		"a ledger": {func(s *streamtest.Cluster) { s.RewriteLedger(flipBit) }, "the ledger of partition 0 cannot be read"},

		"an empty ledger": {func(s *streamtest.Cluster) {
			s.RewriteLedger(func(r *kgo.Record) { r.Value = []byte{} })
		}, "it has only 0 bytes"},

		"a ledger for another pack": {func(s *streamtest.Cluster) {
			next := s.End(streamtest.SumLink, 0)
			s.ProduceAll(repeatedPack(s, "a", 3))
			stored := ledger.Stored{streamtest.SumLink: {End: next + 1, Unsettled: []ledger.Span{{From: next, To: next + 1, Settled: []byte{1, 1}}}}}
			s.RewriteLedger(func(r *kgo.Record) { r.Value = stored.Encode() })
		}, "do not fit its 3 events"},

		"a link that is shorter than its ledger": {func(s *streamtest.Cluster) {
			s.RewriteLedger(func(r *kgo.Record) {
				i := slices.IndexFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == format.SourceOffset })
				r.Headers[i].Value = []byte("1000")
			})
		}, "beyond the end of the input log"},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				config := stream.Config{DeadLetters: true}
				s.Send("visits", 0, 0, "a", "a")
				m := s.StartJob(streamtest.VisitJob(config, "sum"))
				s.Expect("sum a 1", "sum a 2")
				m.Stop()

				c.damage(s)
				s.Send("visits", 0, 1, "a")
				for _, localStores := range []bool{false, true} {
					require.ErrorContains(t, s.StartJob(streamtest.VisitJob(streamtest.WithLocalStores(config, localStores), "sum")).Wait(), c.message)
				}
				s.Expect("sum a 1", "sum a 2")
				require.Empty(t, s.Read("j.dead-letters", 0))
			})
		})
	}
}

func TestALedgerHasTheSourceOffsetOfEachLink(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(streamtest.VisitJob(stream.Config{}, "both"))
		for _, topic := range []string{"visits", "clicks"} {
			s.Send(topic, 0, 0, "a")
			s.Send(topic, 0, 5, "a")
		}
		s.Expect("both a 2")

		r := streamtest.LastLedgerIn(s.Read("j.both.state", 0))
		stored, err := ledger.Parse(r.Value)
		require.NoError(t, err)
		_, primary, _ := format.SplitHeaders(slices.Clone(r.Headers))
		for topic, offset := range format.Sources(format.LastHeader(r.Headers, format.FlowSources)) {
			require.Equal(t, stored[string(topic)].End-1, offset)
			delete(stored, string(topic))
		}
		require.Len(t, stored, 1)
		for _, part := range stored {
			require.Equal(t, part.End-1, primary)
		}
	})
}

func TestABadEventCostsNoOtherOfItsPack(t *testing.T) {
	misbehave := func(k *stream.Key[string, int, string], value string) error {
		switch value {
		case "a fails":
			return errors.New("a bad event")
		case "a panics":
			panic("a bad event")
		case "a is rejected":
			k.Emit(strings.Repeat("x", 1<<20))
		}
		return nil
	}

	for _, spilled := range []bool{false, true} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.Send("visits", 0, 0, "a?", "a fails", "b?", "a?", "a is rejected", "a?", "a panics", "b?", "a?")
			if !spilled {
				s.Send("visits", 0, 1, "z")
			}
			s.StartJob(summingJob(stream.Config{DeadLetters: true, Bounded: !spilled}, misbehave))
			if spilled {
				time.Sleep(20 * time.Second) // the queue of a quiet link has spilled by then
				s.Send("visits", 0, 1, "z")
			}
			s.Expect("a1", "b1", "a2", "a4", "b2", "a5") // a rejected result leaves its event in the state

			letters := s.Read("j.dead-letters", 0)
			require.Len(t, letters, 3)
			require.Contains(t, string(letters[0].Value), `"a fails"`)
			require.Contains(t, string(letters[2].Value), `"a panics"`)
			require.True(t, slices.ContainsFunc(s.Read(streamtest.SumLink, 0), pack.Is))
			require.Equal(t, spilled, streamtest.WaitingEntries(s.Read(streamtest.SumState, 0)) >= 9)
		})
	}
}

func TestWaitingEventsStayWithinTheMemoryBudget(t *testing.T) {
	tier.Long(t)
	const events, eventBytes, budgetBytes = 3000, 1000, 2 << 20
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		b := budget.New(budgetBytes)
		job := summingJob(stream.Config{}, func(*stream.Key[string, int, string], string) error { return nil })
		s.StartJob(job, partitionapi.BudgetOption(b)).AwaitReady()

		// The other partition holds the time back. Nothing but the budget spills events this soon.
		peak := 0
		for range 30 {
			s.Send("visits", 0, 0, slices.Repeat([]string{strings.Repeat("a", eventBytes)}, events/30)...)
			time.Sleep(200 * time.Millisecond) // until they are in the queue
			peak = max(peak, b.Lent())
		}
		spilled := streamtest.WaitingEntries(slices.Concat(s.Read(streamtest.SumState, 0), s.Read(streamtest.SumState, 1)))
		require.Less(t, (events-spilled)*eventBytes, budgetBytes*2/3)
		require.Less(t, peak, budgetBytes*2/3)
		require.Greater(t, peak, 20*eventBytes, "the queue is charged")

		s.Send("visits", 0, 1, "a?")
		s.Send("visits", 0, 2, "z")
		s.Send("visits", 1, 2, "z")
		s.Expect(fmt.Sprint("a", events+1))
	})
}

func TestAJobContinuesWhileAStuckPartitionHoldsTheMemoryBudget(t *testing.T) {
	tier.Long(t)
	const events, eventBytes = 1000, 1000
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		b := budget.New(budget.MinBytes)
		b.OpenLoan().Set(budget.MinBytes) // stands for a queue that never shrinks

		s.Send("visits", 0, 0, slices.Repeat([]string{strings.Repeat("a", eventBytes)}, events)...)
		s.Send("visits", 0, 1, "a?")
		s.Send("visits", 0, 2, "z")

		job := summingJob(stream.Config{}, func(*stream.Key[string, int, string], string) error { return nil })
		s.StartJob(job, partitionapi.BudgetOption(b))
		s.Expect(fmt.Sprint("a", events+1))
	})
}

// stuckJob returns a summingJob whose key "s" hangs until release is called.
func stuckJob() (_ *stream.Job, release func()) {
	released := make(chan struct{})
	hang := func(k *stream.Key[string, int, string], _ string) error {
		if k.Key == "s" {
			<-released
		}
		return nil
	}
	return summingJob(stream.Config{}, hang, stream.AnyOrder()), sync.OnceFunc(func() { close(released) })
}

func TestTheEventsThatPassAStuckKeyDoNotEnlargeTheLedger(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		job, release := stuckJob()
		defer release()
		s.StartJob(job).AwaitReady()

		s.Send("visits", 0, 0, "a", "s?", "a")
		for range 50 {
			time.Sleep(200 * time.Millisecond) // so that each round is a pack of its own
			s.Send("visits", 0, 0, slices.Repeat([]string{"a"}, 20)...)
		}
		s.Send("visits", 0, 0, "a?")
		s.Expect("a1003")
		require.Less(t, len(streamtest.LastLedgerIn(s.Read(streamtest.SumState, 0)).Value), len(streamtest.SumLink)+20)

		release()
		s.Expect("a1003", "s1")
	})
}

func TestAStuckKeyInEachPackPausesItsPartitionWhileTheLedgerFitsARecord(t *testing.T) {
	if testing.Short() {
		t.Skip("reads two million events")
	}
	const packs, events = 54, 40_000
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		job, release := stuckJob()
		defer release()
		s.Send("visits", 0, 0, "a?")
		m := s.StartJob(job)
		s.Expect("a1")
		m.Stop()

		// An earlier owner has settled all but one event of each pack. That saves folding them.
		settled := bytes.Repeat([]byte{0xff}, events/8)
		settled[0] = 0xfe
		full := repeatedPack(s, "s", events)
		var part ledger.Link
		for range packs {
			r := *full
			s.ProduceAll(&r)
			part.End = r.Offset + 1
			part.Unsettled = append(part.Unsettled, ledger.Span{From: r.Offset, To: part.End, Settled: settled})
		}
		s.RewriteLedger(func(r *kgo.Record) { r.Value = ledger.Stored{streamtest.SumLink: part}.Encode() })

		s.StartJob(job).AwaitReady()
		time.Sleep(10 * time.Second) // until the ledger is full
		s.Send("visits", 0, 0, "a?", "s?")
		time.Sleep(10 * time.Second) // a step that still polled would answer by then
		s.Expect("a1")

		release()
		s.Expect("a1", "a2", fmt.Sprint("s", packs+1))
	})
}
