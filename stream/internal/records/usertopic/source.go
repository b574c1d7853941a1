package usertopic

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// Source is a stream.Source without its value type.
type Source struct {
	Topic                     string
	Codec                     *coding.Codec
	KeyCodecs                 []*coding.Codec // those that decode its keys, one for each type
	Tombstone                 func(key []byte) (any, error)
	TimeOf                    func(untyped.Event) (time.Time, error)
	Wait, Grace               time.Duration
	MaxClockSkew, IdleTimeout time.Duration
	HasArrivalTime            bool
}

// ChecksWallClock reports whether MaxClockSkew is measured from the member's clock.
func (s *Source) ChecksWallClock() bool { return s.TimeOf == nil && s.MaxClockSkew != 0 }

// HasWaitOrGrace reports whether the user has chosen how long the job waits for events that are out of order.
func (s *Source) HasWaitOrGrace() bool { return s.Grace > 0 || s.Wait > 0 }

// DefaultWait applies to a source with neither Wait nor Grace.
const DefaultWait = 5 * time.Second

// Settings returns the settings that messages about a source depend on.
func (s *Source) Settings() wording.SourceSettings {
	o := wording.SourceSettings{Topic: s.Topic, Wait: s.Wait, Grace: s.Grace, IdleTimeout: s.IdleTimeout}
	if s.Wait == 0 && s.Grace == 0 && !s.HasArrivalTime {
		o.DefaultWait = DefaultWait
	}
	return o
}

func (s *Source) AddKeyCodec(codec *coding.Codec) {
	hasSameType := func(other *coding.Codec) bool { return other.ValueType == codec.ValueType }
	if !slices.ContainsFunc(s.KeyCodecs, hasSameType) {
		s.KeyCodecs = append(s.KeyCodecs, codec)
	}
}

// KeyReaders describes the source's key codecs for the monitor of misreads.
func (s *Source) KeyReaders() (readers []misread.KeyReader) {
	for _, codec := range s.KeyCodecs {
		readers = append(readers, misread.KeyReader{Type: codec.ValueType, Document: codec.KeyDocument})
	}
	return readers
}

// canonicalValue is a value with its canonical JSON, on its way from Timestamp to ReadCanonical.
type canonicalValue struct {
	value     any
	canonical exactjson.Canonical
}

// Timestamp returns the event time of a record. If Source.Time needs the decoded value, Timestamp returns
// that value too. The caller passes it on in Input.Decoded, so that the record is decoded only once.
func (s *Source) Timestamp(record *kgo.Record) (at time.Time, decoded any, err error) {
	if s.HasArrivalTime {
		return time.Now(), nil, nil
	}
	if s.TimeOf == nil {
		return record.Timestamp, nil, nil
	}

	var e untyped.Event
	var canonical exactjson.Canonical
	err = usercode.Guard(func() (err error) { // the caller would blame a codec's panic on Source.Time
		e, canonical, err = s.ReadCanonical(untyped.Input{Record: record, EventTime: record.Timestamp})
		return err
	})
	if err != nil {
		return time.Time{}, nil, call.UndecodableError{Err: err}
	}

	if s.isTombstone(record) {
		return s.tombstoneTime(record, e)
	}

	at, err = s.TimeOf(e)
	if err == nil && at.Unix() < 0 { // as for the zero time of a field that has stayed empty
		err = fmt.Errorf("stream: Source.Time returned %s; it must be in 1970 or later%s", at.UTC().Format(time.RFC3339),
			misread.ExplainEmptyFields(s.Codec.ValueType, s.Codec.Document(record.Value)))
	}
	if canonical.Exists() {
		return at, canonicalValue{e.Value, canonical}, err
	}
	return at, e.Value, err
}

// isTombstone reports whether the source takes tombstones, and a record has no value or is JSON's null.
func (s *Source) isTombstone(record *kgo.Record) bool {
	if s.Tombstone == nil {
		return false
	}
	isNull := string(record.Value) == "null" && s.Codec.Document(record.Value) != nil
	return record.Value == nil || isNull
}

// tombstoneTime is Timestamp for a tombstone, in which Source.Time may find no time. The record's timestamp is only
// an estimate: after a load of old events, it is far ahead of their times.
func (s *Source) tombstoneTime(record *kgo.Record, e untyped.Event) (at time.Time, decoded any, err error) {
	err = usercode.Guard(func() (err error) {
		at, err = s.TimeOf(e)
		return err
	})
	hasTime := err == nil && at.UnixMilli() > 0
	// A transient or fatal error does not show that the tombstone lacks a time, so it must not lead to an
	// estimate.
	if hasTime || failure.SparesRecord(err) {
		return at, e.Value, err
	}
	return record.Timestamp, call.Estimated{Decoded: e.Value}, nil
}

// ReadChecked returns the event in a record that no step has read, and checks its time as a step would.
func (s *Source) ReadChecked(record *kgo.Record) (untyped.Event, error) {
	at, decoded, err := s.Timestamp(record)
	if err != nil {
		return untyped.Event{}, err
	}

	// Source.MaxClockSkew counts from the record's timestamp, unless it has none or the source checks the wall clock.
	reference := record.Timestamp
	if s.ChecksWallClock() || s.HasArrivalTime || reference.Unix() < 0 {
		reference = time.Now()
	}
	if at.Unix() < 0 || at.Sub(reference) > cmp.Or(s.MaxClockSkew, time.Minute) {
		return untyped.Event{}, fmt.Errorf("%w: %s is before 1970, or further in the future than Source.MaxClockSkew", flow.ErrTimestamp, at.UTC().Format(time.RFC3339))
	}
	e, _, err := s.Read(untyped.Input{Record: record, EventTime: untyped.UTC(at.UnixMilli()), Decoded: decoded})
	return e, err
}

// Read is a reader that keeps every record.
func (s *Source) Read(in untyped.Input) (e untyped.Event, keep bool, err error) {
	e, _, err = s.ReadCanonical(in)
	return e, err == nil, err
}

// ReadCanonical returns the event in a record, and the canonical JSON of its value if there is one.
func (s *Source) ReadCanonical(in untyped.Input) (e untyped.Event, canonical exactjson.Canonical, err error) {
	e = untyped.Event{Value: in.Decoded, Key: in.Key, Time: in.EventTime.UTC(), Headers: in.Headers}
	// Timestamp may have decoded the value already, and wrapped it.
	switch decoded := in.Decoded.(type) {
	case canonicalValue:
		e.Value, canonical = decoded.value, decoded.canonical
	case call.Estimated:
		e.Value = decoded.Decoded
	case nil:
		e.Value, canonical, err = s.decode(in.Record)
	}
	if err != nil {
		return e, canonical, fmt.Errorf("stream: decoding a %v: %w", s.Codec.ValueType, err)
	}
	return e, canonical, nil
}

// decode returns the value of a record or tombstone, and its canonical JSON if there is one.
func (s *Source) decode(record *kgo.Record) (value any, canonical exactjson.Canonical, err error) {
	if record.Value == nil && s.Tombstone != nil {
		value, err = s.Tombstone(record.Key)
		return value, canonical, err
	}

	value, canonical, err = s.Codec.DecodeSource(record.Value)
	if err != nil {
		value, err = s.undecodable(record, err)
	}
	return value, canonical, err
}

// undecodable returns the value for a record that the codec has refused with err, or else an error with a remedy.
func (s *Source) undecodable(record *kgo.Record, err error) (any, error) {
	switch {
	case record.Value == nil:
		return nil, fmt.Errorf("the record has no value; to accept it, set Source.Tombstone: %w", err)
	case s.Tombstone != nil && errors.Is(err, exactjson.ErrNull): // a stored event can have null for a tombstone
		return s.Tombstone(record.Key)
	case errors.Is(err, exactjson.ErrNull), failure.SparesRecord(err), errors.Is(err, errdefs.ErrUnknownSchema): // no advice fits
		return nil, err
	}
	return nil, fmt.Errorf("%w%s; to accept such records, change the type or set Source.Codec", err, s.Codec.ExplainDecodeError(record.Value))
}
