package consumer

import (
	"math"
	"time"
)

// One poll loop serves all partitions, so a partition's records may wait for those of others. That is normal
// while the loop finishes records that it received earlier. If it finishes only later ones, it has passed them.

// turn is the position of one offer in the order in which the poll loop has received them.
type turn struct {
	number int64
	end    int64 // see offer
}

func (o *Outstanding) noteTurn(t turn) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.turns = append(o.mu.turns, t)
}

// queuePosition is a sample of an ownership's place in the poll loop.
type queuePosition struct {
	turn     int64     // of the oldest outstanding record; math.MaxInt64 if the loop has none
	finished int64     // number of records that are no longer outstanding
	movedAt  time.Time // when the loop last finished a record that came before turn
}

func (o *Outstanding) queuePosition() queuePosition {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.trimLocked()
	if len(o.mu.turns) == 0 {
		return queuePosition{turn: math.MaxInt64, finished: o.mu.finished}
	}
	return queuePosition{turn: o.mu.turns[0].number, finished: o.mu.finished}
}

// LoopQueue follows the order of the ownerships in a poll loop. The zero value is ready for use by one goroutine.
type LoopQueue struct {
	positions map[*Outstanding]queuePosition
}

// Sample updates MovedAt for all current ownerships, and forgets the others. It does not block.
//
// A turn is a place in the order in which the poll loop has received records. An ownership has moved up in the
// queue if, since the last sample, the loop has finished a record whose turn precedes the ownership's oldest
// outstanding record.
func (q *LoopQueue) Sample(all []*Outstanding, now time.Time) {
	positions := make(map[*Outstanding]queuePosition, len(all))
	earliestFinished := int64(math.MaxInt64)
	for _, o := range all {
		positions[o] = o.queuePosition()
		if before, ok := q.positions[o]; ok && positions[o].finished > before.finished {
			earliestFinished = min(earliestFinished, before.turn)
		}
	}

	for o, p := range positions {
		p.movedAt = q.positions[o].movedAt
		if earliestFinished < p.turn {
			p.movedAt = now
		}
		positions[o] = p
	}
	q.positions = positions
}

// MovedAt returns when the loop last finished a record that it had received before all of o's outstanding ones.
// It is zero without a poll loop.
func (q *LoopQueue) MovedAt(o *Outstanding) time.Time { return q.positions[o].movedAt }
