package flow

import (
	"fmt"
	"reflect"
	"time"

	"github.com/kafkafence/persistence"
)

// entry is what a worker keeps of a key at rest. There may be millions, so what only a
// changed key needs is in its change.
type entry[S any] struct {
	source    int64         // see "What a key's state says" in worker.go; -1: nothing
	state     *S            // nil: there is none, or it is in stored
	encoded   *encodedState // a state as it was read, until it is needed
	scheduled *keyTimers    // nil: no timers
}

// encodedState is an encoded state.
type encodedState struct {
	data    []byte
	version int
}

// unreadableVersion is the version of a state that another release has to read; its data are the tag.
const unreadableVersion = 0

// checkReadable says why a key's recovered state cannot be read.
func (e *entry[S]) checkReadable(c Codec[S], key string) error {
	if e.encoded == nil || e.encoded.version != unreadableVersion {
		return nil
	}
	_, err := versionOf(c, string(e.encoded.data))
	return fmt.Errorf("flow: key %q: %w", key, err)
}

func (e *entry[S]) exists() bool { return e.state != nil || e.encoded != nil }

// entryFromSnapshot makes an entry of a snapshot, which has a value.
func entryFromSnapshot[S any](c Codec[S], s persistence.Snapshot) (e *entry[S], timers []timer, err error) {
	tag := ""
	for _, h := range s.Headers {
		switch h.Key {
		case codecHeader:
			tag = string(h.Value)
		case timersHeader:
			if timers, err = parseTimers(string(h.Value)); err != nil {
				return nil, nil, fmt.Errorf("flow: snapshot %d, key %q: header %s %q: %w", s.LogOffset, s.Key, timersHeader, h.Value, err)
			}
		}
	}
	version, err := versionOf(c, tag)
	if err != nil { // a later snapshot may replace it
		return &entry[S]{source: s.SourceOffset, encoded: &encodedState{[]byte(tag), unreadableVersion}}, timers, nil
	}
	return &entry[S]{source: s.SourceOffset, encoded: &encodedState{s.Value, version}}, timers, nil
}

// isShallowCopySafe reports whether a copy of a value shares nothing that can be changed with it.
func isShallowCopySafe(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Array:
		return isShallowCopySafe(t.Elem())
	case reflect.Struct:
		if t == reflect.TypeFor[time.Time]() {
			return true
		}
		for i := range t.NumField() {
			if !isShallowCopySafe(t.Field(i).Type) {
				return false
			}
		}
		return true
	case reflect.String:
		return true
	default:
		return t.Kind() <= reflect.Complex128 && t.Kind() != reflect.Invalid
	}
}
