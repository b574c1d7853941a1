package flow

import (
	"bytes"
	"fmt"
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

func (e *entry[S]) timers() []timer {
	if e.scheduled == nil {
		return nil
	}
	return e.scheduled.timers
}

// clone is a copy for a codec that makes its state of the bytes themselves.
func (p *encodedState) clone() *encodedState { return &encodedState{bytes.Clone(p.data), p.version} }
