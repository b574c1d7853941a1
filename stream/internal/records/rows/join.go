package rows

import (
	"encoding/binary"
	"slices"
)

// This file has the states of a join's three steps. tableops/join.go describes the steps, and follows one row through them.

// Resubscribe returns the state of a left row in the first step: its foreign key and subscription. If the ID differs from the old
// one, that subscription closes and the new one opens. newID must be random.
func Resubscribe(old Message, foreignKey string, newID uint64) Message {
	switch foreignKey {
	case old.Ref:
		return old
	case "":
		return Message{}
	}
	return Message{ID: newID, Ref: foreignKey}
}

// ForeignKeyState is the state of a foreign key, apart from its subscribers.
type ForeignKeyState struct {
	Right Message
	Next  string // the entry of the first subscriber that has not been sent it, if any
}

// SetRight takes a change of the right row, and reports whether all subscribers need a new answer.
func (p *ForeignKeyState) SetRight(m Message) (changed bool, err error) {
	next, err := p.Right.Apply(m)
	if err != nil || next == p.Right {
		return false, err
	}
	*p = ForeignKeyState{Right: next}
	return true, nil
}

// Answer returns the message for a subscription, which is open if it is Present.
func (p ForeignKeyState) Answer(subscription Message) Message {
	if subscription.Kind != Present {
		return Message{Kind: Deleted, ID: subscription.ID}
	}
	return Message{ID: subscription.ID, Value: p.Right.Value}
}

func (p ForeignKeyState) Encode() []byte {
	return appendFields(p.Right.Append(make([]byte, 0, p.Right.size()+len(p.Next))), p.Next)
}

func ParseForeignKeyState(data []byte) (ForeignKeyState, error) {
	p := newParser(data)
	parent := ForeignKeyState{p.message(), p.text()}
	return parent, p.finish()
}

// SubscriberEntry returns the entry for a subscription. Its value is the part of the left row's key that is too long for its key.
func SubscriberEntry(subscription Message) (key string, value []byte) {
	var suffix [entrySuffixBytes]byte
	binary.BigEndian.PutUint64(suffix[1:], subscription.ID)
	n := min(len(subscription.Ref), 512) // a collection limits the length of its keys
	return subscription.Ref[:n] + string(suffix[:]), []byte(subscription.Ref[n:])
}

// entrySuffixBytes are those of an ID, and of a zero before it, so that the order of the entries does not depend on it.
const entrySuffixBytes = 9

func ParseSubscriber(key string, value []byte) (Message, error) {
	n := len(key) - entrySuffixBytes
	if n <= 0 {
		return Message{}, errMalformed
	}
	return Message{ID: binary.BigEndian.Uint64([]byte(key[n+1:])), Ref: key[:n] + string(value)}, nil
}

// JoinState is the state of a left row in the last step.
//
// The row and its answers come by two paths, and each path writes its own fields, so their order does not matter in the end.
// Left and the open answers decide the final result. But a lookup must see each change that has passed all three steps, even if
// the row has already moved on in one path. So the result is that of the newest subscription for which both sides have arrived.
type JoinState struct {
	Left    Message
	Result  string    // the last that was emitted
	Earlier []Message // while Left has no answer, the last left row of each earlier subscription, oldest first
	Answers []Message // the last of each subscription; a closed one is Deleted, and has kept its value

	// HalfClosedIDs is the exclusive or of the IDs that only one path has closed. At 0, no closed answer awaits its left row.
	HalfClosedIDs uint64
}

// These limits apply to JoinState.Earlier, and separately to the closed answers, because in a backlog one path can be any number
// of moves ahead.
const (
	maxMoves     = 64
	maxMoveBytes = 128 << 10
)

// exceedsLimits applies those limits to the messages of one kind.
func exceedsLimits(all []Message, kind Kind) bool {
	count, size := 0, 0
	for _, m := range all {
		if m.Kind == kind {
			count++
			size += len(m.Value)
		}
	}
	return count > maxMoves || size > maxMoveBytes
}

// Pair has the rows for a result. Without Left, that is a deletion.
type Pair struct{ Left, Right string }

// SetLeft takes a change of the left row. It returns the rows to join, if they may have changed.
func (j *JoinState) SetLeft(m Message) (_ Pair, changed bool, err error) {
	old := j.Left
	if j.Left, err = old.Apply(m); err != nil {
		return Pair{}, false, err
	}

	// The row has left a subscription. Its last value there is kept, in case that answer arrives before the new one.
	if old.ID != 0 && old.ID != m.ID {
		j.HalfClosedIDs ^= old.ID
		if earlier := append(j.Earlier, old); !exceedsLimits(earlier, Present) {
			j.Earlier = earlier
		}
	}
	pair, changed := j.pairAndPrune(m.ID)
	return pair, changed, nil
}

// SetAnswer stores an answer, which carries the right row for one of the left row's subscriptions to a foreign
// key. The answer can arrive before its left row. SetAnswer returns the rows to join, if they may have
// changed.
func (j *JoinState) SetAnswer(m Message) (_ Pair, changed bool) {
	switch i := j.indexOfAnswer(m.ID); {
	case i < 0: // the answer to its opening
		j.Answers = append(j.Answers, m)
	case m.Kind == Present:
		j.Answers[i] = m
	default:
		// The subscription has closed. The answer keeps its value, because its left row may still be on the way.
		j.Answers[i].Kind = Deleted
		j.HalfClosedIDs ^= m.ID
	}

	// In a backlog, the answers can be arbitrarily far ahead of the left rows, so only the newest closed
	// answers are kept.
	for exceedsLimits(j.Answers, Deleted) {
		oldest := slices.IndexFunc(j.Answers, isClosed)
		j.Answers = slices.Delete(j.Answers, oldest, oldest+1)
	}
	pair, changed := j.pairAndPrune(m.ID)
	return pair, changed && m.Kind == Present // closing changes no value
}

func isClosed(answer Message) bool { return answer.Kind == Deleted }

func (j *JoinState) indexOfAnswer(id uint64) int {
	return slices.IndexFunc(j.Answers, func(answer Message) bool { return answer.ID == id })
}

// pairAndPrune returns the newest left row whose answer has arrived, paired with that answer, and reports whether
// the pair belongs to the subscription id. It drops older left rows. Once the current left row has its answer,
// it also drops the closed answers, provided that none still awaits its left row.
func (j *JoinState) pairAndPrune(id uint64) (Pair, bool) {
	if pair, complete := j.pairOf(j.Left); complete {
		j.Earlier = nil
		if j.HalfClosedIDs == 0 {
			j.Answers = slices.DeleteFunc(j.Answers, isClosed)
		}
		return pair, j.Left.ID == id
	}

	for i, left := range slices.Backward(j.Earlier) {
		if pair, complete := j.pairOf(left); complete {
			j.Earlier = j.Earlier[i:]
			return pair, left.ID == id
		}
	}
	return Pair{}, false
}

// Current returns the rows of the present result. It reports false if those are not kept, in which case an answer is on its way.
func (j *JoinState) Current() (_ Pair, complete bool) {
	pair, complete := j.pairOf(j.Left)
	if complete || len(j.Earlier) == 0 {
		return pair, complete
	}
	return j.pairOf(j.Earlier[0]) // pairAndPrune has dropped the subscriptions before the newest complete one
}

// pairOf returns a left row with its answer. A row without a subscription, which is deleted or has no foreign key, needs none.
func (j *JoinState) pairOf(left Message) (_ Pair, complete bool) {
	if i := j.indexOfAnswer(left.ID); i >= 0 {
		return Pair{left.Value, j.Answers[i].Value}, true
	}
	return Pair{Left: left.Value}, left.ID == 0
}

// IsEmpty reports whether the state can be deleted.
func (j JoinState) IsEmpty() bool {
	return j.Left.Value == "" && len(j.Answers) == 0 && j.HalfClosedIDs == 0
}

func (j JoinState) Encode() []byte {
	size := 8 + j.Left.size() + len(j.Result)
	for _, left := range j.Earlier {
		size += left.size()
	}
	for _, answer := range j.Answers {
		size += answer.size()
	}

	b := appendFields(j.Left.Append(make([]byte, 0, size)), j.Result)
	for _, list := range [][]Message{j.Earlier, j.Answers} {
		b = binary.AppendUvarint(b, uint64(len(list)))
		for _, m := range list {
			b = m.Append(b)
		}
	}
	return binary.AppendUvarint(b, j.HalfClosedIDs)
}

func ParseJoinState(data []byte) (JoinState, error) {
	p := newParser(data)
	j := JoinState{p.message(), p.text(), p.messages(), p.messages(), p.Uint()}
	return j, p.finish()
}
