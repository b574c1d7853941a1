package pollloop

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// This file applies the progress lists that an ownership inherits; see package progress.

// HasDispatcher reports whether the ownership's calls have begun. The handle accepts writes a little earlier.
func (t *Tracker) HasDispatcher() bool { return t.dispatcher.Load() != nil }

// InheritProgress gives the tracker each input's progress list. The takeover calls it for a Processor, and must not modify
// the lists afterwards.
func (t *Tracker) InheritProgress(lists []format.Progress) { t.inheritedProgress = lists }

// inheritedStatus returns a record's status in the inherited progress list: whether an earlier owner has begun
// or finished it.
func (t *Tracker) inheritedStatus(record *consumer.Polled) format.RecordStatus {
	input, offset := record.Position()
	return t.inheritedProgress[input].StatusOf(offset)
}

// hasUnlistedRecords reports whether any unlisted record is still unfinished. A record is unlisted if an
// earlier owner may have processed it without recording that in a progress list.
func (t *Tracker) hasUnlistedRecords() bool {
	for input, in := range t.ownership.Inputs.All {
		end := t.inheritedProgress[input].UnlistedEnd
		if end > 0 && in.Offsets.Committable().Offset < end {
			return true
		}
	}
	return false
}

// begunPollTimeout is how often pollBegun checks whether compaction has removed a record that it is waiting for.
const begunPollTimeout = 100 * time.Millisecond

// pollBegun polls until it has every record that an earlier owner began but did not finish, and returns all
// records polled on the way.
//
// A begun record must find its key's states as it left them. This owner may merge the inputs in a different
// order than the previous owner did, so no call may start until the keys of the begun records are known. A
// single input has only one order, and pollBegun then returns immediately.
func (b *runnerBase) pollBegun(ctx context.Context) (all []*kgo.Record, err error) {
	t := b.Tracker
	if len(t.inheritedProgress) == 1 {
		return nil, nil
	}

	ends := make([]int64, len(t.inheritedProgress))
	for input := range ends {
		ends[input] = t.inheritedProgress[input].EndOf(format.RecordBegun)
	}

	defer t.Outstanding.ReadAhead(nil)
	for !t.Outstanding.HasPolledBelow(ends) {
		// No call is running yet, so nothing would ever make room. Poll beyond the limit instead.
		if t.Outstanding.Full() {
			t.Outstanding.ReadAhead(ends)
		}

		// The timeout lets the loop notice if compaction has removed a record that it is waiting for.
		pollCtx, cancel := context.WithTimeoutCause(ctx, begunPollTimeout, errNoRecordsYet)
		records, err := b.Poll(pollCtx, recordsPerPoll)
		cancel()
		if err != nil && !errors.Is(err, errNoRecordsYet) {
			return nil, err
		}
		all = append(all, records...)
	}
	return all, nil
}

var errNoRecordsYet = errors.New("no records yet")

// begunByKey returns the first begun record of each key among records.
func (t *Tracker) begunByKey(records []*kgo.Record) map[string]*kgo.Record {
	begun := make(map[string]*kgo.Record)
	for _, r := range records {
		isBegun := t.inheritedStatus(consumer.PolledFrom(r.Context)) == format.RecordBegun
		if isBegun && len(r.Key) > 0 && begun[string(r.Key)] == nil {
			begun[string(r.Key)] = r
		}
	}
	return begun
}
