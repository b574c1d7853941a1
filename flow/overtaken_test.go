package flow_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// heldOffset runs a flow whose first owner never finishes the first event, so the next owner receives every event again.
// The flow has a second input, "visits".
type heldOffset struct {
	*persistencetest.Cluster
	t                 *testing.T
	crashes, hasStore bool

	flow   *flow.Flow[string]
	member *persistencetest.Member
}

// withHeldOffset runs a test with a stop and with a crash, both in memory and over a local store.
func withHeldOffset(t *testing.T, test func(t *testing.T, h *heldOffset)) {
	for name, h := range map[string]*heldOffset{
		"stop":               {},
		"crash":              {crashes: true},
		"stop with a store":  {hasStore: true},
		"crash with a store": {crashes: true, hasStore: true},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				c.CreateInput("visits")
				h.Cluster = c
				h.t = t
				test(t, h)
			})
		})
	}
}

// start returns once the first owner is blocked in the first event.
func (h *heldOffset) start(spec flow.Spec[string]) {
	var blocked atomic.Bool
	fold := spec.Fold
	spec.Codec = flow.JSON[string](1)
	spec.Workers = 4
	spec.Fold = func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
		if string(e.Key) != "held" {
			return fold(ctx, k, e)
		}

		k.Skip()
		if !blocked.Swap(true) {
			<-ctx.Done()
		}
		return ctx.Err()
	}

	var err error
	h.flow, err = flow.New(spec)
	require.NoError(h.t, err)

	h.startMember()
	h.Produce(keyed("held", "held"))
	h.Eventually("the fold is blocked", blocked.Load)
}

func (h *heldOffset) startMember() {
	var options []persistence.Option
	if h.hasStore {
		options = append(options, persistence.LocalStore(newTestStore(1<<20)))
	}
	h.member = h.Start(runOnModule(h.flow.Run, options...))
}

// outputs leaves out watermark records.
func (h *heldOffset) outputs() []string {
	return pairs(slices.DeleteFunc(h.Read("out"), func(r *kgo.Record) bool { return r.Key == nil }))
}

// send produces events, and waits until an output has committed.
func (h *heldOffset) send(output string, events ...*kgo.Record) {
	h.Produce(events...)
	h.Eventually("the output "+output, func() bool {
		time.Sleep(time.Second) // each read is costly, and event time delays the output for seconds
		return slices.Contains(h.outputs(), output)
	})
}

// replayAfter ends the first owner, and lets the next owner process all events after the downtime.
func (h *heldOffset) replayAfter(downtime time.Duration) {
	if h.crashes {
		h.member.Crash()
	} else {
		_ = h.member.Stop() // may report the blocked fold
	}
	require.LessOrEqual(h.t, h.Committed(0), int64(0))
	require.LessOrEqual(h.t, h.CommittedOf("visits", 0), int64(0))

	time.Sleep(downtime)
	h.startMember()
	h.Settle(h.member)
	require.NoError(h.t, h.member.Stop())
}

// The state points to the open invoice in a collection, and a second input moves that pointer. Spec.Key maps several record
// keys to the state. The snapshot covers all of these events, including a charge that was skipped before the state existed.
func TestAReplayMovesNoChargeToALaterInvoice(t *testing.T) {
	tier.Long(t)
	withHeldOffset(t, func(t *testing.T, h *heldOffset) {
		invoices := flow.NewMap[string]("invoices", flow.JSON[string](1))
		h.start(flow.Spec[string]{
			Collections: []flow.Collection{invoices},
			Key:         func(e *kgo.Record) []byte { return e.Key[:1] },
			Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
				switch {
				case e.Topic == "visits":
					k.State = string(e.Value)
				case !k.Exists():
					k.Skip()
					return nil
				default:
					charges, _ := invoices.Of(k).Get(k.State)
					invoices.Of(k).Put(k.State, charges+string(e.Value))
				}

				k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: e.Value})
				return nil
			},
		})

		h.send("bMay", keyed("b-card", "1"), to("visits", keyed("b", "May")))
		h.send("aMay", to("visits", keyed("a", "May")))
		h.send("a2", keyed("a-cash", "2"))
		h.send("aJune", to("visits", keyed("a", "June")))
		h.replayAfter(0)

		require.Equal(t, []string{"bMay", "aMay", "a2", "aJune"}, h.outputs())
		require.Equal(t, map[string]string{"May": `"2"`}, h.Entries("a", "invoices"))
	})
}

// A fold reads another key's state, which a later event changes. An event with a committed outcome is not folded again, even if
// its key has no state. A skipped event commits nothing, so it is folded again unless its key was written afterwards.
func TestAReplayRepeatsALookupOnlyIfNothingOfItHasCommitted(t *testing.T) {
	tier.Long(t)
	withHeldOffset(t, func(t *testing.T, h *heldOffset) {
		h.start(flow.Spec[string]{
			Poison: flow.DeadLetters("dead"),
			Fold: func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
				if string(e.Key) == "price" {
					k.State = string(e.Value)
					k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: e.Value})
					return nil
				}

				price, err := h.flow.Get(ctx, "price")
				switch {
				case err != nil:
					return err
				case !price.Exists() && string(e.Value) == "fail":
					return errors.New("no price")
				case !price.Exists() && string(e.Value) == "skip":
					k.Skip()
					return nil
				}

				k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: []byte(price.State)})
				k.Unchanged()
				return nil
			},
		})

		h.send("covered", events("skipped=skip", "failed=fail", "read=emit", "covered=skip", "covered=emit")...)
		h.send("price9", keyed("price", "9"))
		h.replayAfter(0)

		require.ElementsMatch(t, []string{"read", "covered", "price9", "skipped9"}, h.outputs())
		require.Equal(t, []string{"failedfail"}, pairs(h.Read("dead")))
	})
}

// rekeyVisits forwards "visits" to "out". The time of an event with the value "Ahead" is three minutes in the future.
func rekeyVisits() flow.Spec[string] {
	return flow.Spec[string]{
		Clock:  flow.WatermarkClock,
		Poison: flow.DeadLetters("dead"),
		Rekey:  []flow.Rekey{{From: "visits", To: "out", Key: func(e *kgo.Record) ([]byte, error) { return e.Key, nil }}},
		Timestamp: func(e *kgo.Record) (time.Time, error) {
			if string(e.Value) == "Ahead" {
				return e.Timestamp.Add(3 * time.Minute), nil
			}
			return e.Timestamp, nil
		},
	}
}

// A later event with the same new key is forwarded while the offset is held. The rejected event gets exactly one dead letter,
// whether or not the next owner accepts its time. Neither the dead letter nor its report shows the forwarding lane.
func TestARekeyKeepsTheDeadLetterOfAnOvertakenEvent(t *testing.T) {
	tier.Long(t)
	for name, test := range map[string]struct {
		downtime                     time.Duration
		skewFromRecord, keyFailsOnce bool
	}{
		"accepted by the next owner": {downtime: 3 * time.Minute},
		"still in the future":        {},
		"SkewFromRecord":             {downtime: 3 * time.Minute, skewFromRecord: true},
		"transient error of Key":     {downtime: 3 * time.Minute, keyFailsOnce: true},
	} {
		t.Run(name, func(t *testing.T) {
			withHeldOffset(t, func(t *testing.T, h *heldOffset) {
				var keyFailed, reportedKey atomic.Bool
				spec := rekeyVisits()
				spec.SkewFromRecord = test.skewFromRecord
				spec.DeadLettered = func(e *flow.FoldError) { reportedKey.Store(e.Key != nil) }
				spec.Rekey[0].Key = func(e *kgo.Record) ([]byte, error) {
					if test.keyFailsOnce && !keyFailed.Swap(true) {
						return nil, persistence.ErrTransient
					}
					return e.Key, nil
				}
				h.start(spec)

				h.send("aPunctual", to("visits", keyed("a", "Ahead")), to("visits", keyed("a", "Punctual")))
				h.replayAfter(test.downtime)

				dead := h.Read("dead")
				require.Equal(t, []string{"aPunctual"}, h.outputs())
				require.Equal(t, []string{"aAhead"}, pairs(dead))
				require.Empty(t, header(dead[0], "flow.key"))
				require.False(t, reportedKey.Load())
			})
		})
	}
}

// An event without a new key has no lane. Its dead letter waits for the offset, and every owner rejects the event.
func TestARekeyKeepsTheDeadLetterOfAFutureEventWithoutANewKey(t *testing.T) {
	tier.Long(t)
	withHeldOffset(t, func(t *testing.T, h *heldOffset) {
		h.start(rekeyVisits())

		h.send("aPunctual", to("visits", keyed("", "Ahead")), to("visits", keyed("a", "Punctual")))
		h.replayAfter(3 * time.Minute)

		require.Equal(t, []string{"aPunctual"}, h.outputs())
		require.Equal(t, []string{"Ahead"}, pairs(h.Read("dead")))
	})
}
