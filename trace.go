package persistence

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/restore"
)

// Trace is told what the library does, for metrics and tests. Every field may
// be nil. The functions are called from the goroutine that does the work, some
// of them with a transaction open: they must be quick, safe for concurrent use,
// and must not call the library. The structs may gain fields.
type Trace struct {
	// TakenOver is called when an ownership is ready, before its handler.
	TakenOver func(TakeoverInfo)
	// Mismatch is called for each disagreement that a takeover or a recovery
	// finds between committed offset, snapshots and input.
	Mismatch func(MismatchInfo)
	// GivenUp is called when an ownership is over.
	GivenUp func(GiveUpInfo)
	// RecoveryStarted, RecoveryProgress (every 5 s) and RecoveryDone follow each reading of a
	// partition's snapshots: by Recover, and by a takeover that has to compare or to rebuild them.
	RecoveryStarted  func(RecoveryInfo)
	RecoveryProgress func(RecoveryInfo)
	RecoveryDone     func(RecoveryInfo)
	// Transaction is called after each group-committed transaction, whatever
	// became of it.
	Transaction func(TransactionInfo)
	// FenceSurvived is called when a transaction that was refused under one
	// generation committed under a newer one: the partition stayed here.
	FenceSurvived func(FenceInfo)
	// Fenced is called when an ownership ends because it stayed refused, or because
	// somebody else has committed since.
	Fenced func(FenceInfo)
	// HandlerStuck is called once for each time that a handler is found stuck:
	// see HandlerTimeout.
	HandlerStuck func(HandlerStuckError)
	// ProducerRenewed is called when a partition's producer was replaced,
	// which aborts whatever it had open.
	ProducerRenewed func(RenewInfo)
	// OffsetsCommitted is called after a partition's offset was committed alone, without
	// snapshots or outputs: at a takeover, where a write has nothing else, and at a
	// CommitInterval.
	OffsetsCommitted func(OffsetsInfo)
	// MergeWaitExpired is called each time Poll stops waiting for an open transaction on an input: see MergeWait.
	MergeWaitExpired func(MergeWaitInfo)
}

// and tells both, and has a function in each field, so that nobody asks whether there is one.
func (t Trace) and(u Trace) Trace {
	return Trace{
		TakenOver:        both(t.TakenOver, u.TakenOver),
		Mismatch:         both(t.Mismatch, u.Mismatch),
		GivenUp:          both(t.GivenUp, u.GivenUp),
		RecoveryStarted:  both(t.RecoveryStarted, u.RecoveryStarted),
		RecoveryProgress: both(t.RecoveryProgress, u.RecoveryProgress),
		RecoveryDone:     both(t.RecoveryDone, u.RecoveryDone),
		Transaction:      both(t.Transaction, u.Transaction),
		FenceSurvived:    both(t.FenceSurvived, u.FenceSurvived),
		Fenced:           both(t.Fenced, u.Fenced),
		HandlerStuck:     both(t.HandlerStuck, u.HandlerStuck),
		ProducerRenewed:  both(t.ProducerRenewed, u.ProducerRenewed),
		OffsetsCommitted: both(t.OffsetsCommitted, u.OffsetsCommitted),
		MergeWaitExpired: both(t.MergeWaitExpired, u.MergeWaitExpired),
	}
}

func both[T any](first, second func(T)) func(T) {
	switch {
	case first == nil && second == nil:
		return func(T) {}
	case first == nil:
		return second
	case second == nil:
		return first
	}
	return func(told T) {
		first(told)
		second(told)
	}
}

// Follow has t told of what the module does, besides the Trace of its options, for what is made around
// a module, like metrics. It must come before Run, and may come more than once.
func (m *Module) Follow(t Trace) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.handler != nil {
		return errors.New("persistence: cannot add a trace after Run; call AddTrace or Follow before Run")
	}
	m.cfg.trace = m.cfg.trace.and(t)
	return nil
}

// TakeoverInfo describes a takeover.
type TakeoverInfo struct {
	Topic         string
	Partition     int32
	Generation    int32
	Resume        int64  // the input offset that processing resumes from
	ResumeFrom    string // "committed", "snapshots", "start policy" or "input start"
	HighWatermark int64  // of the snapshot partition
	Took          time.Duration
}

// MismatchInfo describes a mismatch and what is done about it.
type MismatchInfo struct {
	*MismatchError
	Choice Choice
}

// GiveUpInfo describes the end of an ownership. Reason is ErrRevoked, ErrLost,
// ErrFenced or ErrClosed, possibly wrapped, or what the handler gave to RefusePartition.
type GiveUpInfo struct {
	Topic     string
	Partition int32
	Reason    error
	Took      time.Duration
}

// RecoveryInfo describes a recovery, so far or in the end.
type RecoveryInfo struct {
	Topic      string // snapshot topic
	Partition  int32
	Start      int64 // of the log when the recovery began; -1: not known yet
	Position   int64 // behind what was read
	Target     int64 // the high watermark up to which everything is read; -1: not known yet
	Records    int64 // delivered, deletions included
	Tombstones int64 // of them, deletions
	Keyless    int64 // skipped
	Bytes      int64 // as fetched
	Restarts   int   // times the read started over because deleted keys may have been delivered
	Took       time.Duration
	Err        error
}

// Left estimates the time that is left from the offsets passed so far, 0 where
// there is nothing to go by. Offsets are not records: a compacted log has gaps.
func (i RecoveryInfo) Left() time.Duration { return restore.Progress(i).Left() }

// TransactionInfo describes one group-committed transaction.
type TransactionInfo struct {
	Topic      string
	Partition  int32
	Generation int32
	Writes     int // callers answered by it
	Records    int // snapshots and outputs
	Offset     int64
	Attempts   int
	Took       time.Duration
	Err        error

	batch *[]*commit.Write // a pointer, since programs may compare the struct
}

// Contexts gives the contexts of the events that the transaction is about: of the outputs, of Batch.Through
// and of Batch.Events. kgo's hooks set them, such as those of kotel; without any there are none. Some may
// come more than once. It must not be called after Trace.Transaction has returned.
func (i TransactionInfo) Contexts() iter.Seq[context.Context] {
	return func(yield func(context.Context) bool) {
		if i.batch == nil {
			return
		}
		for _, w := range *i.batch {
			for _, o := range w.Outputs {
				if o.Context != nil && !yield(o.Context) {
					return
				}
			}
			for _, e := range w.Events {
				if !yield(e) {
					return
				}
			}
		}
	}
}

// FenceInfo describes a refused generation. Current is the generation read
// last; it equals Refused if none newer came.
type FenceInfo struct {
	Topic     string
	Partition int32
	Refused   int32
	Current   int32
	Waited    time.Duration
	Err       error
}

// RenewInfo describes the replacement of a producer.
type RenewInfo struct {
	Topic         string
	Partition     int32
	ProducerID    int64
	ProducerEpoch int16
	Reason        error
	Took          time.Duration
}

// OffsetsInfo describes a commit of an offset alone. Offsets is empty if it failed.
type OffsetsInfo struct {
	Topic      string
	Generation int32
	Offsets    map[int32]int64
	Took       time.Duration
	Err        error
}
