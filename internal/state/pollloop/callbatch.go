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

	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/conflict"
	"github.com/kafkafence/persistence/internal/state/keyorder"
)

// CallBatch is a batch that is written or submitted under Process. Fill in the result of NewCallBatch, and call Begin. If Begin
// returns true, write the snapshots as it has left them, and then call End. Finally call Release.
type CallBatch struct {
	Changes    []Change
	HasOutputs bool
	HasThrough bool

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
	Snapshot

	cause    *Call          // the running call whose record the snapshot contains; may be nil
	writer   *Call          // the call on whose behalf the state is written; may be nil
	access   *stateAccess   // the writer's access to the state; may be nil
	basis    *stateRead     // the read that the snapshot is based on; nil for a blind write
	write    conflict.Write // its Handle is nil unless the detector has accepted it
	previous provenance     // the state before the batch

	isNamedImplicitly bool // see nameEventIfOmitted
}

var (
	errThrough = errors.New("Batch.Through is not allowed under Process, because it would finish the records of other keys too; " +
		"leave it out, since a record is finished when the function returns nil")
	errAfterSubmit = errors.New("Submit or Done has finished the record, so its offset could commit without this batch; " +
		"pass all effects of a record to one call of Submit")
)

// Begin prepares the batch. It returns an error if the batch could give a wrong result, and false without an error if an earlier
// owner has committed the batch already. It may wait for the partition's recovery.
func (b *CallBatch) Begin(ctx context.Context, t *Tracker) (mustWrite bool, err error) {
	b.dispatcher = t.dispatcher.Load()
	if b.method != PartitionApply {
		b.call = t.callOf(ctx)
	}

	switch {
	case b.call != nil && b.HasThrough:
		return false, errThrough
	case len(b.Changes) == 0 && !b.HasOutputs:
		return true, nil
	case b.call != nil && b.call.polled.IsDone():
		return false, errAfterSubmit
	}

	isRepeated, err := b.check(ctx)
	if err != nil || isRepeated {
		b.End(true)
		return false, err
	}

	b.setProvenance()
	b.warnIfOutputsCanRepeat()
	return true, nil
}

// check begins the write of each state, and reports whether the batch repeats one that has committed.
func (b *CallBatch) check(ctx context.Context) (isRepeated bool, err error) {
	for i := range b.Changes {
		if err := b.attribute(ctx, &b.Changes[i]); err != nil {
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

		// From here on, only a blind write can overlap this one, and only if this one is blind too.
		if err := b.findPrevious(ctx, change); err != nil {
			return false, err
		}
	}
	return b.checkReplay()
}

// attribute finds the call and the read behind a change.
func (b *CallBatch) attribute(ctx context.Context, change *Change) error {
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

	// If no state is looked up, a replay must repeat all later records of the key too. Lists that are cut off separately for each
	// input would not ensure that.
	mergesBlindly := len(t.own.Inputs.All) > 1 && !t.cache.Used()
	if !writer.isOwnKey(change.Key) || mergesBlindly {
		if err := writer.requireListing(ctx); err != nil {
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

// sharedStateRemedy completes the errors about a state that several record keys update.
const sharedStateRemedy = "include the record's key in the state's key, produce the records with the state's key, " +
	"or set MaxConcurrentCalls(1) if all those records are in one partition"

// checkKeyNames refuses a batch that updates only states whose keys do not include the record's key, and warns if it updates
// any such state. This is only an early hint, because a conflict may first occur under load. No result depends on it.
func (b *CallBatch) checkKeyNames() error {
	c := b.call
	if c == nil || b.dispatcher.slots.Size() == 1 {
		return nil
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
		c.warnOnce(warnSharedState)
		return nil
	}
	return fmt.Errorf("cannot update state key %.64q while processing record key %.64q: Process handles different record keys concurrently, "+
		"so their updates of a shared state would conflict; %s", sharedKey, c.key, sharedStateRemedy)
}

// conflictError refuses a write that could lose an update. It matches keyorder.ErrRule.
type conflictError struct {
	stateKey string
	rival    string // describes the record whose write has come first
}

func (e *conflictError) Error() string {
	return fmt.Sprintf("cannot write state key %.64q: the call for %s has written it concurrently, so an update would be lost; nothing of this batch was written; %s",
		e.stateKey, e.rival, sharedStateRemedy)
}

func (e *conflictError) Unwrap() error { return keyorder.ErrRule }

// beginWrite has the conflict detector accept a change.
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
	switch {
	case change.access != nil:
		write.Handle = &change.access.handle
	case write.IsUpdate:
		write.Handle = new(conflict.Handle)
		conflicts.Open(write.Handle, string(change.Key), "")
		defer conflicts.Close(write.Handle)
	default:
		return nil // a blind write outside any call is the program's responsibility; see persistence.ErrKeyOrder
	}

	switch {
	case change.hasOwnBasis():
		write.Read = change.basis.version
	case write.IsUpdate:
		write.Read = conflicts.BeginRead(write.Handle) // findPrevious detects the writes before this moment
	}

	rival, ok := conflicts.BeginWrite(write)
	if !ok {
		return &conflictError{stateKey: string(change.Key), rival: fmt.Sprintf("record key %.64q", rival)}
	}
	change.write = write
	return nil
}

// hasOwnBasis reports whether the change is based on a read by the call that writes it.
func (change *Change) hasOwnBasis() bool {
	return change.basis != nil && change.access != nil && change.basis.access == change.access
}

// findPrevious sets change.previous.
func (b *CallBatch) findPrevious(ctx context.Context, change *Change) error {
	if change.hasOwnBasis() && !change.wasWrittenBefore() {
		change.previous = change.basis.provenance
		return nil
	}

	// A program that never reads its states has them recovered only if a replay could repeat its outputs.
	t := b.dispatcher.Tracker
	writer := change.writer
	mayRepeatOutputs := b.HasOutputs && b.call != nil && (writer.isOwnKey(change.Key) || writer.wasBegun)
	needsLookup := t.cache.Used() || mayRepeatOutputs

	stored := Snapshot{Key: change.Key, SourceOffset: offsets.NoPosition}
	if needsLookup && !t.own.Stateless {
		if err := t.lookUp(ctx, &stored); err != nil {
			return err
		}
	}
	change.previous = provenanceOf(&stored)

	// The detector does not follow a read beyond its call. Only the first write from such a read is checked: after that write, the
	// program's own copy of the state is newer than the read.
	hasKeptBasis := change.basis != nil && !change.hasOwnBasis() && !change.basis.wasUsed.Load()
	if hasKeptBasis && !change.previous.equals(&change.basis.provenance) {
		return &conflictError{stateKey: string(change.Key), rival: "another record"}
	}

	if change.access != nil {
		writer.mu.Lock()
		defer writer.mu.Unlock()
		writer.seeLocked(change.access, writer.presenceIn(change.Key, &change.previous), change.basis != nil)
	}
	return nil
}

func (change *Change) wasWrittenBefore() bool {
	change.writer.mu.Lock()
	defer change.writer.mu.Unlock()
	return change.access.wasWritten
}

// setProvenance makes each snapshot say which records its state contains after the batch.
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
			b.nameEventIfOmitted(change)
		}
		changed := b.dispatcher.setProvenance(change)
		b.IsChanged = b.IsChanged || changed

		if lastOfKey != nil {
			lastOfKey[string(change.Key)] = i
		}
	}
}

// nameEventIfOmitted makes a snapshot that comes from neither Update nor NewSnapshot contain the call's record.
func (b *CallBatch) nameEventIfOmitted(change *Change) {
	c := b.call
	if !change.omitsEvent() {
		return
	}

	// This function has shown that it omits the event on purpose, which earlier releases allowed for other keys than the record's.
	if !c.isOwnKey(change.Key) && c.dispatcher.processor.hasWarned(warnIntermediateState) {
		return
	}
	change.cause = c
	change.isNamedImplicitly = true

	// If a record of key A gave its offset to the state of key B, an earlier release would skip the earlier records of B.
	// A tombstone needs the offset anyway, because it is kept only until that offset is committed.
	isBlindWriteOfOtherKey := change.basis == nil && !c.isOwnKey(change.Key)
	if isBlindWriteOfOtherKey && change.Value != nil {
		return
	}

	headers := change.Headers
	if change.callRead == nil {
		change.SourceOffset = offsets.NoPosition // a struct literal has 0 by omission
	}
	_, offset := c.polled.Position()
	change.Update(&kgo.Record{Context: c.polled, Topic: c.topic(), Offset: offset, Key: change.Key}, change.Value)
	change.Headers = headers
	b.IsChanged = true
}

// identifiesReplay reports whether a redelivery of the change's record is sure to find the change. A blind write of another key is not
// enough, because other blind writes can overlap it.
func (change *Change) identifiesReplay() bool {
	return change.cause != nil && (change.basis != nil || change.cause.isOwnKey(change.Key))
}

// warnIfOutputsCanRepeat warns of outputs that commit while their record is unfinished, and leave no trace in a state.
func (b *CallBatch) warnIfOutputsCanRepeat() {
	if b.call == nil || !b.HasOutputs || b.method == ModuleSubmit {
		return
	}
	if !slices.ContainsFunc(b.Changes, func(change Change) bool { return change.identifiesReplay() }) {
		b.call.warnOnce(warnUnprotectedOutputs)
	}
}

// End ends the batch's write. failed means that the batch has not committed and never will.
func (b *CallBatch) End(failed bool) {
	for i := range b.Changes {
		change := &b.Changes[i]
		if !failed {
			b.noteWritten(change)
		}
		if change.write.Handle != nil {
			b.dispatcher.conflicts.EndWrite(change.write, failed)
		}
	}
}

func (b *CallBatch) noteWritten(change *Change) {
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
	change.access.wasNamedImplicitly = change.isNamedImplicitly
	if change.cause != nil && b.call != nil {
		c.states.wroteOwnState = c.states.wroteOwnState || c.isOwnKey(change.Key)
		c.states.updatedState = c.states.updatedState || change.basis != nil
	}
}
