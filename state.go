package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"reflect"
	"regexp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
)

// This file has the named states of a loop. The generic types only convert values, namedState encodes them, and
// internal/state/pollloop/named.go stores them.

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
// The methods take the record of the running call, which must have a key, and use only that key's values. Their writes commit with the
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
// Values are stored as JSON, unless you pass a codec. A value that JSON would not restore, such as one with an unexported field
// that is set, is refused. [Module.Recover], [Module.Scan] and [Module.Get] do not see the values of named states.
//
// A program leaves the values of a state that it does not declare untouched, so that a deploy can be rolled back. If it also declares a
// new state, that looks like a rename, and the partition is refused with [ErrSnapshotFormat]. Declare the old state too, and move each
// value at its key's next record, or delete the old values with [Module.DropState].
func (m *Module) State[T any](name string, codec ...Codec[T]) *State[T] {
	typed := codecs.JSON[T](1)
	if len(codec) > 0 {
		typed = codec[0]
	}
	_, stored := exactjson.For(reflect.TypeFor[T]())
	typed, _ = codecs.WithJSON(codecs.ForFlowState(typed), stored)

	state := m.declareState(name, codecs.Erase(typed), len(codec))
	return &State[T]{Value[T]{state: state}, sealed.New(state)}
}

// DropState deletes all values of a named state that the program no longer declares, without expiries. Call it before the loop. Each
// partition deletes its values at the takeover, so remove the call once all partitions have been served.
func (m *Module) DropState(name string) {
	m.declare("DropState", func() error {
		if err := m.checkStateName(name); err != nil {
			return err
		}
		m.declared.Dropped = append(m.declared.Dropped, name)
		return nil
	})
}

// Sub selects a further value of each key, such as one reservation of a product. Each value has its own deadline. An empty id selects the plain value.
func (s *State[T]) Sub(id string) Value[T] { return Value[T]{s.state, id} }

// Get returns a copy of the value of r's key, or the zero value if there is none.
func (v Value[T]) Get(r *kgo.Record) (value T, found bool, err error) {
	decoded, err := v.state.get(r, v.id)
	return codecs.Value[T](decoded), decoded != nil, err
}

// Put replaces the value of r's key, and keeps its deadline.
func (v Value[T]) Put(r *kgo.Record, value T) error { return v.state.put(r, v.id, &value, nil) }

// PutUntil replaces the value of r's key, and its deadline. The state needs [State.OnExpiry]. A deadline has the precision
// of a millisecond, and may be in the past, except that an expiry can only set deadlines after its own.
func (v Value[T]) PutUntil(r *kgo.Record, value T, deadline time.Time) error {
	return v.state.put(r, v.id, &value, &deadline)
}

// Delete removes the value of r's key and its deadline, if there are any. It leaves the key's other values.
func (v Value[T]) Delete(r *kgo.Record) error { return v.state.put(r, v.id, nil, nil) }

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
		err := s.state.all(r, func(id string, decoded codecs.Pointer) bool {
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
// in the future expires nothing.
//
// So that idle keys do not fill the memory on a long backlog, their values also expire once 10,000 records in a row have passed
// the deadline, or most of 10,000 records have passed it by an hour.
//
// A program without OnExpiry keeps the stored deadlines, and expires nothing. Each deadline is in memory, even with a [LocalStore].
func (s *State[T]) OnExpiry(fn func(r *kgo.Record, id string, value T) error) {
	var untyped expiryFunc
	if fn != nil {
		untyped = func(r *kgo.Record, id string, decoded codecs.Pointer) error {
			return fn(r, id, codecs.Value[T](decoded))
		}
	}
	s.state.onExpiry(untyped)
}

type expiryFunc func(r *kgo.Record, id string, value codecs.Pointer) error

// namedState is a State without its type. Its exported methods are for package answers.
type namedState struct {
	pollloop.State
	m     *Module
	codec codecs.Untyped
	err   error // why the declaration has failed

	headers     []kgo.RecordHeader // of a value with the codec's version
	writesOlder bool               // the version of a value depends on that of the previous one
}

type sealedStateHooks = sealed.Value[*namedState]

// maxStates keeps format.Metadata.States short.
const maxStates = 64

var (
	validStateName = regexp.MustCompile(`^[A-Za-z0-9._-]{1,64}$`)

	errNotDeclared = errors.New("the state was not declared before the loop")
	errNoOnExpiry  = errors.New("a deadline needs a call of OnExpiry before the loop; pass nil if due values only have to be deleted")
)

func (m *Module) declareState(name string, codec codecs.Untyped, codecCount int) *namedState {
	s := &namedState{Name: name, Prefix: format.StatePrefix(name), m: m, codec: codec, err: errNotDeclared}
	m.declare("State", func() error {
		if err := m.checkStateName(name); err != nil {
			return err
		}
		if err := checkStateCodec(codec, codecCount); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		if len(m.declared.States) == maxStates {
			return fmt.Errorf("%s: a module can have at most %d states; for more values, use Sub", name, maxStates)
		}

		s.err = nil
		s.headers = s.headersOf(codec.Version())
		s.writesOlder = codecs.WritesOlder(codec)
		if m.declared.States == nil {
			m.declared.States = make(map[string]*pollloop.State)
		}
		m.declared.States[name] = &s.State
		return nil
	})
	return s
}

func (m *Module) checkStateName(name string) error {
	if !validStateName.MatchString(name) {
		return fmt.Errorf("the name %.80q must have 1 to 64 ASCII letters, digits, '.', '_' or '-'", name)
	}
	if m.declared.States[name] != nil || slices.Contains(m.declared.Dropped, name) {
		return fmt.Errorf("the name %q was passed to State or DropState before", name)
	}
	return nil
}

func checkStateCodec(codec codecs.Untyped, count int) error {
	if count > 1 || codec == nil {
		return errors.New("pass one codec, or none for JSON")
	}
	if loss := codecs.CheckLossless(codec); loss != nil && codecs.JSONStoresNothing(codec.Type()) {
		return loss
	}
	return codecs.Check(codec)
}

func (s *namedState) onExpiry(fn expiryFunc) {
	s.m.declare("OnExpiry", func() error {
		if s.Expire != nil {
			return fmt.Errorf("it was called twice for the state %q", s.Name)
		}
		s.Expire = func(r *kgo.Record, id string) error { return s.expire(r, id, fn) }
		return nil
	})
}

func (s *namedState) expire(r *kgo.Record, id string, fn expiryFunc) error {
	if fn == nil {
		return s.put(r, id, nil, nil)
	}

	value, err := s.get(r, id)
	if err == nil {
		err = s.put(r, id, nil, nil)
	}
	if err != nil {
		return err
	}
	return fn(r, id, value)
}

// inCall runs a method with the tracker of a record's ownership, and makes its error fail the record's call.
func (s *namedState) inCall(r *kgo.Record, method func(*pollloop.Tracker) error) error {
	if r == nil {
		return s.named(errors.New("the record is nil"))
	}
	p, err := s.m.ownershipOf(r.Context)
	if p == nil {
		return s.named(err)
	}

	if err = cmp.Or(err, s.err); err == nil {
		err = p.markIfReleased(method(p.tracker))
	}
	if err != nil {
		err = s.named(err)
		p.tracker.FailCall(r.Context, err)
	}
	return err
}

func (s *namedState) named(err error) error {
	return fmt.Errorf("persistence: state %q: %w", s.Name, err)
}

func (s *namedState) get(r *kgo.Record, id string) (decoded codecs.Pointer, err error) {
	err = s.inCall(r, func(t *pollloop.Tracker) error {
		stored, err := t.GetValue(r, &s.State, id)
		if err == nil {
			decoded, err = s.decode(&stored)
		}
		return err
	})
	return decoded, err
}

// put deletes the value if value is nil. Otherwise it keeps the value's deadline if deadline is nil.
func (s *namedState) put(r *kgo.Record, id string, value codecs.Pointer, deadline *time.Time) error {
	return s.inCall(r, func(t *pollloop.Tracker) error {
		next := pollloop.Value{ID: id}
		if value == nil {
			return t.PutValue(r, &s.State, &next, 0)
		}

		millis, err := s.storedDeadline(deadline)
		if err != nil {
			return err
		}
		if err := s.encode(t, r, value, &next); err != nil {
			return err
		}
		return t.PutValue(r, &s.State, &next, millis)
	})
}

// storedDeadline converts an argument of put to one of pollloop.Tracker.PutValue.
func (s *namedState) storedDeadline(deadline *time.Time) (int64, error) {
	switch {
	case deadline == nil:
		return pollloop.KeepDeadline, nil
	case s.Expire == nil:
		return 0, errNoOnExpiry
	case deadline.After(time.UnixMilli(format.EndOfTime)):
		return format.EndOfTime, nil
	case deadline.Before(time.UnixMilli(1)):
		return 0, fmt.Errorf("the deadline %v is not after 1970, so it has probably not been set; for a value without one, use Delete and Put", deadline.UTC())
	}
	return deadline.UnixMilli(), nil
}

func (s *namedState) all(r *kgo.Record, yield func(id string, value codecs.Pointer) bool) error {
	return s.inCall(r, func(t *pollloop.Tracker) (decodeErr error) {
		err := t.ScanValues(r, &s.State, func(stored pollloop.Value) bool {
			var decoded codecs.Pointer
			decoded, decodeErr = s.decode(&stored)
			return decodeErr == nil && yield(stored.ID, decoded)
		})
		return cmp.Or(err, decodeErr)
	})
}

func (s *namedState) query(ctx context.Context, key []byte, id string) (codecs.Pointer, error) {
	p, err := s.m.ownershipOfKey(key)
	if err != nil {
		return nil, err
	}
	decoded, _, err := s.queryIn(ctx, p, key, id)
	return decoded, err
}

func (s *namedState) queryIn(ctx context.Context, p *Partition, key []byte, id string) (decoded codecs.Pointer, source int64, err error) {
	stored, err := p.tracker.QueryValue(ctx, &s.State, key, id)
	if err = cmp.Or(s.err, err); err == nil {
		decoded, err = s.decode(&stored)
	}
	if err != nil {
		return nil, 0, s.named(fmt.Errorf("%v: %w", p, err))
	}
	return decoded, stored.Source, nil
}

func (s *namedState) Module() *Module { return s.m }

// QueryIn returns the plain value of a key in any partition, and its source offset.
func (s *namedState) QueryIn(ctx context.Context, p *Partition, key string) (value any, found bool, source int64, err error) {
	decoded, source, err := s.queryIn(ctx, p, []byte(key), "")
	if decoded == nil {
		return nil, false, source, err
	}
	return reflect.ValueOf(decoded).Elem().Interface(), true, source, nil
}

// decode returns nil if there is no value, or it cannot be decoded.
func (s *namedState) decode(stored *pollloop.Value) (codecs.Pointer, error) {
	if stored.Data == nil {
		return nil, nil
	}
	version, err := s.versionOf(stored)
	if err != nil {
		return nil, err
	}

	decoded, err := s.codec.Decode(stored.Data, version)
	if err != nil {
		return nil, fmt.Errorf("the stored value is no %v: %w", s.codec.Type(), err)
	}
	return decoded, nil
}

func (s *namedState) versionOf(stored *pollloop.Value) (int, error) {
	tag := format.LastHeader(stored.Headers, format.FlowCodec)
	if string(tag) == string(format.LastHeader(s.headers, format.FlowCodec)) {
		return s.codec.Version(), nil
	}
	return codecs.VersionOf(s.codec, cmp.Or(string(tag), format.DefaultNamedCodec))
}

// encode fills in the data and the headers of a value that replaces one of r's key.
func (s *namedState) encode(t *pollloop.Tracker, r *kgo.Record, value codecs.Pointer, to *pollloop.Value) error {
	storedVersion := 0
	if s.writesOlder {
		stored, err := t.GetValue(r, &s.State, to.ID)
		if stored.Data != nil {
			storedVersion, err = s.versionOf(&stored)
		}
		if err != nil {
			return err
		}
	}

	data, version, err := codecs.Encode(s.codec, value, storedVersion)
	if data == nil {
		data = []byte{} // nil would delete the value
	}
	to.Data = data
	to.Headers = s.headers
	if version != s.codec.Version() {
		to.Headers = s.headersOf(version)
	}
	return err
}

func (s *namedState) headersOf(version int) []kgo.RecordHeader {
	tag := codecs.Tag(s.codec, version)
	if string(tag) == format.DefaultNamedCodec {
		return nil
	}
	return []kgo.RecordHeader{{Key: format.FlowCodec, Value: tag}}
}
