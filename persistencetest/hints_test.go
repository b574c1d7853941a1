package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

const duplicateDelivery = "duplicate delivery"

type recordFunc = func(*persistence.Module, *kgo.Record) error

// loopServices runs a function under ProcessAtomically and in a handler.
func loopServices(process recordFunc, input string) map[string]Service {
	all := map[string]Service{
		"ProcessAtomically": atomically(process),
		"Run":               handlerService(process),
	}
	for name, s := range all {
		s.Events = parseEvents(input)
		s.Outputs = []string{"out", "dead"}
		all[name] = s
	}
	return all
}

func TestALoopWithDeadLettersPasses(t *testing.T) {
	tier.Long(t)
	process := func(m *persistence.Module, e *kgo.Record) error {
		if numberIn(e.Value) == 0 || len(e.Key) == 0 {
			return m.DeadLetter(e, "dead", errors.New("a bad record"))
		}
		return applyCount(m, e)
	}

	// The bad records have a key without a state, no key, and a key whose state is written before and after them.
	for name, s := range loopServices(process, "d=bad d=bad =1 a=1 a=bad a=2 a=3 a=bad a=4") {
		t.Run(name, func(t *testing.T) { Check(t, s) })
	}
}

func TestOnlyAnOffsetResetMayRepeatADeadLetter(t *testing.T) {
	tier.Long(t)
	s := loopServices(func(m *persistence.Module, e *kgo.Record) error {
		letter := &kgo.Record{Topic: "dead", Key: e.Key, Headers: format.AppendOriginalHeaders(nil, e)}
		return errors.Join(sealed.Open(m).Client().ProduceSync(e.Context, letter).FirstErr(), applyCount(m, e))
	}, "a=1 a=2 a=3 a=4 a=5 a=6")["ProcessAtomically"]

	require.Contains(t, fmt.Sprint(scenarioFailures(t, beforeReturn, s)), "which is a duplicate")
}

// billOrShow sends the balance of the current invoice for "show", moves the pointer for "close", and otherwise adds a charge.
func billOrShow(asksAll, writesBack bool) recordFunc {
	return func(m *persistence.Module, e *kgo.Record) error {
		pointer, invoice, err := currentInvoice(m, e)
		if err != nil {
			return err
		}

		var b persistence.Batch
		changed := invoice
		switch string(e.Value) {
		case "show":
			b.Outputs = []*kgo.Record{{Topic: "out", Key: e.Key, Value: invoice.Value}}
			if writesBack {
				b.Snapshots = []persistence.Snapshot{invoice.Update(e, invoice.Value)}
			}
		case "close":
			changed = pointer
			b.Snapshots = []persistence.Snapshot{added(pointer, e, 1)}
		default:
			b.Snapshots = []persistence.Snapshot{added(invoice, e, numberIn(e.Value))}
		}

		if changed.Contains(e) || asksAll && pointer.Contains(e) {
			return nil
		}
		return m.Apply(e.Context, b)
	}
}

func TestTheRemediesForAPointerWorkAfterAnOffsetReset(t *testing.T) {
	tier.Long(t)
	const input = "d=1 d=2 a=30 a=close a=1 a=2"
	careless := loopServices(billOrShow(false, false), input)
	asking := loopServices(billOrShow(true, false), input)

	require.Empty(t, scenarioFailures(t, duplicateDelivery, careless["ProcessAtomically"]))

	messages := fmt.Sprint(scenarioFailures(t, duplicateDelivery, careless["Run"]))
	require.Contains(t, messages, "use ProcessSequentially, or ask Snapshot.Contains of every state")
	require.Empty(t, scenarioFailures(t, duplicateDelivery, asking["Run"]))
}

func TestTheRemedyForAnOutputWithoutAStateWorksAfterAnOffsetReset(t *testing.T) {
	tier.Long(t)
	const input = "a=1 a=2 a=show d=show a=3 a=4"

	messages := fmt.Sprint(scenarioFailures(t, duplicateDelivery, loopServices(billOrShow(true, false), input)["Run"]))
	require.Contains(t, messages, "back with state.Update")
	require.NotContains(t, messages, "Key.Unchanged")
	require.Empty(t, scenarioFailures(t, duplicateDelivery, loopServices(billOrShow(true, true), input)["Run"]))
}

func TestATimeoutAfterErrKeyOrderNamesThatError(t *testing.T) {
	messages := failures(t, func(t testing.TB) {
		s := flowPerKey(func(m *persistence.Module, p *persistence.Partition, records []*kgo.Record) error {
			first, second := records[0], records[1]
			return errors.Join(applyCount(m, second), applyCount(m, first), p.Done(first))
		})
		s.Events = parseEvents("a=1 a=2")
		r := newScenarioRun(t, s, "")
		r.produceRemaining()
		r.start()
		r.Eventually("a fault", func() bool { return false })
	})

	require.Len(t, messages, 1)
	require.Contains(t, messages[0], "a member exited")
}

const (
	hangingTransaction = "hanging transaction"
	idleTimeoutVerdict = "hanging transaction: an event came too late to be used, because an IdleTimeout expired"
)

// orderedCounter counts six events in event-time order.
func orderedCounter(idleTimeout time.Duration) Service {
	s := counter(func(f *flow.Spec[int]) {
		f.Clock = flow.WatermarkClock
		f.InOrder = true
		f.IdleTimeout = idleTimeout
	})
	s.Events = events(6)
	s.Rest = 2 * idleTimeout
	return s
}

func TestAnIdleTimeoutThatExpiresDuringAScenarioIsNamedFirst(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	t.Run("flow", func(t *testing.T) {
		messages := scenarioFailures(t, hangingTransaction, orderedCounter(5*time.Second))
		require.Greater(t, len(messages), 1)
		require.Contains(t, messages[0], idleTimeoutVerdict)
		require.Contains(t, messages[1], `key "k0" has state "1", want "2"`)
		require.NotContains(t, fmt.Sprint(messages), "folded twice")

		_, advice, _ := strings.Cut(messages[0], "set the IdleTimeout above ")
		value, _, _ := strings.Cut(advice, ",")
		advised, err := time.ParseDuration(value)
		require.NoError(t, err)
		require.Empty(t, scenarioFailures(t, hangingTransaction, orderedCounter(advised)))
	})

	t.Run("job", func(t *testing.T) {
		job := stream.NewJob("pages", stream.Config{})
		visits := stream.From(job, "visits", stream.Source[string]{Wait: time.Second, IdleTimeout: 5 * time.Second})
		stream.Count("counts", stream.By(visits, func(page string) string { return page }), window.Tumbling(time.Second, 0)).To("out", nil, nil)
		s := Service{Run: job.Run, Events: tableRecords(strings.Repeat("visits:ann=a ", 6)), Outputs: []string{"out"}, Partitions: 1, Rest: 20 * time.Second}

		messages := jobFailures(t, hangingTransaction, "counts", s)
		require.NotEmpty(t, messages)
		require.Contains(t, messages[0], idleTimeoutVerdict)
	})
}

// The scenario settles after each event, which ends the default wait before the last event arrives.
func TestADefaultWaitThatEndsDuringAScenarioIsNamedFirst(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	job := stream.NewJob("pages", stream.Config{})
	visits := stream.From(job, "visits", stream.Source[string]{})
	stream.Count("counts", stream.By(visits, func(page string) string { return page }), window.Tumbling(time.Second, 0)).To("out", nil, nil)
	s := Service{Run: job.Run, Events: tableRecords(strings.Repeat("visits:ann=a ", 6)), Outputs: []string{"out"}, Partitions: 1}
	for i, second := range []time.Duration{0, 10, 20, 30, 42, 40} {
		s.Events[i].Timestamp = visitsStart.Add(second * time.Second)
	}

	messages := jobFailures(t, "lost replies", "counts", s)
	require.NotEmpty(t, messages)
	require.Contains(t, messages[0], "lost replies: an event came too late to be used")
	require.Contains(t, messages[0], "the default wait had ended")
}

func TestAnEventThatIsAlwaysLateIsNotBlamedForAMistake(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	run := func(ctx context.Context, opts ...persistence.Option) error {
		var count int // is lost with its member
		return counting(func(f *flow.Spec[int]) {
			f.Clock = flow.WatermarkClock
			f.InOrder = true
			f.Workers = 1
			f.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				count++
				k.State = count
				return nil
			}
		})(ctx, opts...)
	}
	s := Service{Run: run, Events: parseEvents("a=1 a=2 a=3 a=4 a=5 a=6 a=7 a=8 a=late"), Outputs: []string{"dead"}, Partitions: 1}
	s.Events[8].Timestamp = time.Date(1999, time.January, 1, 0, 0, 0, 0, time.UTC)

	messages := fmt.Sprint(scenarioFailures(t, hangingTransaction, s))
	require.Contains(t, messages, "saw uncommitted state")
	require.NotContains(t, messages, "too late")
}
