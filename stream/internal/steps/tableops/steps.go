package tableops

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// This file has what the steps of all operations on tables share.

// newStateCodec returns the codec for the state of a step. The ID is stored, so it must not change.
func newStateCodec[S any](id string, encode func(S) []byte, parse func([]byte) (S, error)) codecs.Untyped {
	return codecs.Erase(flow.NewCodec(id, 1, func(state S) ([]byte, error) { return encode(state), nil }, parse))
}

// rowState is the state of a step that remembers one message for each key.
var rowState = newStateCodec("table-row", rows.Stored.Encode, rows.ParseStored)

// newHelperStep adds a step that prepares the rows for the last step of the named operation.
func newHelperStep(j *graph.Job, operation, suffix, kind string, keys *untyped.KeyType) *graph.Step {
	s := j.NewStep(operation+suffix, kind)
	s.PartOf = operation
	s.SetKey(keys.GoType)
	return s
}

// foldsKeyBatches is for a step that computes a table or a part of one, and whose keys usually have many events.
var foldsKeyBatches = call.FoldPromises{FoldsInKeyBatches: true}

// setRowFold completes a step whose inputs all carry rows.
func setRowFold(s *graph.Step, p program.Program, fold func(*call.Key, *kgo.Record) error) {
	p.KeepsEvent = true // these folds assign to no field of their records, so they need no copies
	p.StaysEncoded = p.Codec == rowState || p.Codec == foreignKeyState || p.Codec == joinState

	// A backfill has no record from which detectRewrite could tell whether the call is a rewrite.
	if recompute := p.Recompute; recompute != nil {
		p.Recompute = func(k *call.Key) error {
			setRewrite(k, true)
			clearOldRowsMark(k)
			return recompute(k)
		}
	}

	p.Fold = func(_ context.Context, k *call.Key, record *kgo.Record, _ eventtime.Arrival) error {
		detectRewrite(k, record)
		return fold(k, record)
	}
	program.SetBuild(s, func(definition.Step) (program.Program, error) { return p, nil })
}

// send emits a copy of an encoded message to the next step of an operation.
func send(k *call.Key, link, key string, message []byte) {
	// Only a rewrite needs a header, and with it a record of its own.
	if !k.IsRewrite {
		k.Send(link, key, message)
		return
	}

	record := &kgo.Record{Topic: link, Key: []byte(key), Value: append([]byte{}, message...)}
	publish.MarkRewrite(record)
	k.Emit(record)
}

// sendMessage encodes and sends a message. A typical message needs no allocation.
func sendMessage(k *call.Key, link, key string, m rows.Message) {
	var buffer [256]byte
	send(k, link, key, m.Append(buffer[:0]))
}

// storeMessage replaces a state of rowState. The zero message deletes the state, and an equal message saves the
// write.
func storeMessage(k *call.Key, m rows.Message) {
	switch stored := k.State.(*rows.Stored); {
	case m == stored.Message && stored.Pending == "":
		k.Unchanged()
	case m == rows.Message{}:
		k.Delete()
	default:
		stored.Message = m
	}
}
