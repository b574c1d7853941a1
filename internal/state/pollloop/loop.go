// Package pollloop serves programs that finish polled records one by one: with Module.ProcessSequentially,
// Module.ProcessAtomically or Module.Process, in a loop around Module.Poll, or in a handler. A [Kind] says which of these drives
// a module. Flows track their records themselves.
//
// A [Loop] passes the records of all ownerships to Module.Poll. Each ownership has a [Tracker], which follows a
// record from the poll to Done (tracker.go), answers Module.Recover (lookup.go), checks writes against those
// reads (keyorder.go), and holds submitted batches (submit.go).
//
// A [Processor] does the polling itself, and runs a [Call] of the program's function for each record (runner.go).
// Each snapshot of a call says which records its state contains (writers.go). There are three kinds of calls:
//
//   - Under ProcessSequentially, one call follows another (sequence.go). A call collects its writes (atomic.go), and submits
//     them as one batch (atomic_commit.go).
//   - ProcessAtomically runs the same calls concurrently (dispatcher.go), and checks them against each other (atomic_conflicts.go).
//   - Process uses the dispatcher too. Its batches commit while the call runs, so guards check each of them (callbatch.go,
//     access.go, replay.go, retry.go and listneed.go).
//
// # Terms
//
// A state "contains" a record if the record's effect is already part of the state. A record's "own state" is
// the state whose key equals the record's key. An "update" is a write that is based on a read of the same
// state; any other write is "blind". The "progress list" is committed with an input's offset, and says which
// records above that offset are begun or finished; see package progress.
//
// The subfolders have the order, the conflicts and the cached state of such programs' calls.
package pollloop

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// Loop is what the trackers of one module share. The zero value is ready for concurrent use.
type Loop struct {
	Polls             stall.Calls  // the calls of Poll
	BlockingRecovers  stall.Calls  // the calls of Recover that block the loop, and so possibly all partitions
	BlockingPartition atomic.Int32 // the partition of the newest of BlockingRecovers

	kind       Kind              // set by Start
	handoff    *consumer.Handoff // passes the ownerships' records to Poll; nil for any other kind
	serving    sync.Map          // set of the *Tracker in Serve
	ownerships atomic.Int32      // the number of ownerships that have not ended
	warned     hazardWarnings
	warnings   sync.Map // the set of the messages that were passed to isFirstWarning

	pollSteps           keyorder.Polls                  // counts the starts and ends of Poll, for the trackers' order checks
	ctx                 atomic.Pointer[context.Context] // the context of the newest Poll
	stopped             atomic.Bool                     // the last Poll has ended because its context was canceled
	skippedBackpressure atomic.Bool                     // Submit has stopped waiting for room, so Poll must wait instead
	usesRecover         atomic.Bool                     // the loop has called Recover
	usesContexts        atomic.Bool                     // see NoteContextUse
}

// Start declares which method drives the module. Call it once, before any tracker exists.
func (l *Loop) Start(kind Kind) {
	l.kind = kind
	if kind == Poll {
		l.handoff = consumer.NewHandoff()
	}
	if kind != Run {
		l.NoteContextUse()
	}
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
