package dispatch

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/format"
)

// Commits maps what a transaction covers to the offsets that it commits, and reports the progress that those do not show. Its methods
// may run concurrently with those of its Dispatcher.
type Commits struct {
	config     *Config
	sequencer  *sequencer
	linkBuffer *linkBuffer // may be nil; only its ledger and backlog are used
	expiry     *expiry     // may be nil
}

// Offsets is how far the inputs are processed once a transaction has committed.
type Offsets struct {
	LastRecords []*kgo.Record // the last record that each offset passes, with the input's time as its timestamp; may lack inputs that have not advanced
	LastOffsets []int64       // the last offset of every input

	// Watermark is one that no uncommitted event is behind, or 0. It is ahead of LastRecords while the offsets wait for the queue.
	Watermark int64
}

// OffsetsAt returns the offsets for a transaction that covers the events up to through, or with a ledger, those in covered. It also
// sets their stream times, which are valid whether or not they commit. A further call before MarkCommitted replaces this one.
func (c *Commits) OffsetsAt(through keystate.Position, covered ledger.Coverage) (o Offsets) {
	if c.linkBuffer == nil {
		o.LastRecords, o.LastOffsets = c.sequencer.upTo(c.config.Partition.ID(), through)
	} else {
		o = c.offsetsOf(c.linkBuffer.ledger.Settle(covered))
		o.Watermark = through.StreamTime
	}

	if c.config.Spec.Time.HasWatermark() {
		for _, e := range o.LastRecords {
			_ = c.config.Partition.SetStreamTime(e, e.Timestamp) // fails only for a record of another partition
		}
	}
	return o
}

// offsetsOf converts the ledger's commit point of each input to the offsets to commit.
func (c *Commits) offsetsOf(points []ledger.CommitPoint) (o Offsets) {
	for i, point := range points {
		o.LastOffsets = append(o.LastOffsets, point.Offset)
		if in := &c.config.Inputs.All[i]; point.Offset >= in.Resume { // otherwise nothing of it is settled since the takeover
			o.LastRecords = append(o.LastRecords, &kgo.Record{
				Topic: in.Topic, Partition: c.config.Partition.ID(), Offset: point.Offset, LeaderEpoch: point.Epoch, Timestamp: time.UnixMilli(point.Time),
			})
		}
	}
	return o
}

// Ledger returns the record of the ledger for the last result of OffsetsAt, if it has changed.
func (c *Commits) Ledger() (_ persistence.Snapshot, changed bool) {
	if c.linkBuffer == nil {
		return persistence.Snapshot{}, false
	}
	value := c.linkBuffer.ledger.Encode()
	if value == nil {
		return persistence.Snapshot{}, false
	}

	// By these source offsets a takeover notices a link that has lost its end, whose next events would count as settled.
	s := persistence.Snapshot{Key: []byte(format.LedgerKey), Value: value, SourceOffset: c.linkBuffer.ledger.LastListed(0), Headers: format.LedgerHeaders()}
	var secondary []byte
	for i := 1; i < len(c.config.Inputs.All); i++ {
		secondary = format.AppendSource(secondary, c.config.Inputs.All[i].Topic, c.linkBuffer.ledger.LastListed(i))
	}
	if secondary != nil {
		s.Headers = append(s.Headers, kgo.RecordHeader{Key: format.FlowSources, Value: secondary})
	}
	return s, true
}

// These limit the uncommitted events in the scheduler. A stuck key can keep one event of each pack unsettled, and the ledger has a bit for all
// events of those packs. Together with the events in the queue, it must fit into one record.
const (
	maxLedgerEvents = 100_000
	maxLedgerBytes  = 256 << 10
)

// LedgerNeedsFlush reports whether changes should commit now, whatever Spec.Persist says.
func (c *Commits) LedgerNeedsFlush() bool {
	if c.linkBuffer == nil {
		return false
	}
	events, bytes := c.linkBuffer.ledger.Offered()
	return events >= maxLedgerEvents || bytes >= maxLedgerBytes/2
}

// LedgerIsFull reports whether no further events may be offered until some have committed.
func (c *Commits) LedgerIsFull() bool {
	if c.linkBuffer == nil {
		return false
	}
	_, bytes := c.linkBuffer.ledger.Offered()
	return bytes >= maxLedgerBytes
}

// MarkCommitted forgets the events of the last call of OffsetsAt, which had the given position.
func (c *Commits) MarkCommitted(through keystate.Position) {
	if c.expiry != nil { // it may drop state only after the events that it has judged have committed
		c.expiry.committed.Store(through.Offset)
	}
	if c.linkBuffer == nil {
		c.sequencer.markCommitted(through)
	} else {
		c.linkBuffer.ledger.Committed()
		c.linkBuffer.backlog.noteCommit(through.Offset)
	}
}
