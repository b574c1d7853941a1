package persistence

import (
	"context"
	"iter"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/named"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file has the named states of a loop. The generic types only convert values, and package internal/state/named does the rest.

// State is a typed value for each record key, with an optional deadline. It corresponds to a key-value store in Kafka Streams.
// [Module.State] declares it, and it is safe for concurrent use.
//
//	orders := module.State[Order]("order")
//	orders.OnExpiry(func(r *kgo.Record, _ string, _ Order) error {
//		return module.Emit(r.Context, &kgo.Record{Topic: "canceled", Key: r.Key})
//	})
//
//	// in the loop's function:
//	return orders.PutUntil(record, order, record.Timestamp.Add(time.Hour))
//
// A State has the methods of [Value] for the key's plain value.
// They take the record of the running call, which must have a key, and use only that key's values. Their writes commit with the
// record, like those of [Module.Write]. An error is returned, and also fails the call, unless the record then becomes a dead letter.
type State[T any] struct {
	Value[T] // the key's plain value
	sealedStateHooks
}

// Value selects one value that each record key can have in a [State].
type Value[T any] struct {
	state *namedState
	id    string
}

// Entry is a result of [State.All].
type Entry[T any] struct {
	ID    string // the argument of State.Sub; empty for the plain value
	Value T
}

// Codec serializes and deserializes a state, like a Serde in Kafka Streams. Its methods must be safe
// for concurrent use. Packages flow and registry have implementations.
type Codec[S any] interface {
	// ID names the encoding, for example "json". It must be non-empty and contain no "/" or spaces.
	ID() string
	// Version returns the schema version, starting at 1. ID and version are stored in each snapshot's
	// "flow.codec" header, for example as "json/3".
	Version() int
	// Encode serializes a state. The caller owns the returned bytes.
	Encode(state S) ([]byte, error)
	// Decode deserializes data that was written with this ID and the given version, which is between 1
	// and Version. It may retain data.
	Decode(data []byte, version int) (S, error)
}

// State declares a named state for [Module.ProcessSequentially] or [Module.ProcessAtomically]. Call it before the loop, which returns
// the error of an invalid declaration. A module can have 64 states. A name has up to 64 ASCII letters, digits, '.', '_' or '-'.
//
// Values are stored as JSON, unless you pass a codec. The default is flow.JSON with version 1, which refuses a type or value that
// JSON would not restore, and a deploy that would erase a stored field. [Module.Recover], [Module.Scan] and [Module.Get] do not see the values of named states.
//
// A program leaves the values of a state that it does not declare untouched, so that a deploy can be rolled back. If it also declares a
// new state, that looks like a rename, and the partition is refused with [ErrSnapshotFormat]. Keep the old name, or delete
// the old values with [Module.DropState].
func (m *Module) State[T any](name string, codec ...Codec[T]) *State[T] {
	typed := codecs.JSON[T](1)
	if len(codec) > 0 {
		typed = codec[0]
	}

	state := m.declareState(name, codecs.Erase(codecs.ForFlowState(typed)), len(codec))
	return &State[T]{Value[T]{state: state}, sealed.New(state)}
}

// DropState deletes all values of a named state that the program no longer declares, without expiries. Call it before the loop. Each
// partition deletes its values at the takeover, so remove the call once all partitions have been served.
func (m *Module) DropState(name string) {
	m.declare("DropState", func() error { return named.Drop(&m.declared, name) })
}

// Sub selects a further value of each key, such as one reservation of a product. Each value has its own deadline. An empty id selects the plain value.
func (s *State[T]) Sub(id string) Value[T] { return Value[T]{s.state, id} }

// Get returns a copy of the value of r's key, or the zero value if there is none.
func (v Value[T]) Get(r *kgo.Record) (value T, found bool, err error) {
	decoded, err := v.state.Get(r, v.id)
	return codecs.Value[T](decoded), decoded != nil, err
}

// Put replaces the value of r's key, and keeps its deadline.
func (v Value[T]) Put(r *kgo.Record, value T) error { return v.state.Put(r, v.id, &value, nil) }

// PutUntil replaces the value of r's key, and its deadline. The state needs [State.OnExpiry]. A deadline has the precision
// of a millisecond, and may be in the past, except that an expiry can only set deadlines after its own.
func (v Value[T]) PutUntil(r *kgo.Record, value T, deadline time.Time) error {
	return v.state.Put(r, v.id, &value, &deadline)
}

// Delete removes the value of r's key and its deadline, if there are any. It leaves the key's other values.
func (v Value[T]) Delete(r *kgo.Record) error { return v.state.Put(r, v.id, nil, nil) }

// Query returns the committed value of a record key, for a caller outside the loop. It blocks and fails as [Module.Get] does.
// Package flow/answers serves it over HTTP, and forwards requests to the key's owner.
func (v Value[T]) Query(ctx context.Context, key []byte) (value T, found bool, err error) {
	decoded, err := v.state.query(ctx, key, v.id)
	return codecs.Value[T](decoded), decoded != nil, err
}

// All yields the values of r's key, in the order of their IDs. It behaves and costs like [Module.Scan], and so needs
// [Module.ProcessSequentially]. An error is the last result.
func (s *State[T]) All(r *kgo.Record) iter.Seq2[Entry[T], error] {
	return func(yield func(Entry[T], error) bool) {
		err := s.state.All(r, func(id string, decoded codecs.Pointer) bool {
			return yield(Entry[T]{id, codecs.Value[T](decoded)}, nil)
		})
		if err != nil {
			yield(Entry[T]{}, err)
		}
	}
}

// OnExpiry gives the state deadlines. Call it once, before [Module.ProcessSequentially]. A value whose deadline has passed is
// deleted, and passed to fn with its ID. fn may be nil, as for a TTL.
//
// Each expiry is a call of its own, which commits exactly once. Its record has the value's key, and the deadline as its Timestamp.
// fn can use [Module.Emit], and the named states of that key. To keep the value, store it again.
//
// # When a value expires
//
// A key's records and expiries run in the order of their times, under live traffic, on a backlog and after downtime. An expiry precedes a record of the
// same time. Without such a record, a value expires once the wall clock has passed its deadline and the records that were written by
// then are processed. That is usually within 200 ms; [PartitionHealth].Tick reports a longer wait. A timestamp that is over a second
// in the future when it is read expires nothing. With several inputs, a key's records keep their order only as far as the merge does; see [MergeWait].
//
// So that idle keys do not fill the memory on a long backlog, their values also expire once 10,000 records in a row have passed
// the deadline, or most of 10,000 records have passed it by an hour.
//
// A program without OnExpiry keeps the stored deadlines, and expires nothing. Each deadline is in memory, even with a [LocalStore].
func (s *State[T]) OnExpiry(fn func(r *kgo.Record, id string, value T) error) {
	var untyped named.ExpiryFunc
	if fn != nil {
		untyped = func(r *kgo.Record, id string, decoded codecs.Pointer) error {
			return fn(r, id, codecs.Value[T](decoded))
		}
	}
	s.state.onExpiry(untyped)
}

// namedState connects a State to its module. Package answers uses Module and QueryIn.
type namedState struct {
	*named.State
	m *Module
}

type sealedStateHooks = sealed.Value[*namedState]

func (m *Module) declareState(name string, codec codecs.Untyped, codecCount int) *namedState {
	s := &namedState{m: m}
	s.State = named.New(s, name, codec)
	m.declare("State", func() error { return s.Declare(&m.declared, codecCount) })
	return s
}

func (s *namedState) onExpiry(fn named.ExpiryFunc) {
	s.m.declare("OnExpiry", func() error { return s.OnExpiry(fn) })
}

func (s *namedState) TrackerOf(ctx context.Context) (*pollloop.Tracker, error) {
	p, err := s.m.ownershipOf(ctx)
	if p == nil {
		return nil, err
	}
	return p.tracker, err
}

func (s *namedState) MarkIfReleased(t *pollloop.Tracker, err error) error {
	return t.Handle().(*Partition).markIfReleased(err)
}

func (s *namedState) query(ctx context.Context, key []byte, id string) (codecs.Pointer, error) {
	p, err := s.m.ownershipOfKey(key)
	if err != nil {
		return nil, err
	}
	decoded, _, err := s.Query(ctx, p.tracker, key, id)
	return decoded, err
}

func (s *namedState) Module() *Module { return s.m }

// QueryIn returns the plain value of a key in any partition, and its source offset.
func (s *namedState) QueryIn(ctx context.Context, p *Partition, key string) (value any, found bool, source int64, err error) {
	decoded, source, err := s.Query(ctx, p.tracker, []byte(key), "")
	if decoded == nil {
		return nil, false, source, err
	}
	return reflect.ValueOf(decoded).Elem().Interface(), true, source, nil
}
