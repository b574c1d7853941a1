package pollloop

import (
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/base/stall"
)

// Loop is what the trackers of one module share. The zero value is ready for concurrent use.
type Loop struct {
	// The watchdog reads these fields. Only a PollLoop sets them.
	Polls             stall.Calls  // the calls of Module.Poll
	BlockingRecovers  stall.Calls  // the calls of Recover that block the loop, and so possibly all partitions
	BlockingPartition atomic.Int32 // the partition of the newest of BlockingRecovers

	// Start sets these fields, before any tracker exists.
	kind   Kind
	driver Driver

	serving      sync.Map     // the set of the *Tracker that a Processor or a PollLoop is serving
	ownerships   atomic.Int32 // the number of ownerships that have not ended
	usesRecover  atomic.Bool  // a Processor's function or a poll loop has called Recover
	usesContexts atomic.Bool  // the program finds ownerships by their contexts, so a record's context ends with its ownership

	warnings sync.Map       // the set of the messages that were passed to isFirstWarning
	warned   hazardWarnings // which warnings of OrderChecks have been logged
}

// Driver is what drives a module: a *Processor, a *PollLoop or Handlers. They differ in whom a wait holds up.
type Driver interface {
	// beginRecover is called before a lookup that may wait for the partition's recovery, and end is called after it.
	// call is nil unless the lookup belongs to a running Call.
	beginRecover(t *Tracker, call *Call) (end func())
	// awaitRoomToSubmit applies backpressure to a batch with the given number of snapshots.
	awaitRoomToSubmit(t *Tracker, snapshots int) error
	// recoveryHint implements Tracker.RecoveryHint for a module with state.
	recoveryHint(t *Tracker, inherited bool) func() bool
}

// Start declares which method drives the module. Call it once, before any tracker exists.
func (l *Loop) Start(kind Kind, driver Driver) {
	l.kind = kind
	l.driver = driver
}

// Kind returns the argument of Start. It must not run concurrently with Start.
func (l *Loop) Kind() Kind { return l.kind }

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
