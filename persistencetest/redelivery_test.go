package persistencetest

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const (
	behindSlowRecord = "crash behind a slow record"
	beforeReturn     = "crash before the return"
)

// parseEvents returns an event for each KEY=VALUE. The keys "a" and "d" are in different partitions.
func parseEvents(text string) (all []*kgo.Record) {
	for field := range strings.FieldsSeq(text) {
		key, value, _ := strings.Cut(field, "=")
		all = append(all, &kgo.Record{Key: []byte(key), Value: []byte(value)})
	}
	return all
}

// currentInvoice returns the pointer of the event's customer, and the invoice that it points to.
func currentInvoice(m *persistence.Module, e *kgo.Record) (pointer, invoice persistence.Snapshot, err error) {
	pointer, _, err = m.Recover(e.Context, fmt.Appendf(nil, "%s/current", e.Key))
	if err != nil {
		return pointer, invoice, err
	}
	invoice, _, err = m.Recover(e.Context, fmt.Appendf(nil, "%s/invoice%d", e.Key, numberIn(pointer.Value)))
	return pointer, invoice, err
}

func numberIn(value []byte) int {
	n, _ := strconv.Atoi(string(value))
	return n
}

func added(state persistence.Snapshot, e *kgo.Record, n int) persistence.Snapshot {
	return state.Update(e, fmt.Append(nil, numberIn(state.Value)+n))
}

// bill is correct. It adds a charge to the current invoice, or moves the pointer for the value "close".
func bill(m *persistence.Module, e *kgo.Record) error {
	pointer, state, err := currentInvoice(m, e)
	amount := numberIn(e.Value)
	if string(e.Value) == "close" {
		state = pointer
		amount = 1
	}

	if err != nil || state.Contains(e) {
		return err
	}
	return m.Write(e.Context, added(state, e, amount))
}

// numberInvoices writes a new invoice for each amount above zero, and moves the pointer.
func numberInvoices(m *persistence.Module, e *kgo.Record) error {
	pointer, invoice, err := currentInvoice(m, e)
	if err != nil || numberIn(e.Value) == 0 {
		return err
	}
	return m.Write(e.Context, added(pointer, e, 1), invoice.Update(e, e.Value))
}

func requireRedeliveriesPass(t *testing.T, s Service) {
	t.Helper()
	want, ok := expectedOutcome(t, s)
	require.True(t, ok)
	require.True(t, want.hasCalls())

	for _, scenario := range Scenarios() {
		if scenario.needsCalls {
			t.Run(scenario.Name, func(t *testing.T) { scenario.checkSteps(t, s, want) })
		}
	}
}

// A finished charge must not be redelivered after a later record has moved the pointer.
func TestBillingPassesUnderProcessAtomically(t *testing.T) {
	for name, input := range map[string]string{
		"one key":                 "a=30 a=close a=1 a=2 a=3 a=4",
		"a key in each partition": "a=1 d=2 a=3 d=4 a=5 d=close",
	} {
		t.Run(name, func(t *testing.T) {
			s := atomically(bill)
			s.Events = parseEvents(input)
			requireRedeliveriesPass(t, s)
		})
	}
}

func TestEventsCommitWhileABlockerHoldsTheOffsetBack(t *testing.T) {
	bubble(t, func(t *testing.T) {
		s := atomically(applyCount)
		s.Events = parseEvents("a=1 d=1 a=1")
		r := newScenarioRun(t, s, "")

		r.produceBlockers()
		r.produceDistinctKeys()
		r.runAndCrash(&callInterceptor{holdsBlockers: true})

		require.Equal(t, map[string]string{"a": "1", "d": "1"}, r.State())
		require.Equal(t, []int64{0, 0}, []int64{r.Committed(0), r.Committed(1)})
	})
}

func TestCorrectFunctionsPassRedeliveries(t *testing.T) {
	sumOffsets := func(m *persistence.Module, e *kgo.Record) error {
		total, _, err := m.Recover(e.Context, fmt.Append(nil, "sum", e.Partition))
		if err != nil || total.Contains(e) {
			return err
		}
		return m.Write(e.Context, added(total, e, int(e.Offset)))
	}

	oneCallAtATime := atomically(sumOffsets)
	oneCallAtATime.Run = withOptions(oneCallAtATime.Run, persistence.MaxConcurrentCalls(1))

	for name, s := range map[string]Service{
		"moves a pointer":                        atomically(numberInvoices),
		"shares a state that depends on offsets": oneCallAtATime,
	} {
		t.Run(name, func(t *testing.T) {
			s.Events = events(6)
			requireRedeliveriesPass(t, s)
		})
	}
}

func TestAHeldCallIsExemptFromTheServicesHandlerTimeout(t *testing.T) {
	bubble(t, func(t *testing.T) {
		s := atomically(func(m *persistence.Module, e *kgo.Record) error {
			time.Sleep(800 * time.Millisecond)
			return applyCount(m, e)
		})
		s.Run = withOptions(s.Run, persistence.HandlerTimeout(time.Second, persistence.EndRun))
		s.Events = parseEvents("a=1 a=1 a=1 a=1 a=1 a=1")
		r := newScenarioRun(t, s, "")

		r.produceBlockers()
		r.produce(len(s.Events))
		r.runAndCrash(&callInterceptor{holdsBlockers: true})

		require.Equal(t, map[string]string{"a": "6"}, r.State())
	})
}
