package window

import (
	"context"
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/windowing"
)

// State is the opaque per-key state of the specs in this package. Windows and buffered events are stored in
// the key's collections. Like the results, the stored data does not depend on the order in which inputs are
// merged.
type State struct{ operationState }

type operationState = windowing.State

// stateCodec adapts the codec of an operation to State.
type stateCodec struct{ flow.Codec[windowing.State] }

func (c stateCodec) Encode(s State) ([]byte, error) { return c.Codec.Encode(s.operationState) }

func (c stateCodec) Decode(data []byte, version int) (State, error) {
	s, err := c.Codec.Decode(data, version)
	return State{s}, err
}

// readOpen is Open for aggregates of the type t. If it were inlined, the user's package would compile more generic code.
//
//go:noinline
func readOpen(ctx context.Context, source flow.Source, codec flow.Codec[State], key string, t reflect.Type) ([]windowing.Result[codecs.Pointer], error) {
	own, _ := codec.(stateCodec) // windowing.Open refuses any other
	return windowing.Open(ctx, source, readState, own.Codec, key, t)
}

// readState returns a key's committed State, and whether it has one.
func readState(ctx context.Context, source flow.Source, key string) (_ windowing.State, exists bool, err error) {
	var state State
	switch source := source.(type) {
	case interface {
		Get(context.Context, string) (flow.Answer[State], error)
	}: // a Flow
		answer, err := source.Get(ctx, key)
		return answer.State.operationState, answer.Exists(), err
	case interface {
		Get(context.Context, string) (State, bool, error)
	}: // a StoredView
		state, exists, err = source.Get(ctx, key)
	case interface{ Get(string) (State, bool) }: // a View
		state, exists = source.Get(key)
	case interface{ State(string) (State, bool) }: // a TestDriver
		state, exists = source.State(key)
	default:
		err = fmt.Errorf("window: Open: the source is a %T, but its state type must be window.State", source)
	}
	return state.operationState, exists, err
}
