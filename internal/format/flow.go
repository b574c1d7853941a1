package format

import (
	"bytes"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Headers of package flow that local copies index, so that a standby needs no code of the flow.
const (
	// FlowCodec has the codec's ID and the schema version.
	FlowCodec = "flow.codec"
	// FlowTimers has a key's timers, as NAME=MILLISECONDS&NAME=MILLISECONDS with escaped names.
	FlowTimers = "flow.timers"
)

const (
	// TimerCollection has the timers of a key that has many, with flow.TimerRecords. No flow.Map can have this name.
	TimerCollection = "flow:timers"
	// TimerTag is the FlowCodec header of its entries. It names WaitingCollection, because a reader that does not know
	// these timers refuses an unknown codec there, and would ignore an unknown collection.
	TimerTag = "entry " + WaitingCollection + " string timer/1"
)

// LastHeader returns the value of the last header with the given key, or nil.
func LastHeader(hs []kgo.RecordHeader, key string) (value []byte) {
	for i := range hs {
		if hs[i].Key == key {
			value = hs[i].Value
		}
	}
	return value
}

// EarliestTimer returns the lowest due time in the FlowTimers header. A malformed timer counts as due at
// time 0, so that the flow reads it at once and reports the error.
func EarliestTimer(hs []kgo.RecordHeader) (at int64, ok bool) {
	for pair := range bytes.SplitSeq(LastHeader(hs, FlowTimers), []byte("&")) {
		if len(pair) == 0 {
			continue
		}
		_, number, _ := bytes.Cut(pair, []byte("="))
		n, err := strconv.ParseInt(string(number), 10, 64)
		if err != nil {
			n = 0
		}
		if !ok || n < at {
			at, ok = n, true
		}
	}
	return at, ok
}

// NamedTimers returns a copy of the FlowTimers header without the key's expiry, or nil if no timer is left.
func NamedTimers(hs []kgo.RecordHeader) []byte {
	timers := LastHeader(hs, FlowTimers)
	if bytes.HasPrefix(timers, []byte("=")) { // the expiry has the empty name, and the names are sorted
		_, timers, _ = bytes.Cut(timers, []byte("&"))
	}
	if len(timers) == 0 {
		return nil
	}
	return bytes.Clone(timers)
}
