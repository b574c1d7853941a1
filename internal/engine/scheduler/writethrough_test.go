package scheduler

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// rowStep is a step of rows that counts the events of each key, and sends each event's offset to two links.
type rowStep struct {
	fixture
	offered int
}

func newRowStep(t *testing.T, configure ...func(*call.Spec)) *rowStep {
	links := []string{"left", "right"}
	spec := call.Spec{
		Time: timing.Rows(false), Links: links,
		UntimedInputs: []string{"in"}, UntimedLinks: links,
		StaysEncoded: true,
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			state := k.State.(*counts)
			*state = counts{"n": (*state)["n"] + 1}
			for _, link := range links {
				k.Send(link, "same", fmt.Append(nil, e.Offset))
			}
			return nil
		},
	}
	for _, change := range configure {
		change(&spec)
	}

	c := newFixture(t, spec)
	c.spec.AsError = func(f *failure.Failure) error { return fmt.Errorf("event %d of %s: %w", f.Offset, f.Key, f.Err) }
	return &rowStep{fixture: c}
}

// fold offers and folds an event for each key, at the next offsets.
func (c *rowStep) fold(keys ...string) {
	c.offerRows(keys...)
	c.work()
}

func (c *rowStep) offerRows(keys ...string) {
	rows := tasks(append(make([]string, c.offered), keys...)...)[c.offered:]
	for i := range rows {
		rows[i].AnyOrder = true
		rows[i].InputTime = call.NoTime
		rows[i].OrderTime = call.NoTime
	}
	c.offered += len(keys)
	c.offer(rows, call.NoTime, int64(c.offered-1))
}

func batchOf(tx *Transaction) persistence.Batch { return tx.Batch([]int64{tx.Through.Offset}) }

// sentTo returns the values of a batch's events for a link.
func sentTo(link string, b persistence.Batch) (values []string) {
	records, _ := pack.ExpandUnrouted(b.Outputs)
	for _, r := range records {
		if r.Topic == link {
			values = append(values, string(r.Value))
		}
	}
	return values
}

func TestWriteThroughStoresTheSameSnapshotsAsChanges(t *testing.T) {
	snapshots := func(isOn bool) (all []persistence.Snapshot, writtenThrough int) {
		c := newRowStep(t)
		c.SwitchWriteThrough(isOn)
		for range 2 { // the keys are new, and then frozen
			c.fold("a", "b")
			tx := c.collectDue()
			all = append(all, batchOf(tx).Snapshots...)
			writtenThrough += tx.WrittenThrough()
			c.commit(tx)
		}
		return all, writtenThrough
	}

	want, _ := snapshots(false)
	got, writtenThrough := snapshots(true)
	require.Equal(t, 4, writtenThrough)
	require.Equal(t, want, got)
}

func TestOnlyPlainRowsWithoutRollbackAreWrittenThroughOrFrozen(t *testing.T) {
	for name, configure := range map[string]func(*call.Spec){
		"a user's state": func(s *call.Spec) { s.StaysEncoded = false },
		"dead letters":   func(s *call.Spec) { s.Poison = failure.DeadLetters("dead") },
		"event time":     func(s *call.Spec) { s.Time = timing.Flow(timing.WatermarkClock, false, 0, 0) },
	} {
		c := newRowStep(t, configure)
		c.fold("a")
		tx := c.collectDue()
		require.Zero(t, tx.WrittenThrough(), name)
		c.commit(tx)
		require.NotNil(t, c.Store.GetUnlessFrozen([]byte("a")), name)
	}
}

func TestAKeyWithSeveralCallsPerTransactionIsNotWrittenTwiceAgain(t *testing.T) {
	c := newRowStep(t)
	for i, round := range []struct {
		keys                      string
		writtenThrough, snapshots int
	}{
		{"a a", 1, 2}, {"a a", 0, 1}, {"a", 0, 1}, {"a", 1, 1},
	} {
		c.fold(strings.Fields(round.keys)...)
		tx := c.collectDue()
		require.Equal(t, round.writtenThrough, tx.WrittenThrough(), i)
		require.Len(t, batchOf(tx).Snapshots, round.snapshots, i)
		c.commit(tx)
		require.Nil(t, c.Store.GetUnlessFrozen([]byte("a")), "the idle key is frozen")
	}
}

func TestAKeysOutputsKeepTheirOrderAcrossPacksRecordsAndChanges(t *testing.T) {
	c := newRowStep(t, func(spec *call.Spec) {
		spec.Fold = func(_ context.Context, k *call.Key, e *kgo.Record) error {
			k.Send("left", "same", fmt.Append(nil, e.Offset, "a"))
			k.Emit(&kgo.Record{Topic: "left", Key: []byte("same"), Value: fmt.Append(nil, e.Offset, "b")})
			k.Send("left", "same", fmt.Append(nil, e.Offset, "c"))
			return nil
		}
	})
	c.fold("k", "k")

	tx := c.collectDue()
	require.Equal(t, 1, tx.WrittenThrough())
	require.Equal(t, 6, tx.Emitted())
	require.Equal(t, []string{"0a", "0b", "0c", "1a", "1b", "1c"}, sentTo("left", batchOf(tx)))
}

func TestTheOutputsOfChangesKeepTheirPlacesInTheTail(t *testing.T) {
	c := newRowStep(t)
	for range 2 { // the second tail does not start at mark 0
		first := c.offered
		c.fold(strings.Fields(strings.ReplaceAll("a# a# b# c# b# d#", "#", fmt.Sprint(first)))...)

		var want []string
		for offset := first; offset < c.offered; offset++ {
			want = append(want, fmt.Sprint(offset))
		}
		tx := c.collectDue()
		require.Equal(t, 4, tx.WrittenThrough())
		require.Equal(t, want, sentTo("left", batchOf(tx)))
		c.commit(tx)
	}
}

func TestTheTailCountsTowardTheLimitsUntilItCommits(t *testing.T) {
	c := newRowStep(t)
	c.maxKeys = 2
	c.fold("a", "b", "c")
	require.True(t, c.Status().NeedsCommit())
	require.True(t, c.Status().HasOutputs())

	tx := c.collectDue()
	require.Equal(t, 2, tx.Keys())
	require.Positive(t, tx.Memory)
	require.Equal(t, tx.Memory, c.buffer.bufferedBytes)
	c.commit(tx)
	require.Zero(t, c.buffer.bufferedBytes)
}

func TestOnlyTheQueriesOfItsOwnKeysWaitForTheTail(t *testing.T) {
	c := newRowStep(t)
	c.fold("a", "b")
	c.commit(c.collectDue())
	c.fold("b")

	answers := make(map[string]string)
	for _, key := range []string{"a", "b"} {
		c.Queries.Submit(&Query{Key: key, Reply: func(r QueryResult) { answers[key] = string(r.Encoded.Data) }})
	}
	require.Equal(t, map[string]string{"a": `{"n":1}`}, answers)
	c.commit(c.collectDue())
	require.Equal(t, `{"n":2}`, answers["b"])
}

func TestAQueryIsAnsweredAlthoughEachTransactionHasItsKey(t *testing.T) {
	c := newRowStep(t)
	c.fold("k")
	var answer string
	c.Queries.Submit(&Query{Key: "k", Reply: func(r QueryResult) { answer = string(r.Encoded.Data) }})

	for range 2 {
		tx := c.collectDue()
		c.fold("k")
		c.commit(tx)
	}
	require.Equal(t, `{"n":2}`, answer)
}

func TestNoCallIsWrittenThroughAheadOfItsKeysDeferredWrite(t *testing.T) {
	c := newRowStep(t, func(spec *call.Spec) {
		spec.Fold = func(_ context.Context, k *call.Key, e *kgo.Record) error {
			switch e.Offset {
			case 0:
				k.Delete()
			case 1:
				k.Skip()
			}
			return nil
		}
	})
	c.fold("k")

	// The collection finds the key busy, so the deletion becomes a deferred write.
	c.offerRows("k")
	skip := c.begin()
	c.commit(c.collectDue())
	c.finish(skip)
	c.fold("k")

	var last persistence.Snapshot
	for c.Status().HasChanges() {
		tx := c.collectDue()
		snapshots := batchOf(tx).Snapshots
		last = snapshots[len(snapshots)-1]
		c.commit(tx)
	}
	require.NotNil(t, last.Value, "the deletion has overtaken the later state")
}

func TestARejectedRecordIsReportedWithItsEventBesideATail(t *testing.T) {
	keys := []string{"a", "b", "a", "c"} // only event 2 makes a change
	collect := func() (*rowStep, *Transaction) {
		c := newRowStep(t)
		c.fold(keys...)
		return c, c.collectDue()
	}
	reject := func(c *rowStep, tx *Transaction, r persistence.RefusedRecord) error {
		return c.Rejected(tx, &persistence.RefusedError{Records: []persistence.RefusedRecord{r}})
	}

	for offset, key := range keys {
		c, tx := collect()
		batchOf(tx)
		snapshot := []int{0, 1, 3, 2}[offset]
		err := reject(c, tx, persistence.RefusedRecord{Snapshot: snapshot, Output: -1, Err: kerr.MessageTooLarge})
		require.ErrorContains(t, err, fmt.Sprintf("event %d of %s: state cannot be written", offset, key))

		// The brokers reject the event for the second link. The commit reports that as the output which has the event.
		c, tx = collect()
		rejectOutput := func() error {
			records, outputIndexes := pack.ExpandUnrouted(batchOf(tx).Outputs)
			i := slices.IndexFunc(records, func(r *kgo.Record) bool { return r.Topic == "right" && string(r.Value) == fmt.Sprint(offset) })
			return reject(c, tx, invalidOutput(outputIndexes[i]))
		}
		if isInTail := offset != 2; isInTail {
			require.NoError(t, rejectOutput(), "a pack has several calls, so the transaction is sent again without it")
			require.Equal(t, []string{"0", "1", "2", "3"}, sentTo("right", batchOf(tx)))
		}
		require.ErrorContains(t, rejectOutput(), fmt.Sprintf("event %d of %s: output", offset, key))
	}
}

// scripted does at each offset what the script says.
func scripted(t *testing.T, script ...string) *rowStep {
	c := newRowStep(t, func(spec *call.Spec) {
		spec.Fold = func(_ context.Context, k *call.Key, e *kgo.Record) error {
			*k.State.(*counts) = counts{"n": int(e.Offset)}
			action := script[e.Offset]
			if action == "delete" {
				k.Delete()
			}
			if action != "quiet" {
				k.Send("left", "same", fmt.Append(nil, action, " ", string(e.Key)))
			}
			return nil
		}
	})
	c.SwitchWriteThrough(true)
	return c
}

// drain commits until nothing is due, and returns the outputs.
func drain(c *rowStep) (sent []string) {
	for c.Status().HasChanges() {
		tx := c.collectDue()
		sent = append(sent, sentTo("left", batchOf(tx))...)
		c.commit(tx)
		c.work()
	}
	return sent
}

func TestNoCallIsWrittenThroughWhileADeferredWritePostponesTheChanges(t *testing.T) {
	c := scripted(t, "quiet", "quiet", "quiet", "quiet", "put", "delete", "put")
	c.fold("old")
	drain(c)

	c.fold("x", "x")
	c.offerRows("x")
	running := c.begin()
	c.commit(c.collectDue()) // finds x busy, so its change becomes a deferred write
	c.finish(running)

	c.fold("x", "old", "new")
	require.Equal(t, []string{"put x", "delete old", "put new"}, drain(c))
}
