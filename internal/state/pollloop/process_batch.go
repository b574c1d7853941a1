package pollloop

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
)

// CallBatch is a batch that is written or submitted under Process. Fill in the result of NewCallBatch, and call Begin. If Begin
// returns true, write the snapshots as it has left them, and then call End. Finally call Release.
type CallBatch struct {
	Changes    []Change
	HasOutputs bool
	HasThrough bool
	IsRetry    bool // see ResolveRetry

	IsChanged bool // Begin has changed a snapshot

	method     Method
	dispatcher *dispatcher
	call       *Call     // nil for PartitionApply, or if the batch has the context of a finished record
	oneChange  [1]Change // backs Changes for the usual batch
}

var callBatches = sync.Pool{New: func() any { return new(CallBatch) }}

// NewCallBatch returns a batch with the given number of zero Changes. The caller owns it until Release.
func NewCallBatch(method Method, changes int) *CallBatch {
	b := callBatches.Get().(*CallBatch)
	b.method = method
	b.Changes = slices.Grow(b.oneChange[:0], changes)[:changes]
	return b
}

// Release clears the batch for reuse. The bytes and headers of its snapshots stay valid.
func (b *CallBatch) Release() {
	*b = CallBatch{}
	callBatches.Put(b)
}

// Method is the public method that has received a batch.
type Method uint8

const (
	ModuleApply Method = iota
	ModuleSubmit
	PartitionApply // its batches are checked only for conflicts, because the program handles replays itself
)

// Change is one snapshot of a CallBatch.
type Change struct {
	stateWrite

	writer       *Call          // the call on whose behalf the state is written; may be nil
	access       *stateAccess   // the writer's access to the state; may be nil
	basis        *stateRead     // the read that the snapshot is based on; nil for a blind write
	write        conflict.Write // its Handle is nil unless the detector has accepted it
	omittedEvent bool           // the snapshot was built without Update or NewSnapshot
}

var (
	errThrough = errors.New("Batch.Through is not allowed under Process, because it would finish the records of other keys too; " +
		"remove Through, since Process finishes each record when the function returns nil")
	errNotWritten  = errors.New("the batch was not written")
	errAfterSubmit = errors.New("Submit or Done has finished the record, so its offset could commit without this batch; " +
		atomicRemedy + "pass all effects of a record to one call of Submit" + repairAdvice)
)

// Begin checks the batch for conflicts and replays, and adds to each snapshot which records its state contains.
// It may wait for the partition's recovery.
//
// It returns true if the caller must write the batch and then call End. It returns false without an error if an
// earlier owner has already committed the batch, and an error if writing the batch could give a wrong result.
func (b *CallBatch) Begin(ctx context.Context, t *Tracker) (mustWrite bool, err error) {
	b.dispatcher = t.dispatcher.Load()
	if b.method != PartitionApply {
		b.call = t.callOf(ctx)
	}

	switch {
	case b.call != nil && b.HasThrough:
		return false, errThrough
	case len(b.Changes) == 0 && !b.HasOutputs:
		return true, nil // an empty batch has no effect that could be lost or repeated
	case b.call != nil && b.call.polled.IsDone():
		return false, errAfterSubmit
	}

	isRepeated, err := b.check(ctx)
	if err != nil || isRepeated {
		b.End(errNotWritten) // nothing will be written, so undo what check has registered
		return false, err
	}

	b.setProvenance()
	b.warnIfOutputsCanRepeat()
	return true, nil
}

// check registers each of the batch's writes with the conflict detector, and reports whether an earlier owner
// has already committed the batch. Some writes may be registered even if it fails, so End must follow.
func (b *CallBatch) check(ctx context.Context) (isRepeated bool, err error) {
	for i := range b.Changes {
		if err := b.findWriterAndBasis(ctx, &b.Changes[i]); err != nil {
			return false, err
		}
	}
	if err := b.checkKeyNames(); err != nil {
		return false, err
	}

	for i := range b.Changes {
		change := &b.Changes[i]
		if err := b.beginWrite(change); err != nil {
			return false, err
		}

		// The previous state is looked up only after the write is registered. From then on, another write of
		// the state can overlap this write only if both are blind.
		if err := b.findPrevious(ctx, change); err != nil {
			return false, err
		}
	}

	if b.IsRetry {
		return false, nil // the first attempt has passed the remaining check, and has not committed
	}
	return b.checkReplay()
}

// findWriterAndBasis determines which call makes a change and which read the change is based on, and sets the change's
// fields cause, writer, access and basis. It fails if the call's record does not fit into the progress list.
func (b *CallBatch) findWriterAndBasis(ctx context.Context, change *Change) error {
	// A read is no basis for the snapshot if the program has changed the key since.
	if read := change.callRead; read != nil && read.key == string(change.Key) {
		change.basis = read
	}

	t := b.dispatcher.Tracker
	if change.event != nil {
		change.cause = t.callOf(change.event)
	}

	// A program may collect the snapshots of several calls in one batch.
	writer := cmp.Or(change.cause, t.callOf(ctx))
	if writer == nil {
		return nil
	}

	// Two kinds of write depend on the progress list. The first is a write of another key's state. The second
	// is any write with several inputs if states are never looked up: a replay must then repeat all later
	// records of the key too, which lists that are cut off separately for each input would not ensure.
	mergesBlindly := len(t.ownership.Inputs.All) > 1 && !t.cache.Used()
	if !writer.isOwnKey(change.Key) || mergesBlindly {
		if err := writer.requireProgressList(); err != nil {
			return err
		}
	}

	writer.mu.Lock()
	defer writer.mu.Unlock()
	change.writer = writer
	change.access = writer.accessLocked(change.Key)
	if change.basis == nil && change.access != nil {
		change.basis = change.access.lastRead // the program has built the snapshot itself, but knows the state
	}
	return nil
}

// checkKeyNames looks for states that several record keys appear to share, judging by whether the state key
// includes the record key. If the batch updates a shared state, checkKeyNames refuses the batch, or only warns
// if the batch also writes a state whose key includes the record key.
//
// This heuristic reports the mistake early, because a real conflict may first occur under load. Correctness
// does not depend on it.
func (b *CallBatch) checkKeyNames() error {
	c := b.call
	if c == nil || b.dispatcher.slots.Size() == 1 {
		return nil // there is no record key to compare with, or calls never run concurrently
	}

	var sharedKey string
	hasPrivateState := false
	for i := range b.Changes {
		change := &b.Changes[i]
		if c.key != "" && strings.Contains(string(change.Key), c.key) {
			hasPrivateState = true
		} else if change.basis != nil {
			sharedKey = change.basis.key
		}
	}

	if sharedKey == "" {
		return nil
	}
	if hasPrivateState {
		c.warnOnce(warnSharedState, "state_key", loggedKey(sharedKey))
		return nil
	}
	return fmt.Errorf("cannot update state key %.64q while processing record key %.64q: "+
		"Process handles different record keys concurrently, so updates to a shared state would conflict; %s", sharedKey, c.key, sharedStateRemedy)
}

// beginWrite registers a change with the conflict detector. It returns a conflictError if a concurrent write of
// the same state means that an update would be lost.
func (b *CallBatch) beginWrite(change *Change) error {
	conflicts := &b.dispatcher.conflicts
	if writer := change.writer; writer != nil {
		// The lock keeps the handle open, in case a goroutine of the function is writing just as the function returns.
		writer.mu.Lock()
		defer writer.mu.Unlock()
		if writer.states.isClosed {
			change.access = nil
		}
	}

	write := conflict.Write{IsUpdate: change.basis != nil}
	if change.access != nil {
		write.Handle = &change.access.handle
	} else {
		// No running call has the state open, so this write needs a temporary handle.
		write.Handle = new(conflict.Handle)
		write.IsExempt = !write.IsUpdate // it may be a step of any call; see persistence.ErrKeyOrder
		conflicts.Open(write.Handle, string(change.Key), "")
		defer conflicts.Close(write.Handle)
	}

	// Tell the detector which version of the state the update is based on.
	switch {
	case change.hasOwnBasis():
		write.Read = change.basis.version
	case write.IsUpdate:
		write.Read = conflicts.BeginRead(write.Handle) // findPrevious detects the writes before this moment
	}

	switch otherWriter, outcome := conflicts.BeginWrite(write); outcome {
	case conflict.Refused:
		return batchConflict(string(change.Key), otherWriter, change.access == nil)
	case conflict.Tolerated:
		if b.dispatcher.Tracker.loop.isFirstWarning(warnOutsideWrite) {
			b.dispatcher.processor.Log.Warn(warnOutsideWrite, "partition", b.dispatcher.Tracker.ownership.ID, "state_key", loggedKey(string(change.Key)))
		}
	}
	change.write = write
	return nil
}

// hasOwnBasis reports whether the change is based on a read by the call that writes it.
func (change *Change) hasOwnBasis() bool {
	return change.basis != nil && change.access != nil && change.basis.access == change.access
}

// findPrevious sets change.previous, which says what records the state contained before the batch. It looks the
// state up if necessary. It returns a conflictError if the change is based on a read from outside the writing
// call, and the state has changed since that read.
func (b *CallBatch) findPrevious(ctx context.Context, change *Change) error {
	// Usually the call has just read the state, and beginWrite has ruled out a write by another call.
	readIsCurrent := change.hasOwnBasis() && !change.wasWrittenBefore()
	if readIsCurrent {
		change.previous = change.basis.provenance
		return nil
	}

	// A lookup requires a recovery of the partition. Spare a program that never reads its states this cost,
	// unless a replay could repeat the batch's outputs.
	t := b.dispatcher.Tracker
	writer := change.writer
	mayRepeatOutputs := b.HasOutputs && b.call != nil && (writer.isOwnKey(change.Key) || writer.wasBegun)
	needsLookup := t.cache.Used() || mayRepeatOutputs

	stored := Snapshot{Key: change.Key, SourceOffset: offsets.NoPosition}
	if needsLookup && !t.ownership.Stateless {
		if err := t.lookUp(ctx, &stored); err != nil {
			return err
		}
	}
	change.previous = provenanceOf(&stored)

	// The conflict detector tracks a read only until its call returns, so a snapshot that the program has kept
	// longer is compared with the stored state here. Only the first write based on the read is checked:
	// afterwards, the program's copy of the state is newer than the read.
	hasKeptBasis := change.basis != nil && !change.hasOwnBasis() && !change.basis.wasUsed.Load()
	if hasKeptBasis && !change.previous.equals(&change.basis.provenance) {
		return &conflictError{stateKey: string(change.Key), cause: concurrentWrite("another record"), refused: "batch"}
	}

	// Tell the call whether the state contains its record, in case the call has not seen the state yet.
	if change.access != nil {
		writer.mu.Lock()
		defer writer.mu.Unlock()
		writer.notePresenceLocked(change.access, writer.presenceIn(change.Key, &change.previous), change.basis != nil)
	}
	return nil
}

// wasWrittenBefore reports whether an earlier batch of the same call has written the change's state.
// change.access must not be nil.
func (change *Change) wasWrittenBefore() bool {
	change.writer.mu.Lock()
	defer change.writer.mu.Unlock()
	return change.access.wasWritten
}

// setProvenance sets the source offsets and the WritersHeader of each snapshot, which say what records the
// state contains after the batch. If the batch writes a key twice, the second snapshot builds on the first.
func (b *CallBatch) setProvenance() {
	var lastOfKey map[string]int // the index of each key's last snapshot so far
	if len(b.Changes) > 1 {
		lastOfKey = make(map[string]int, len(b.Changes))
	}

	for i := range b.Changes {
		change := &b.Changes[i]
		if earlier, found := lastOfKey[string(change.Key)]; found {
			change.previous = provenanceOf(&b.Changes[earlier].Snapshot)
		}

		if b.call != nil {
			b.addRecordIfOmitted(change)
		}
		isBlind := change.basis == nil && change.cause != nil
		change.resetsState = isBlind && change.cause.presenceIn(change.Key, &change.previous) != absent

		changed := change.setProvenance(b.dispatcher.Tracker)
		b.IsChanged = b.IsChanged || changed

		if lastOfKey != nil {
			lastOfKey[string(change.Key)] = i
		}
	}
}

// addRecordIfOmitted handles a snapshot that the program has built without Update or NewSnapshot, for example as a
// struct literal.
//
// A snapshot of the record's key gets the record's source offset, so that a replay is recognized. A snapshot of another
// key contains the record only if the program has set the source offset. Programs omit the record on purpose for an
// intermediate step, and nothing distinguishes that step from a final snapshot if the call is interrupted.
func (b *CallBatch) addRecordIfOmitted(change *Change) {
	c := b.call
	if !change.omitsEvent() {
		return
	}
	change.omittedEvent = true
	change.cause = c

	if !c.isOwnKey(change.Key) {
		change.omitsRecord = c.isOmittedFrom(change)
		c.warnIfRecordOmitted(change)
		return
	}

	// Let Update set the source offsets, but keep the program's headers, which Update discards.
	headers := change.Headers
	if change.callRead == nil {
		change.SourceOffset = offsets.NoPosition // a struct literal has 0 by omission
	}
	_, offset := c.polled.Position()
	change.Update(&kgo.Record{Context: c.polled, Topic: c.topic(), Offset: offset, Key: change.Key}, change.Value)
	change.Headers = headers
	b.IsChanged = true
}

// identifiesReplay reports whether the written state is sure to show that it contains the record, should the
// record be redelivered. A blind write of another key gives no such guarantee, because a concurrent blind write
// can replace it.
func (change *Change) identifiesReplay() bool {
	return change.containsRecord() && (change.basis != nil || change.cause.isOwnKey(change.Key))
}

// warnIfOutputsCanRepeat warns if a replay could produce the batch's outputs twice. This can happen if the
// outputs commit while their record is unfinished, and no snapshot in the batch identifies the replay. Submit
// is not affected, because it finishes the record together with the batch.
func (b *CallBatch) warnIfOutputsCanRepeat() {
	if b.call == nil || !b.HasOutputs || b.method == ModuleSubmit {
		return
	}
	if !slices.ContainsFunc(b.Changes, func(change Change) bool { return change.identifiesReplay() }) {
		b.call.warnOnce(warnUnprotectedOutputs)
	}
}

// End reports the result of the write to the conflict detector and to the calls involved. An unknown outcome counts
// as written. Any other error must mean that the batch has not committed and never will.
func (b *CallBatch) End(result error) {
	isInDoubt := b.method != ModuleSubmit && errors.Is(result, errdefs.ErrUnknownOutcome) // Submit waits for no outcome
	failed := result != nil && !isInDoubt

	for i := range b.Changes {
		change := &b.Changes[i]
		if !failed {
			b.noteWritten(change, isInDoubt)
		}
		if change.write.Handle != nil {
			b.dispatcher.conflicts.EndWrite(change.write, failed)
		}
	}

	isEmpty := len(b.Changes) == 0 && !b.HasOutputs
	if b.call != nil && !failed && !isEmpty && !b.IsRetry {
		b.call.countBatch()
	}
}

// noteWritten records that a change has committed or may have, for the checks of the call's later batches.
func (b *CallBatch) noteWritten(change *Change, isInDoubt bool) {
	if change.basis != nil {
		change.basis.wasUsed.Store(true)
	}
	if change.access == nil {
		return
	}

	c := change.writer
	c.mu.Lock()
	defer c.mu.Unlock()
	change.access.wasWritten = true
	c.states.hasUnknownOutcome = c.states.hasUnknownOutcome || isInDoubt
	change.access.omittedEvent = change.omittedEvent
	change.access.containsRecord = change.containsRecord()
	if change.access.containsRecord && b.call != nil {
		c.states.wroteOwnState = c.states.wroteOwnState || c.isOwnKey(change.Key)
		c.states.updatedState = c.states.updatedState || change.basis != nil
	}
}
