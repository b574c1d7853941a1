package engine

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/link"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/usercode"
)

// stateCodec converts a key's state to and from snapshots and checkpoints with the user's Codec, whose
// panics it returns as errors. It is immutable. Callers need exclusive access to the key.
type stateCodec struct {
	codec           codecs.Untyped
	shallowCopySafe bool               // assigning a state makes an independent copy
	headers         []kgo.RecordHeader // shared by snapshots of the current version
	timerDelay      []byte             // the value of format.FlowTimerDelay, or nil
}

func newStateCodec(c codecs.Untyped) stateCodec {
	return stateCodec{
		codec:           c,
		shallowCopySafe: codecs.IsShallowCopySafe(c.Type()),
		headers:         []kgo.RecordHeader{{Key: format.FlowCodec, Value: codecs.Tag(c, c.Version())}},
	}
}

// snapshot encodes the state and timers of a changed key, or a tombstone if it has neither state nor waiting
// events. newerVersion comes from stateStore.newerVersion.
func (sc *stateCodec) snapshot(ch *change, newerVersion int, collections *entries.Set) (persistence.Snapshot, error) {
	e := ch.entry
	s := persistence.Snapshot{Key: []byte(ch.key), SourceOffset: e.source}
	if e.onlyWaits() {
		s.Value, s.Headers = []byte{}, sc.withTimers([]kgo.RecordHeader{{Key: format.FlowCodec}}, e.timers())
	}
	if !e.exists() {
		return s, nil
	}
	switch {
	case ch.encoded != nil:
	case e.encoded != nil: // only timers or source offsets changed, so the codec is not needed
		ch.encoded, ch.version = bytes.Clone(e.encoded.data), e.encoded.version
	default:
		if err := sc.encodeChange(ch, newerVersion); err != nil {
			return s, fmt.Errorf("state cannot be encoded: %w", err)
		}
	}
	if s.Value = ch.encoded; s.Value == nil {
		s.Value = []byte{} // nil would delete the key
	}
	s.Headers = sc.headers
	if ch.version != sc.codec.Version() {
		s.Headers = []kgo.RecordHeader{{Key: format.FlowCodec, Value: codecs.Tag(sc.codec, ch.version)}}
	}
	if timers := e.timers(); len(timers) > 0 {
		s.Headers = sc.withTimers(s.Headers, timer.InHeader(timers, collections))
		ch.manyTimers = collections.Len(entries.Unwritten) > 0
	}
	return s, nil
}

// withTimers returns a copy of a snapshot's codec header, followed by the headers for the key's timers.
func (sc *stateCodec) withTimers(codec []kgo.RecordHeader, timers []timer.Timer) []kgo.RecordHeader {
	headers := append(slices.Clip(codec), kgo.RecordHeader{Key: format.FlowTimers, Value: timer.Format(timers)})
	if sc.timerDelay == nil {
		return headers
	}
	if timer.DueAt(timers, timer.Waiting) != 0 {
		headers[0].Value = append(slices.Clip(headers[0].Value), format.WaitingSuffix...)
	}
	return append(headers, kgo.RecordHeader{Key: format.FlowTimerDelay, Value: sc.timerDelay})
}

// keepEncoding is encodeResult for a step that leaves the state as it is, but must write the snapshot. It calls the
// codec only if needSize is set, which requires the call's checkpoint.
func (sc *stateCodec) keepEncoding(c *call, needSize bool) {
	switch ch := c.change; {
	case ch != nil && ch.encoded != nil:
		c.encoded, c.encodedVersion = ch.encoded, ch.version
	case !needSize:
	case c.before.encoded != nil:
		c.encoded, c.encodedVersion = c.before.encoded.data, c.before.encoded.version
	case c.entry.state != nil:
		same := change{entry: c.entry}
		_ = sc.encodeChange(&same, c.version) // an error counts only when the state is written
		c.encoded, c.encodedVersion = same.encoded, same.version
	}
}

// encodeChange stores the encoding of a key's decoded state in its change, unless that fails.
func (sc *stateCodec) encodeChange(ch *change, newerVersion int) error {
	return usercode.Guard(func() error {
		data, version, err := codecs.Encode(sc.codec, ch.entry.state, newerVersion)
		if err == nil {
			ch.encoded, ch.version = data, version
		}
		return err
	})
}

// encodeResult encodes the state that a call produced, so that an encoding error counts as a failure
// of that call.
func (sc *stateCodec) encodeResult(c *call) error {
	if c.k.deleted || !c.k.hasEffect() || c.k.readOnly() {
		return nil
	}
	return usercode.Guard(func() (err error) {
		c.encoded, c.encodedVersion, err = codecs.Encode(sc.codec, c.k.State, c.version)
		return err
	})
}

// checkpoint captures the key of a call in a form that in-place changes to the state cannot affect.
func (sc *stateCodec) checkpoint(c *call) (s checkpoint, err error) {
	e := c.entry
	s.source, s.secondary, s.newerVersion, s.timers, s.collections = e.source, c.secondary, c.version, e.timers(), c.scope.collections
	s.sequence = e.sequence
	switch ch := c.change; {
	case e.encoded != nil:
		s.encoded = e.encoded
	case e.state == nil:
	case sc.shallowCopySafe:
		s.state = sc.codec.Clone(e.state)
	case ch != nil && ch.encoded != nil:
		s.encoded = &encodedState{ch.encoded, ch.version}
	default:
		var data []byte
		var version int
		err := usercode.Guard(func() (err error) {
			data, version, err = codecs.Encode(sc.codec, e.state, c.version)
			return err
		})
		if err != nil {
			return s, fmt.Errorf("flow: key %q: state cannot be encoded: %w", c.key, err)
		}
		s.encoded = &encodedState{data, version}
	}
	return s, nil
}

// decode decodes the state of a call's key, if it is still encoded. Set preserveBytes if a
// checkpoint shares the encoded bytes.
func (sc *stateCodec) decode(c *call, preserveBytes bool) error {
	e := c.entry
	if e.encoded == nil {
		return nil
	}
	data := e.encoded.data
	if preserveBytes && !sc.shallowCopySafe {
		data = bytes.Clone(data) // the decoded state may alias its input
	}
	var state codecs.Pointer
	err := usercode.Guard(func() (err error) {
		state, err = sc.codec.Decode(data, e.encoded.version)
		return err
	})
	if err != nil {
		return fmt.Errorf("flow: key %q: snapshot of version %d cannot be decoded: %w", c.key, e.encoded.version, err)
	}
	c.version = e.encoded.version
	e.state, e.encoded = state, nil
	return nil
}

// entryFromSnapshot converts a recovered snapshot, which must not be a tombstone, without decoding
// the state.
func entryFromSnapshot(c codecs.Untyped, s persistence.Snapshot) (e *entry, timers []timer.Timer, err error) {
	tag := ""
	var sequence *link.Sequence
	for _, h := range s.Headers {
		switch h.Key {
		case format.FlowCodec:
			tag = string(h.Value)
		case format.FlowSequence:
			if sequence, err = link.ParseSequence(h.Value); err != nil {
				return nil, nil, fmt.Errorf("flow: snapshot %d, key %q: %w", s.LogOffset, s.Key, err)
			}
		case format.FlowTimers:
			if timers, err = timer.Parse(string(h.Value)); err != nil {
				return nil, nil, fmt.Errorf("flow: snapshot %d, key %q: header %s %q: %w", s.LogOffset, s.Key, format.FlowTimers, h.Value, err)
			}
		}
	}
	if tag == format.WaitingSuffix {
		return &entry{source: s.SourceOffset, sequence: sequence}, timers, nil
	}
	version, err := codecs.VersionOf(c, tag)
	if err != nil { // not an error yet, because a later snapshot may replace this one
		return &entry{source: s.SourceOffset, encoded: &encodedState{[]byte(tag), unreadableVersion}}, timers, nil
	}
	return &entry{source: s.SourceOffset, encoded: &encodedState{s.Value, version}, sequence: sequence}, timers, nil
}

func snapshotOfRow(row replica.Row) persistence.Snapshot {
	return persistence.Snapshot{Key: row.Key, Value: row.Value, SourceOffset: row.Source, Headers: row.Headers, LogOffset: row.Offset}
}

// entryFromRow is entryFromSnapshot for a key's newest row, which may be a tombstone. It fails if the codec
// cannot read the row.
func entryFromRow(c codecs.Untyped, row replica.Row) (*entry, []timer.Timer, error) {
	if row.Value == nil {
		return &entry{source: row.Source}, nil, nil
	}
	e, timers, err := entryFromSnapshot(c, snapshotOfRow(row))
	if err == nil {
		err = e.checkReadable(c, string(row.Key))
	}
	return e, timers, err
}

// parseCollections returns the collections that a snapshot lists, without their entries.
func parseCollections(s persistence.Snapshot) (*entries.Set, error) {
	set, err := entries.Parse(s.Headers)
	if err != nil {
		return nil, fmt.Errorf("flow: snapshot %d, key %q: %w", s.LogOffset, s.Key, err)
	}
	return set, nil
}

// classifyRecoveryError converts a recovery error into the error that the partition handler returns. If the
// snapshots need a different codec or release, only that partition is refused and the others keep
// running.
func classifyRecoveryError(err error) error {
	if errors.Is(err, persistence.ErrStateless) {
		return fmt.Errorf("flow: %w: a flow needs persistence.SnapshotTopic; without state, use Transform", err)
	}
	if errors.Is(err, codecs.ErrNewerSnapshot) || errors.Is(err, codecs.ErrOtherCodec) || errors.Is(err, format.ErrUnknownKind) || errors.Is(err, errWaitingEvents) {
		return persistence.RefusePartition(err)
	}
	return err
}
