package persistencetest

import (
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const beforeReturn = "crash before the return"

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

func TestAHeldCallIsExemptFromTheServicesHandlerTimeout(t *testing.T) {
	bubble(t, func(t *testing.T) {
		s := atomically(func(m *persistence.Module, e *kgo.Record) error {
			time.Sleep(800 * time.Millisecond)
			return applyCount(m, e)
		})
		s.Run = withOptions(s.Run, persistence.HandlerTimeout(time.Second, persistence.EndRun))
		s.Events = parseEvents("a=1 d=1 d=1 d=1 d=1 d=1")
		r := newScenarioRun(t, s, "")
		r.produceRemaining()

		// Only the call for "a" is held, while the other partition is busy for longer than the timeout.
		calls := &callInterceptor{heldOnce: new(sync.Map)}
		for offset := range int64(5) {
			calls.heldOnce.Store(recordID{topicPartition{r.inputs()[0], r.partitionOf([]byte("d"))}, offset}, nil)
		}
		r.runAndCrash(calls)

		require.Equal(t, map[string]string{"d": "5"}, r.State())
	})
}
