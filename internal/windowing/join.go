package windowing

import (
	"fmt"
	"hash/crc32"
	"math"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
)

// JoinSpec says which events of two sides pair, and how the pairs are emitted.
type JoinSpec struct {
	Kind                 JoinKind
	Left, Right          string // name the sides in the stored definition; equal in a self-join
	Before, After, Grace time.Duration
	// Output emits the result for a pair, whose event time is at. One record is nil if the other is unmatched.
	Output func(k *call.Key, left, right *kgo.Record, at int64, cause PairCause) error

	// Exact makes a fold fail with ErrClosed for an event that might not get all of its results. Grace must be 0.
	Exact bool
	// ExtraRetention keeps events longer, so that delayed partners find them. It delays no result, and requires Exact.
	ExtraRetention time.Duration
}

// JoinKind says which unmatched events are emitted. It is stored in snapshots, as part of the codec ID.
type JoinKind string

const (
	InnerJoin JoinKind = "join"
	LeftJoin  JoinKind = "leftjoin"
	OuterJoin JoinKind = "outerjoin"
)

// PairCause says whether a replay has caused a pair. A pair has the time of its later event, so all earlier partners of
// one event give pairs with the same time. Only the order of these pairs shows which is the newest, and a replay can change it.
type PairCause uint8

const (
	NoReplay        PairCause = iota
	Replay                    // the replayed event is the newest of its side, up to the pair's time
	OvertakenReplay           // a newer event of that side may already have had a pair with the same time
)

// JoinFolds has the fold for each side of a join.
type JoinFolds struct{ Left, Right Fold }

// joiner is a valid JoinSpec. All times are in milliseconds.
type joiner struct {
	JoinSpec
	grace       int64
	left, right *joinSide // they share their queue in a self-join
}

// joinSide stores the events of one side by time and content, until no partner can arrive.
type joinSide struct {
	*queue[string, []byte]
	windowLength int64                 // from an event's time to the end of its window
	retention    int64                 // from an event's time to the last at which it is stored
	unmatched    *queue[string, int64] // the keys of the events without a pair; nil unless they are emitted
}

// joinEvent is an event of one side. The zero value is the missing partner of an unmatched event.
type joinEvent struct {
	key  string // in its side's queue
	data []byte // from encodeEvent
}

// joinKeySize is the size of the key of an event that came within the grace period: its time, a hash,
// and a number. The key of any other event also has the time of its input.
const joinKeySize = sortableSize + digestSize + sortableSize

func (e joinEvent) isMissing() bool { return e.key == "" }

func (e joinEvent) time() int64 { return leadingNumber(e.key) }

// arrival returns the time that the event's input had when the event arrived. That time is not stored for an
// event that arrived within the grace period, because it cannot affect any pair. The event's own time is
// returned instead.
func (e joinEvent) arrival() int64 {
	if len(e.key) > joinKeySize {
		return leadingNumber(e.key[joinKeySize:])
	}
	return e.time()
}

// Join validates a windowed join, and returns its operation and a fold for each side.
func Join(s JoinSpec, callerProblems ...error) (Operation, JoinFolds, error) {
	kind := s.Kind
	var p problems
	before, after, grace := p.millis("Before", s.Before, 0), p.millis("After", s.After, 0), p.millis("Grace", s.Grace, 0)
	if s.Left == "" || s.Right == "" {
		p.add("Left %q and Right %q: must name input topics", s.Left, s.Right)
	} else if s.Left == s.Right && kind != InnerJoin {
		p.add("Left and Right %q: each event would pair with itself, so none would be unmatched; use Join, or two different input topics", s.Left)
	}
	if err := p.err("join", callerProblems); err != nil {
		return Operation{}, JoinFolds{}, err
	}

	j := &joiner{JoinSpec: s, grace: grace, left: &joinSide{windowLength: after}, right: &joinSide{windowLength: before}}
	// The checksum detects swapped or replaced sides, and is shorter than the names.
	topics := crc32.ChecksumIEEE([]byte(s.Left + " " + s.Right))
	op := Operation{
		Codec:     stateCodec(fmt.Sprintf("%s(%v,%v,%v):topics=%08x", kind, s.Before, s.After, s.Grace, topics)),
		Grace:     s.Grace,
		LinkDelay: joinLinkDelay(kind, before, after, grace),
	}
	if s.Exact {
		op.LinkDelay = exactLinkDelay(kind, before, after)
	}

	queues := j.addCollections(&op, j.left, "left", "unmatched", kind != InnerJoin)
	folds := JoinFolds{Left: j.fold(j.left)}
	if s.Left == s.Right { // each event is on both sides, and is stored once
		j.right.queue = j.left.queue
		folds.Right = folds.Left
	} else {
		queues = append(queues, j.addCollections(&op, j.right, "right", "unmatched-right", kind == OuterJoin)...)
		folds.Right = j.fold(j.right)
	}
	op.Timer = closeEntries(queues...)
	return op, folds, nil
}

// addCollections sets up the storage of one side: a collection for its events and, if emitsUnmatched is set, a second
// collection that marks the events without a partner. It adds the collections to op under the given names, and
// returns the queues that the close timer must serve.
func (j *joiner) addCollections(op *Operation, side *joinSide, name, unmatchedName string, emitsUnmatched bool) []anyQueue {
	side.retention = side.windowLength + j.grace + j.ExtraRetention.Milliseconds()
	side.queue = &queue[string, []byte]{
		Map: flow.NewMap[string](name, eventCodec),
		due: func(key string) int64 { return leadingNumber(key) + side.retention + 1 },
	}
	op.Collections = append(op.Collections, side.Map)
	if !emitsUnmatched {
		side.retention += j.opposite(side).windowLength // it also pairs while its partner's window is open
		return []anyQueue{side}
	}

	side.unmatched = &queue[string, int64]{
		Map: flow.NewMap[string](unmatchedName, int64Codec),
		due: func(key string) int64 { return leadingNumber(key) + side.windowLength + j.grace + 1 },
	}
	op.Collections = append(op.Collections, side.unmatched.Map)

	// Without ExtraRetention, an event expires just when its unmatched result is due, so one call does both.
	if j.ExtraRetention == 0 {
		side.output = func(k *call.Key, key string, data []byte) error {
			return j.emitUnmatched(k, side, joinEvent{key, data})
		}
		side.onRemoved = side.markMatched
		return []anyQueue{side}
	}

	// With ExtraRetention, the unmatched result is due before the event expires, so the timer serves both queues.
	side.unmatched.output = func(k *call.Key, key string, _ int64) error {
		data, _ := side.Of(k).Get(key)
		return j.emitUnmatched(k, side, joinEvent{key, data})
	}
	return []anyQueue{side.unmatched, side}
}

func (j *joiner) opposite(side *joinSide) *joinSide {
	if side == j.left {
		return j.right
	}
	return j.left
}

// joinLinkDelay returns how far a result's default timestamp can be behind the clock of the call that emits it.
func joinLinkDelay(kind JoinKind, before, after, grace int64) time.Duration {
	switch kind {
	case InnerJoin:
		return delayOf(max(before, after) + grace)
	case LeftJoin: // a left event can arrive up to before after its window has closed
		return delayOf(before + after + grace + closeDelay)
	}
	// In an outer join, events of both sides can arrive after their window has closed. In a flow with links,
	// they postpone the key's timer to their arrival, which also delays the results of the other side.
	return delayOf(2*max(before, after) + grace + closeDelay)
}

// fold returns the Fold for one side. Unless an event is late, the Fold stores it, and emits a pair for each
// partner that the other side has stored.
func (j *joiner) fold(side *joinSide) Fold {
	return func(k *call.Key, arrived Event) error {
		event, at, now := arrived.Record, arrived.Time, arrived.Now
		if j.Exact && j.hasClosed(k, side, at, now) {
			return ErrClosed
		}

		// The event can still pair until the window of its latest possible partner has closed.
		lastWindowEnd := at + j.left.windowLength + j.right.windowLength
		if !j.Exact && now > lastWindowEnd+j.grace {
			dropLate(k, event)
			return nil
		}

		if !j.Exact && j.mayMissPartner(side, at, now) { // it still gets the pairs that are left
			k.ReportLate(event)
		}

		// Store the event before looking for partners, because in a self-join it pairs with itself.
		e := j.store(k, side, encodeEvent(event), at, now)
		matched, err := j.emitPairs(k, side, e, arrived.IsReplay)
		if isSelfJoin := j.Left == j.Right; err == nil && isSelfJoin { // the event is also a right event
			_, err = j.emitPairs(k, j.right, e, arrived.IsReplay)
		}

		// Mark the event as unmatched for now. A partner that arrives in time removes the mark.
		if !matched && side.unmatched != nil {
			side.unmatched.add(k, e.key, 0)
		}
		return err
	}
}

// mayMissPartner reports whether arrivedInTime can be false for an event, even if its partner is punctual. That is when
// a join with Exact may have deleted the event's earliest partner.
func (j *joiner) mayMissPartner(side *joinSide, at, now int64) bool {
	tolerance := side.windowLength
	switch {
	case j.opposite(side).unmatched != nil: // the window of the earliest partner ends at the event's time
		tolerance = 0
	case j.Left == j.Right:
		tolerance = min(j.left.windowLength, j.right.windowLength)
	}
	return now > at+tolerance+j.grace
}

// store adds an encoded event to a side, and schedules its expiry. The entry's key consists of the event's
// time, a hash and a number, so it does not depend on the order in which the inputs were merged. If the event
// arrived after the grace period, the key also ends with now, which arrivedInTime needs.
func (j *joiner) store(k *call.Key, side *joinSide, data []byte, at, now int64) joinEvent {
	hash, arrival := digest(data), ""

	// With Exact, an accepted event gets all of its pairs, so the arrival is not stored. A stored arrival
	// says that some pairs are to be omitted.
	if isAfterGrace := now > at+j.grace; isAfterGrace && !j.Exact {
		arrival = sortable(now)
		hash = digest([]byte(hash + arrival))
	}

	// Identical events are numbered downwards. The first entry with the prefix then has the most recently used
	// number, and one lookup finds it.
	prefix, number := sortable(at)+hash, int64(math.MaxInt64)
	if key, ok := collection.Of(k, side.Map).FirstSubkey(prefix, prefix+"\xff"); ok {
		number = leadingNumber(key[len(prefix):]) - 1
	}

	e := joinEvent{prefix + sortable(number) + arrival, data}
	side.add(k, e.key, e.data)
	return e
}

// emitPairs emits a pair of the new event e with each partner that the opposite side has stored, and marks
// those partners as matched. It reports whether there was any pair.
func (j *joiner) emitPairs(k *call.Key, side *joinSide, e joinEvent, isReplay bool) (matched bool, err error) {
	other := j.opposite(side)
	partners := collection.Of(k, other.Map)
	if partners.Len() == 0 {
		return false, nil
	}

	for key, data := range partners.RangeBytes(sortable(e.time()-other.windowLength), sortable(e.time()+side.windowLength+1)) {
		left, right := e, joinEvent{key, data}
		if side == j.right {
			left, right = right, left
		}

		// In a self-join, an event has met itself as a left event already.
		alreadyPaired := side == j.right && j.isOneEvent(left, right)
		if alreadyPaired || !j.arrivedInTime(left, right) {
			continue
		}

		cause := NoReplay
		if isReplay {
			cause = side.causeOfReplay(k, e, max(left.time(), right.time()))
		}

		// A pair that becomes a dead letter is still a pair, so neither event is unmatched.
		emit := func() error { return j.emit(k, left, right, cause) }
		deadLetter := func() *kgo.Record { return failedPair(left, right) }
		if err := k.Try(emit, deadLetter); err != nil {
			return false, err
		}
		other.markMatched(k, key)
		matched = true
	}
	return matched, nil
}

// causeOfReplay returns the cause of a pair of the replayed event e, which the side has stored.
func (s *joinSide) causeOfReplay(k *call.Key, e joinEvent, pairTime int64) PairCause {
	for key := range collection.Of(k, s.Map).RangeBytes(sortable(e.time()), sortable(pairTime+1)) {
		if key != e.key {
			return OvertakenReplay
		}
	}
	return Replay
}

// arrivedInTime reports whether two events that lie within each other's windows also arrived early enough to pair.
//
// It compares the times of their inputs on arrival, which the watermark never exceeds. If the result is true,
// the first event is therefore still stored when the second arrives, in whichever order they are merged.
func (j *joiner) arrivedInTime(left, right joinEvent) bool {
	leftOpenUntil, rightOpenUntil := left.time()+j.left.windowLength+j.grace, right.time()+j.right.windowLength+j.grace
	switch {
	case j.Exact: // hasClosed has decided for all pairs of the event
		return true
	case j.left.unmatched != nil && right.arrival() > leftOpenUntil: // the left event may have been emitted as unmatched
		return false
	case j.right.unmatched != nil && left.arrival() > rightOpenUntil: // and so may the right one
		return false
	}

	// Otherwise it is enough that one of the two windows was open.
	return max(left.arrival(), right.arrival()) <= max(leftOpenUntil, rightOpenUntil)
}

// isOneEvent reports whether left and right are the same event, which happens only in a self-join.
func (j *joiner) isOneEvent(left, right joinEvent) bool {
	return j.Left == j.Right && left.key == right.key
}

// markMatched keeps an event from being emitted as unmatched. It is not subject to flow.ErrTooManyChanges: an event's pairs
// must commit together anyway, and each adds at most one deletion.
func (s *joinSide) markMatched(k *call.Key, key string) {
	if s.unmatched != nil {
		s.unmatched.Of(k).Delete(key)
		collection.Of(k, s.unmatched.Map).ExemptFromLimit()
	}
}

// emitUnmatched emits an event whose window closes, unless it has a pair.
func (j *joiner) emitUnmatched(k *call.Key, side *joinSide, e joinEvent) error {
	if _, ok := side.unmatched.Of(k).Get(e.key); !ok {
		return nil
	}
	left, right := e, joinEvent{}
	if side == j.right {
		left, right = right, left
	}
	return k.Try(func() error { return j.emit(k, left, right, NoReplay) }, func() *kgo.Record { return storedEvent(e.data, e.time()) })
}

// rightValueHeader holds the right event's value in the dead letter of a pair.
const rightValueHeader = "window.right-value"

// failedPair returns the record for a pair's dead letter. It has no timestamp, which keeps it from being replayed:
// the join has accepted both events, and would emit their other pairs again.
func failedPair(left, right joinEvent) *kgo.Record {
	r := storedEvent(left.data, left.time())
	r.Timestamp = time.Time{}
	r.Headers = append(r.Headers, kgo.RecordHeader{Key: rightValueHeader, Value: storedEvent(right.data, right.time()).Value})
	return r
}

// emit decodes two events and passes them to Output, with the time of the later event. For an unmatched result,
// one of the events is missing and is passed as nil.
func (j *joiner) emit(k *call.Key, left, right joinEvent, cause PairCause) (err error) {
	var events [2]*kgo.Record
	var at int64
	for i, e := range [...]joinEvent{left, right} {
		if e.isMissing() {
			continue
		}
		events[i], err = decodeEvent(e.data, e.time())
		if err != nil {
			return err
		}
		at = max(at, e.time())
	}
	if j.isOneEvent(left, right) {
		events[1] = events[0] // Output can recognize this pair by comparing the pointers
	}

	if err := j.Output(k, events[0], events[1], at, cause); err != nil {
		return fmt.Errorf("window: output for %s: %w", describePair(left, right), err)
	}
	return nil
}

func describePair(left, right joinEvent) string {
	var names []string
	if !left.isMissing() {
		names = append(names, "the left event at "+utc(left.time()).Format(time.RFC3339Nano))
	}
	if !right.isMissing() {
		names = append(names, "the right event at "+utc(right.time()).Format(time.RFC3339Nano))
	}
	return strings.Join(names, " paired with ")
}
