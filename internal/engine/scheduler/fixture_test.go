package scheduler

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

type counts = map[string]int

// fixture drives a scheduler with one input, in place of the runner and the driver. A key is busy from begin to finish.
type fixture struct {
	*Scheduler
	t *testing.T
}

func newFixture(t *testing.T, spec call.Spec) fixture {
	spec.Workers = max(spec.Workers, 1)
	spec.Codec = codecs.Erase(codecs.JSON[counts](1))
	spec.AsError = func(f *failure.Failure) error { return f.Err }
	spec.NewKey = func(a *call.Attempt) *call.Key {
		a.State = new(counts)
		return new(call.Key)
	}
	require.NoError(t, spec.Prepare())
	store := keystate.NewStore(&keystate.Inputs{All: []consumer.Input{{Topic: "in"}}}, keystate.NewCodec(spec.Codec, nil))
	env := &call.Env{
		Spec: &spec, Inputs: store.Inputs, Codec: &store.Codec, Clock: new(call.MachineClock), Waits: new(stall.Waits), End: new(call.EndOfTime),
		RollbackEnabled: spec.Poison.NeedsRollback() || spec.TimerPoison.NeedsRollback(),
	}
	require.NoError(t, env.Complete(nil))
	return fixture{New(Config{Env: env, Store: store, Recycle: func([]call.Task) {}, OnFlush: func() {}}), t}
}

func folding(t *testing.T, fold func(*call.Key, *kgo.Record) error) fixture {
	return newFixture(t, call.Spec{Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error { return fold(k, e) }})
}

// tasks returns an event for each key, from offset 0.
func tasks(keys ...string) (all []call.Task) {
	for i, k := range keys {
		e := &kgo.Record{Topic: "in", Key: []byte(k), Offset: int64(i)}
		all = append(all, call.Task{Event: e, Position: keystate.Position{Offset: e.Offset}, Source: keystate.InputOffset{Offset: e.Offset}, Key: e.Key})
	}
	return all
}

func (c fixture) offer(events []call.Task, clock, lastOffset int64) {
	c.Offer(slices.Clone(events), clock, keystate.Position{Offset: lastOffset})
}

// next begins a call and runs it. It returns nil if no call can begin.
func (c fixture) next() *ScheduledCall {
	s, _ := c.Next(time.Now().UnixMilli())
	if s != nil {
		s.Run(context.Background(), noWaiting{})
	}
	return s
}

// noWaiting is the host of calls whose events and retries do not wait.
type noWaiting struct{ call.Host }

func (noWaiting) Pause(time.Duration) bool { return true }

// begin is next for a call that must exist.
func (c fixture) begin() *ScheduledCall {
	s := c.next()
	require.NotNil(c.t, s, "no call can begin")
	return s
}

func (c fixture) finish(s *ScheduledCall) { require.NoError(c.t, c.Finish(s)) }

// work runs calls until none can begin.
func (c fixture) work() {
	for s := c.next(); s != nil; s = c.next() {
		c.finish(s)
	}
}

// collect returns the next transaction, whatever Spec.Persist says.
func (c fixture) collect() *Transaction {
	c.Flush()
	return c.collectDue()
}

func (c fixture) collectDue() *Transaction {
	tx, err := c.Collect(time.Now())
	require.NoError(c.t, err)
	for _, encoding := range tx.Encodings() {
		encoding.Run()
	}
	require.NoError(c.t, c.Encoded(tx))
	return tx
}

func (c fixture) commit(tx *Transaction) { c.Committed(tx, []int64{tx.Through.Offset}) }

// reject rejects records of a transaction, and commits the rest.
func (c fixture) reject(tx *Transaction, records ...persistence.RefusedRecord) {
	tx.Batch([]int64{tx.Through.Offset})
	require.NoError(c.t, c.Rejected(tx, &persistence.RefusedError{Records: records}))
	c.commit(tx)
}

func invalidOutput(index int) persistence.RefusedRecord {
	return persistence.RefusedRecord{Snapshot: -1, Output: index, Err: kerr.InvalidTimestamp}
}

func largeOutput(index int) persistence.RefusedRecord {
	return persistence.RefusedRecord{Snapshot: -1, Output: index, Size: 5100, Limit: 5000, Err: kerr.MessageTooLarge}
}

// largeSnapshot rejects the first snapshot. The limit is 0 if it is unknown.
func largeSnapshot(size, limit int) persistence.RefusedRecord {
	return persistence.RefusedRecord{Output: -1, Size: size, Limit: limit, Err: kerr.MessageTooLarge}
}
