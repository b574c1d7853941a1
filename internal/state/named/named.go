// Package named implements persistence.State without its type. It checks the declarations, and encodes and decodes the values,
// which package pollloop stores.
package named

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Module is what a State needs of its module.
type Module interface {
	// TrackerOf returns the tracker of the ownership that ctx belongs to, or nil. It also fails if that ownership accepts no more calls.
	TrackerOf(ctx context.Context) (*pollloop.Tracker, error)
	// MarkIfReleased makes an error match ErrNotOwned if the partition's release has caused it.
	MarkIfReleased(t *pollloop.Tracker, err error) error
}

// State is one named state. It is safe for concurrent use once the loop has started.
type State struct {
	Stored pollloop.State

	module Module
	codec  codecs.Untyped
	err    error // set until Declare has succeeded

	headers     []kgo.RecordHeader // of a value with the codec's version
	writesOlder bool               // the version of a value depends on that of the previous one
}

// ExpiryFunc is the argument of OnExpiry.
type ExpiryFunc func(r *kgo.Record, id string, value codecs.Pointer) error

// maxStates keeps format.Metadata.States short.
const maxStates = 64

var (
	validName = regexp.MustCompile(`^[A-Za-z0-9._-]{1,64}$`)

	errNotDeclared = errors.New("the state was not declared before the loop")
	errNoOnExpiry  = errors.New("a deadline needs a call of OnExpiry before the loop; pass nil if due values only have to be deleted")
)

// New returns a state whose methods fail until Declare has succeeded.
func New(module Module, name string, codec codecs.Untyped) *State {
	return &State{Stored: pollloop.State{Name: name, Prefix: format.StatePrefix(name), Codec: codec}, module: module, codec: codec, err: errNotDeclared}
}

// Declare checks the state, and adds it to all. codecCount is the number of codecs that the program has passed.
func (s *State) Declare(all *pollloop.Declarations, codecCount int) error {
	name := s.Stored.Name
	if err := checkName(all, name); err != nil {
		return err
	}
	if err := checkCodec(s.codec, codecCount); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}

	s.err = nil
	s.headers = s.headersOf(s.codec.Version())
	s.writesOlder = codecs.WritesOlder(s.codec)
	if all.States == nil {
		all.States = make(map[string]*pollloop.State)
	}
	all.States[name] = &s.Stored
	return nil
}

// Drop implements Module.DropState.
func Drop(all *pollloop.Declarations, name string) error {
	if err := checkName(all, name); err != nil {
		return err
	}
	all.Dropped = append(all.Dropped, name)
	return nil
}

func checkName(all *pollloop.Declarations, name string) error {
	if !validName.MatchString(name) {
		return fmt.Errorf("the name %.80q must have 1 to 64 ASCII letters, digits, '.', '_' or '-'", name)
	}
	if all.States[name] != nil || slices.Contains(all.Dropped, name) {
		return fmt.Errorf("the name %q was passed to State or DropState before", name)
	}
	if len(all.States)+len(all.Dropped) == maxStates {
		return fmt.Errorf("%s: a module can have at most %d states; for more values, use Sub", name, maxStates)
	}
	return nil
}

func checkCodec(codec codecs.Untyped, count int) error {
	if count > 1 || codec == nil {
		return errors.New("pass one codec, or none for JSON")
	}
	return errors.Join(codecs.Check(codec), codecs.CheckLossless(codec))
}

// OnExpiry gives the state deadlines. fn may be nil.
func (s *State) OnExpiry(fn ExpiryFunc) error {
	if s.Stored.Expire != nil {
		return fmt.Errorf("it was called twice for the state %q", s.Stored.Name)
	}
	s.Stored.Expire = func(r *kgo.Record, id string) error { return s.expire(r, id, fn) }
	return nil
}

func (s *State) expire(r *kgo.Record, id string, fn ExpiryFunc) error {
	if fn == nil {
		return s.Put(r, id, nil, nil)
	}

	value, err := s.Get(r, id)
	if err == nil {
		err = s.Put(r, id, nil, nil)
	}
	if err != nil {
		return err
	}
	return fn(r, id, value)
}

// inCall runs a method with the tracker of a record's ownership, and makes its error fail the record's call.
func (s *State) inCall(r *kgo.Record, method func(*pollloop.Tracker) error) error {
	if r == nil {
		return s.withName(errors.New("the record is nil"))
	}
	t, err := s.module.TrackerOf(r.Context)
	if t == nil {
		return s.withName(err)
	}

	if err = cmp.Or(err, s.err); err == nil {
		err = method(t)
	}
	if err != nil {
		err = s.withName(s.module.MarkIfReleased(t, err))
		t.FailCall(r.Context, err)
	}
	return err
}

func (s *State) withName(err error) error {
	return fmt.Errorf("persistence: state %q: %w", s.Stored.Name, err)
}

// Get returns nil if the record's key has no such value.
func (s *State) Get(r *kgo.Record, id string) (decoded codecs.Pointer, err error) {
	err = s.inCall(r, func(t *pollloop.Tracker) error {
		stored, err := t.GetValue(r, &s.Stored, id)
		if err == nil {
			decoded, err = s.decode(&stored)
		}
		return err
	})
	return decoded, err
}

// Put deletes the value if value is nil. Otherwise it keeps the value's deadline if deadline is nil.
func (s *State) Put(r *kgo.Record, id string, value codecs.Pointer, deadline *time.Time) error {
	return s.inCall(r, func(t *pollloop.Tracker) error {
		next := pollloop.Value{ID: id}
		if value == nil {
			return t.PutValue(r, &s.Stored, &next, 0)
		}

		millis, err := s.storedDeadline(deadline)
		if err != nil {
			return err
		}
		if err := s.encode(t, r, value, &next); err != nil {
			return err
		}
		return t.PutValue(r, &s.Stored, &next, millis)
	})
}

// storedDeadline converts an argument of Put to one of pollloop.Tracker.PutValue.
func (s *State) storedDeadline(deadline *time.Time) (int64, error) {
	switch {
	case deadline == nil:
		return pollloop.KeepDeadline, nil
	case s.Stored.Expire == nil:
		return 0, errNoOnExpiry
	case deadline.After(time.UnixMilli(format.EndOfTime)):
		return format.EndOfTime, nil
	case deadline.Before(time.UnixMilli(1)):
		return 0, fmt.Errorf("the deadline %v is not after 1970, so it has probably not been set; for a value without one, use Delete and Put", deadline.UTC())
	}
	return deadline.UnixMilli(), nil
}

func (s *State) All(r *kgo.Record, yield func(id string, value codecs.Pointer) bool) error {
	return s.inCall(r, func(t *pollloop.Tracker) (decodeErr error) {
		err := t.ScanValues(r, &s.Stored, func(stored pollloop.Value) bool {
			var decoded codecs.Pointer
			decoded, decodeErr = s.decode(&stored)
			return decodeErr == nil && yield(stored.ID, decoded)
		})
		return cmp.Or(err, decodeErr)
	})
}

// Query returns a committed value of a partition, or nil, and its source offset.
func (s *State) Query(ctx context.Context, t *pollloop.Tracker, key []byte, id string) (decoded codecs.Pointer, source int64, err error) {
	stored, err := t.QueryValue(ctx, &s.Stored, key, id)
	if err = cmp.Or(s.err, err); err == nil {
		decoded, err = s.decode(&stored)
	}
	if err != nil {
		return nil, 0, s.withName(err)
	}
	return decoded, stored.Source, nil
}

// decode returns nil if there is no value, or it cannot be decoded.
func (s *State) decode(stored *pollloop.Value) (codecs.Pointer, error) {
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

func (s *State) versionOf(stored *pollloop.Value) (int, error) {
	tag := format.LastHeader(stored.Headers, format.FlowCodec)
	if string(tag) == string(format.LastHeader(s.headers, format.FlowCodec)) {
		return s.codec.Version(), nil
	}
	return codecs.VersionOf(s.codec, cmp.Or(string(tag), format.DefaultNamedCodec))
}

// encode fills in the data and the headers of a value that replaces one of r's key.
func (s *State) encode(t *pollloop.Tracker, r *kgo.Record, value codecs.Pointer, to *pollloop.Value) error {
	storedVersion := 0
	if s.writesOlder {
		stored, err := t.GetValue(r, &s.Stored, to.ID)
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

func (s *State) headersOf(version int) []kgo.RecordHeader {
	tag := codecs.Tag(s.codec, version)
	if string(tag) == format.DefaultNamedCodec {
		return nil
	}
	return []kgo.RecordHeader{{Key: format.FlowCodec, Value: tag}}
}
