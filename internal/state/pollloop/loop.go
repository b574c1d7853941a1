package pollloop

import (
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/kafka/placement"
)

// Loop is what the trackers of one module share. The zero value is ready for concurrent use.
type Loop struct {
	kind Kind // Start sets it, before any tracker exists

	serving      sync.Map     // the set of the *Tracker that a Processor is serving
	ownerships   atomic.Int32 // the number of ownerships that have not ended
	usesRecover  atomic.Bool  // the program has called Module.Recover
	usesContexts atomic.Bool  // the program finds ownerships by their contexts, so a record's context ends with its ownership

	misplaced placement.KeyShapes // of the states that lie outside the partitions of their keys

	warnings sync.Map       // the set of the messages that were passed to isFirstWarning
	warned   hazardWarnings // which warnings of OrderChecks have been logged
}

// Start declares which method drives the module. Call it once, before any tracker exists.
func (l *Loop) Start(kind Kind) { l.kind = kind }

// NoteContextUse records that the program uses contexts to identify ownerships, so that a record's context must
// be canceled when its ownership ends. It runs for every record, and therefore avoids writing to the shared
// flag once the flag is set.
func (l *Loop) NoteContextUse() {
	if !l.usesContexts.Load() {
		l.usesContexts.Store(true)
	}
}

// isFirstWarning reports whether the member has yet to log a message, and notes that it now does.
func (l *Loop) isFirstWarning(message string) bool {
	_, found := l.warnings.LoadOrStore(message, nil)
	return !found
}

// recoverAllPartitions starts the recoveries of all partitions at the module's first Recover. They then run
// concurrently, whereas the program would otherwise wait for one after the other.
func (l *Loop) recoverAllPartitions() {
	if calledBefore := l.usesRecover.Swap(true); calledBefore {
		return
	}
	for t := range l.serving.Range {
		t.(*Tracker).startRecovery()
	}
}
