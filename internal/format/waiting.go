package format

import (
	"bytes"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file defines how a flow with Spec.InOrder stores the events that wait for the watermark.

const (
	// WaitingCollection is the collection that holds a key's waiting events. No flow.Map can have this name.
	WaitingCollection = "flow:waiting"
	// WaitingTag is the FlowCodec header of its entries.
	WaitingTag = "entry " + WaitingCollection + " string event/1"
	// WaitingSuffix ends the FlowCodec header of a snapshot whose key has waiting events, so that a reader which
	// does not know such events refuses it. If the key has no state, the header is only the suffix, and the value is empty.
	WaitingSuffix = "+waiting"
	// FlowTimerDelay has the milliseconds by which the watermark must pass a key's timers, if that is not 0.
	FlowTimerDelay = "flow.timer-delay"
)

// HasState reports whether a key's snapshot holds a state. It does not if it is a tombstone, or if the key has only
// waiting events.
func HasState(value []byte, hs []kgo.RecordHeader) bool {
	return value != nil && (len(value) > 0 || !bytes.Equal(LastHeader(hs, FlowCodec), []byte(WaitingSuffix)))
}

func TimerDelay(hs []kgo.RecordHeader) int64 {
	return max(parseOffset(LastHeader(hs, FlowTimerDelay)), 0)
}

// RenameWaitingTopic returns the value of an entry of WaitingCollection, with the event's topic replaced if names has it. It does
// not modify value.
func RenameWaitingTopic(subkey string, value []byte, names map[string]string) []byte {
	// The order ends with two zero bytes. After the offset, only the further parts of a large event have another zero byte.
	const timeAndRankBytes, offsetBytes = 10, 8
	_, fromOffset, _ := strings.Cut(subkey[min(timeAndRankBytes, len(subkey)):], "\x00\x00")
	isFirstPart := strings.LastIndexByte(fromOffset, 0) < offsetBytes

	f := NewFields(value)
	for range 4 { // the partition, offset, timestamp and number of headers
		f.Int()
	}
	numbers := value[:len(value)-len(f.Rest())]
	name, isRenamed := names[string(f.Nullable())]
	if f.Failed() || !isFirstPart || !isRenamed {
		return value
	}
	return append(AppendNonNull(bytes.Clone(numbers), name), f.Rest()...)
}
