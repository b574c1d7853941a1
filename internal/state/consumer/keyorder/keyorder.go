// Package keyorder detects a program that loses events because it does not process the records of one key
// in order, one at a time. A Checker follows the reads and writes of one ownership, and reports:
//
//   - A stale write, which is based on a read of a key that has since been written for another record.
//   - An overtaken record, which first uses its key's state after a later record has been written to it.
//     The state then seems to contain the record, although the record was never processed.
//
// A record uses a state when the program applies the result of a read to that record.
//
// A correct program may write several times from one read, fold several records into one write, and finish
// records long after their writes. So a write that passes an unfinished record is accepted, and the error arises
// when that record turns up. Blind writes, which have no read, are always accepted. A write that belongs to no
// record makes no other write stale, because it may be a step in the processing of any record.
//
// A sequential loop may remember its write in flight, and so know more than its next read. In a pool, the same
// calls lose an event. They are accepted only with evidence of such a loop; see Checker.isPipelined.
package keyorder

import (
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
)

// ErrRule is matched by every error of a Checker.
var ErrRule = errors.New("process the records of one key in order, one at a time")

// ErrOvertaken marks the errors that a retry cannot cure.
var ErrOvertaken = errors.New("was overtaken")

const (
	minKeys    = 64      // the fewest keys that are written between two rotations
	maxKeys    = 1 << 15 // the most, even if old records stay unfinished
	maxKeyUses = 16      // the most keys that are followed for one record
)

// Checker is safe for concurrent use. Its memory follows the keys that were written while the oldest
// unfinished record was outstanding. Forgetting a key can hide a violation, but never causes an error.
type Checker struct {
	// TrackPolled returns a function that reports whether all records polled until now are finished. Required.
	TrackPolled func() (arePolledFinished func() bool)
	// Polls counts the polls of the ownership's handler.
	Polls Polls

	clock atomic.Uint64 // orders the starts of reads and the ends of writes

	mu                sync.Mutex
	current, previous map[string]*keyWrite // the newest write of each key, since and before the last rotation
	peak              int                  // the most keys that either map has held
	arePolledFinished func() bool          // from TrackPolled at the last rotation; nil before the first
	losses            map[int]loss         // for each input, the oldest record that was overtaken and is lost
	hasWorkers        bool                 // a record has used a state during a poll, and so on another goroutine
	hasMadeStaleWrite bool                 // so the program is no sequential loop
}

// Polls counts the starts and ends of a program's polls, which must not overlap.
type Polls struct{ steps atomic.Uint32 }

// Step must be called before and after each poll.
func (p *Polls) Step() { p.steps.Add(1) }

// loss is an overtaken record that must never be finished.
type loss struct {
	offset int64
	err    error
}

// KeyHash identifies a record's key without retaining its bytes.
type KeyHash uint64

var keySeed = maphash.MakeSeed()

// HashKey returns the KeyHash of key, which is valid in this process only.
func HashKey(key []byte) KeyHash { return KeyHash(maphash.Bytes(keySeed, key)) }

// Record is one polled record. Set the exported fields before use.
type Record struct {
	Input  int // the index of its input
	Topic  string
	Offset int64
	Key    KeyHash

	// The Checker does not use these two.
	WasTested  atomic.Bool // the program has passed the record to Snapshot.Contains
	WasWritten atomic.Bool // a snapshot for the record may have committed

	uses       []keyUse  // guarded by Checker.mu
	inlineUses [1]keyUse // backs uses, which saves an allocation
}

// keyUse is what a record has done with one key.
type keyUse struct {
	key                   string
	read                  *Read    // the newest read that the record has used; nil if it has only written
	overtaker             position // the later record that was in the state when this one used it, if isOvertaken
	hasUsedState          bool     // the record has used the state, and no write of it has failed since
	isOvertaken           bool     // a later record had been written to the key when this one used it
	writtenByEarlierOwner bool     // the state seemed to contain the record at first sight, and an earlier owner had written it
	askedContains         bool     // the program has asked whether a state contains the record
	skippedAsReplay       bool     // it is overtaken, and the answer was yes
}

// position identifies a record that has written a key.
type position struct {
	offset int64
	input  int32
	ownKey bool // the written key is the record's
}

// Read is one lookup of a key's state.
type Read struct {
	// These are the source offsets and a flow's timers that the lookup returned. The Checker does not use them.
	Source  int64
	Sources []byte
	Timers  []byte

	WasTested atomic.Bool // the program has called Snapshot.Contains on the result; the Checker does not use this either

	checker        *Checker
	key            string
	began          uint64  // the clock at BeginRead
	reader         *Record // the first record that has used it; guarded by Checker.mu, like the fields below
	lastUsed       uint64  // the clock when a record last used it
	poll           uint32  // the steps of Polls at that time
	isBasisOfWrite bool    // a write was based on it
}

// keyWrite is one key's part of a Write.
type keyWrite struct {
	write        *Write
	key          string
	basis        *Read // nil for a blind write
	event        *Record
	earlierWrite *keyWrite  // the earlier write that counts if this one fails, or belongs to no record
	newest       []position // for each input, the newest record that has written the key from a read
	inlineNewest [1]position
}

// Write is a batch that BeginWrite has accepted.
type Write struct {
	checker    *Checker
	keys       []keyWrite
	inlineKeys [1]keyWrite
	ended      uint64 // the clock at End; 0 while the write is in progress
	failed     bool
}

// Change is one snapshot of a batch.
type Change struct {
	Key    []byte
	Read   *Read   // the read from whose result the snapshot was derived; may be nil
	Event  *Record // the record that caused the change; may be nil
	OwnKey bool    // Key is the key of Event
	// IsEventPresumed means that the snapshot does not name Event, so that OwnKey is unknown.
	IsEventPresumed bool
	Caller          *Record // the record whose context the write has; may be nil
	Finished        bool    // Event is done, or Caller if there is no Event; needed only without Read
	Through         bool    // the batch completes Event and all earlier records, which declares that they are processed in order
	Delete          bool    // the snapshot is a tombstone

	// BeginWrite sets Basis to the read behind the change, or to nil if it is blind. Unchanged means that
	// the key has not been written since.
	Basis     *Read
	Unchanged bool
	// BeginWrite sets UncheckedReads to Event's reads of other keys that an earlier owner wrote for Event or a later record,
	// and that the program has not tested with Contains.
	UncheckedReads []*Read

	previousWrite     *keyWrite // the key's newest write before the batch, if Basis is set
	belongsToNoRecord bool      // the change belongs to no record, and Basis only provides its source offsets
}

// BeginRead must be called before the state of key is looked up.
func (c *Checker) BeginRead(key []byte) *Read {
	return &Read{checker: c, key: string(key), began: c.clock.Add(1)}
}

// NoteUse notes that the program uses the result of a read for a record. It ignores the read of another Checker.
// contained means that the record is unfinished, and that the state's source offset is not below it.
// askedContains means that the program is asking whether that is so.
//
// If a later record has already been written to the state, NoteUse marks the record as overtaken. If that loses the
// record, CheckFinish, CheckThrough and BeginWrite report it.
//
// The result is true if the program now learns, for the first time, that an earlier owner's write contains the record.
func (c *Checker) NoteUse(r *Read, record *Record, contained, askedContains bool) (findsReplay bool) {
	if r.checker != c {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	c.noteUseTime(r, record)

	use := record.findOrAddUse(r.key)
	if use == nil {
		return false // the record has maxKeyUses, so this key is not followed
	}
	if use.read == nil || use.read.began < r.began {
		use.read = r
	}

	// Only the first sight counts: later, the state may contain the record because of the record's own write.
	if !use.hasUsedState && contained {
		c.markIfOvertaken(record, use)
	}
	findsReplay = contained && askedContains && use.writtenByEarlierOwner && !use.askedContains
	use.hasUsedState = true
	use.askedContains = use.askedContains || askedContains

	if use.isOvertaken {
		if contained && askedContains { // the program takes the record for a replay, and will not apply it
			use.skippedAsReplay = true
		}
		c.noteLoss(record, use)
	}
	return findsReplay
}

// noteUseTime notes for which record and when a read is used. isPipelined tells a loop from a pool by those times.
func (c *Checker) noteUseTime(r *Read, record *Record) {
	if r.reader == nil {
		r.reader = record
	}
	r.lastUsed = c.clock.Load()
	r.poll = c.Polls.steps.Load()

	isPolling := r.poll%2 == 1 // a poll takes one step at its start, and one at its end
	c.hasWorkers = c.hasWorkers || isPolling
}

// markIfOvertaken examines a record that a state seems to contain at first sight. That is normal in a replay, so the record
// is overtaken only if this ownership has written a later one of the same input to the key.
func (c *Checker) markIfOvertaken(record *Record, use *keyUse) {
	last := c.lastWriteOf(use.key)
	if last == nil {
		use.writtenByEarlierOwner = true
		return
	}
	if i := last.indexOf(record.Input); i >= 0 && last.newest[i].offset > record.Offset {
		use.isOvertaken = true
		use.overtaker = last.newest[i]
	}
}

// noteLoss remembers an overtaken record for CheckThrough, if it is lost.
func (c *Checker) noteLoss(record *Record, use *keyUse) {
	ownKey := record.Key == KeyHash(maphash.String(keySeed, use.key))
	if !use.isLost(ownKey) {
		return
	}

	if c.losses == nil {
		c.losses = make(map[int]loss)
	}
	// The oldest loss is enough, because a range that includes a later record of the input also includes that one.
	if oldest, found := c.losses[record.Input]; !found || record.Offset < oldest.offset {
		c.losses[record.Input] = loss{record.Offset, overtakenError(record, use, ownKey)}
	}
}

// CheckThrough returns an error that matches ErrOvertaken if finishing all records of an input up to and including offset
// would lose one.
func (c *Checker) CheckThrough(input int, offset int64) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if oldest, found := c.losses[input]; found && oldest.offset <= offset {
		return oldest.err
	}
	return nil
}

// CheckFinish returns an error that matches ErrOvertaken if finishing a record with the given key would lose it.
func (c *Checker) CheckFinish(record *Record, key []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range record.uses {
		use := &record.uses[i]
		ownKey := use.key == string(key)
		if use.isLost(ownKey) {
			return fmt.Errorf("record key %.64q: %w", key, overtakenError(record, use, ownKey))
		}
	}
	return nil
}

// BeginWrite checks a batch of snapshots before it is submitted. It rejects the whole batch, with an error that
// matches ErrRule, if a snapshot is based on an outdated read or its record was overtaken by a later record.
//
// Otherwise BeginWrite sets Basis, Unchanged and UncheckedReads in each change, and registers a keyWrite for each key: a
// note of this write, against which later reads and writes of the key are checked. The caller must then call End
// on the result.
func (c *Checker) BeginWrite(changes []Change) (*Write, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for i := range changes {
		if err := c.check(&changes[i]); err != nil {
			// The whole batch fails, so none of its records has been applied.
			for _, change := range changes {
				change.Event.forgetUse(string(change.Key))
			}
			return nil, err
		}
	}

	// Forget old writes when that is due, so that the Checker's memory stays bounded.
	c.rotate()
	w := &Write{checker: c}
	w.keys = w.inlineKeys[:] // saves an allocation
	if len(changes) != 1 {
		w.keys = make([]keyWrite, len(changes))
	}

	for i := range changes {
		kw, change := &w.keys[i], &changes[i]
		kw.write = w

		// Link to the key's previous write, which counts again if this write fails.
		kw.earlierWrite = change.previousWrite
		// change.previousWrite saves a lookup. But check has set it only if there is a basis, and before the batch's earlier
		// changes were added.
		if i > 0 || change.Basis == nil {
			kw.earlierWrite = c.lastWriteOf(string(change.Key))
		}
		c.add(kw, change)
	}
	return w, nil
}

// End records the outcome of a write. It must be called before the writer learns the result, or the writer's
// next read would seem to have missed the write. failed means that the write has not committed and never will. w
// may be nil.
func (w *Write) End(failed bool) {
	if w == nil {
		return
	}
	w.checker.mu.Lock()
	defer w.checker.mu.Unlock()

	w.ended = w.checker.clock.Add(1)
	w.failed = failed

	// Each write keeps only the predecessor that can still count, or a busy key's chain would grow without limit.
	for i := range w.keys {
		kw := &w.keys[i]
		switch {
		case failed: // lastWriteOf falls back to kw.earlierWrite
			kw.event.forgetUse(kw.key)
		case kw.isAnonymous(): // lastOfRecord looks past it
			kw.earlierWrite = kw.earlierWrite.lastOfRecord()
		default:
			kw.earlierWrite = nil
		}
	}
}

// check returns an error if a change is based on an outdated read, or if its record was overtaken and is lost.
// It also fills in the change's result fields, such as Basis, the read from which the snapshot was computed.
func (c *Checker) check(change *Change) error {
	eventUse := change.Event.findUse(string(change.Key))
	change.UncheckedReads = change.Event.uncheckedReads(eventUse)

	read, isExplicit := c.basisOf(change, eventUse)
	if read == nil {
		return nil // a blind write does not depend on the state, so it cannot have missed anything
	}
	if eventUse != nil && eventUse.isLost(change.OwnKey) {
		return overtakenError(change.Event, eventUse, change.OwnKey)
	}

	change.Basis = read
	change.previousWrite = c.lastWriteOf(read.key)
	change.Unchanged = !change.previousWrite.mayBeMissedBy(read) && !read.isBasisOfWrite // rotate may have forgotten the write

	if isExplicit {
		return c.checkStale(change, isExplicit)
	}

	// The basis is only presumed. A record's context also serves as a handle of the ownership, long after its read was put
	// to use, so a correct program would fail if the presumption held in these cases.
	isEventsRead := eventUse != nil && eventUse.read == read
	switch {
	case change.outlivesRecord():
		change.belongsToNoRecord = true
		return nil
	case read.isBasisOfWrite && !isEventsRead:
		// The caller's read has served an earlier write. The change still belongs to its event, if it has one.
		change.belongsToNoRecord = change.Event == nil
		return nil
	}
	return c.checkStale(change, isExplicit)
}

// basisOf returns the read that a change builds on, or nil. isExplicit means that the snapshot was derived from its result.
// A snapshot that the program has built itself names no read, although its value may come from one. The read of its event
// is then presumed, or else that of the caller's record. eventUse may be nil.
func (c *Checker) basisOf(change *Change, eventUse *keyUse) (read *Read, isExplicit bool) {
	// The read of another ownership or key says nothing about this key's writes.
	if r := change.Read; r != nil && r.checker == c && r.key == string(change.Key) {
		return r, true
	}
	if eventUse != nil && eventUse.read != nil {
		return eventUse.read, false
	}
	if callerUse := change.Caller.findUse(string(change.Key)); callerUse != nil {
		return callerUse.read, false
	}
	return nil, false
}

// outlivesRecord reports whether a change with a presumed basis comes after its record's processing, like a later delete.
func (change *Change) outlivesRecord() bool {
	// A pool may finish an event before it writes, and the event's first value still comes from its read.
	isEventsFirstValue := change.Event != nil && !change.Delete && !change.Basis.isBasisOfWrite
	return change.Finished && !isEventsFirstValue
}

// checkStale returns an error if a change would overwrite a write for another record that its basis has missed.
func (c *Checker) checkStale(change *Change, isExplicit bool) error {
	read := change.Basis
	last := change.previousWrite.lastOfRecord() // a write that belongs to no record may be a step of this one
	isStale := last.mayBeMissedBy(read) && last.conflicts(read, change.Event, isExplicit)
	if !isStale || c.isPipelined(last, change) {
		return nil
	}

	c.hasMadeStaleWrite = true // so that a retry cannot pass for a loop
	return fmt.Errorf("the snapshot of key %.64q for %v is based on a state that a write for %v has changed since; %w",
		read.key, change.Event, last.event, ErrRule)
}

// isPipelined reports whether a change, whose read may have missed a write, comes from a sequential loop that writes
// in the background. Such a loop overlaps neither the folds nor the writes of a key. It also declares its order with
// Through, or it folds only between polls and has polled since that write's fold.
func (c *Checker) isPipelined(missed *keyWrite, change *Change) bool {
	if c.hasMadeStaleWrite {
		return false
	}

	earlier, r := missed.basis, change.Basis
	writesOverlap := missed.write.ended == 0
	foldsOverlap := earlier != nil && earlier.lastUsed >= r.began
	if writesOverlap || foldsOverlap {
		return false
	}

	first, second := missed.event, change.Event
	haveSameInput := first != nil && second != nil && first.Input == second.Input
	if haveSameInput && first.Offset > second.Offset {
		return false // a loop takes an input's records in order
	}

	if change.Through {
		return true
	}

	// A pool that is started for each poll also folds only between polls, so the two folds must have a poll between them.
	// A read has a poll only if a record has used it.
	bothHaveReaders := earlier != nil && earlier.reader != nil && r.reader != nil
	return !c.hasWorkers && bothHaveReaders && earlier.poll != r.poll
}

// mayBeMissedBy reports whether r may have missed the write. kw may be nil.
func (kw *keyWrite) mayBeMissedBy(r *Read) bool {
	return kw != nil && (kw.write.ended == 0 || kw.write.ended > r.began)
}

// isAnonymous reports whether the write belongs to no record, neither by its event nor by its read.
func (kw *keyWrite) isAnonymous() bool {
	return kw.event == nil && (kw.basis == nil || kw.basis.reader == nil)
}

// lastOfRecord returns the newest write up to kw that belongs to a record and has not failed, or nil.
func (kw *keyWrite) lastOfRecord() *keyWrite {
	for kw != nil && (kw.write.failed || kw.isAnonymous()) {
		kw = kw.earlierWrite
	}
	return kw
}

// conflicts reports whether kw, which the read r may have missed, is unknown to a new write for event that is based on r.
// isExplicit is false if that basis is only presumed, because the record has read the key.
func (kw *keyWrite) conflicts(r *Read, event *Record, isExplicit bool) bool {
	if kw.basis == r {
		return false // the program writes several times from one read
	}
	if kw.event != nil && (kw.event == event || kw.event == r.reader) {
		return false // a record knows its own writes
	}

	if kw.basis == nil {
		// A program that keeps a read's state for other records also knows its own blind writes. So kw is unknown
		// only to a snapshot that certainly comes from the read, for the record that has made it.
		return isExplicit && event == r.reader
	}

	readForSameRecord := r.reader != nil && kw.basis.reader == r.reader
	return !readForSameRecord
}

// add makes kw, whose write and earlierWrite are set, the newest write of a change's key.
func (c *Checker) add(kw *keyWrite, change *Change) {
	if !change.belongsToNoRecord {
		kw.basis = change.Basis
		kw.event = change.Event
	}
	if kw.basis != nil {
		kw.key = kw.basis.key // saves a copy of the key
		kw.basis.isBasisOfWrite = true
	} else {
		kw.key = string(change.Key)
	}

	// Copy the positions: End drops kw.earlierWrite, and they must stay as they are in case this write fails.
	kw.newest = kw.inlineNewest[:0] // saves an allocation
	if kw.earlierWrite != nil {
		kw.newest = append(kw.newest, kw.earlierWrite.newest...)
	}
	c.current[kw.key] = kw

	if kw.event == nil {
		return
	}
	use := kw.event.findOrAddUse(kw.key)
	if use != nil {
		use.hasUsedState = true // the state contains the record from now on, which must not make it look overtaken
	}

	if kw.basis != nil { // blind writes may come in any order, so they overtake nothing
		askedContains := use != nil && use.askedContains
		kw.raiseNewest(kw.eventPosition(change, askedContains))
	}
}

// eventPosition returns the position below which the write overtakes records. The write must have an event and a basis.
// askedContains means that the program has asked whether the state contains the event.
func (kw *keyWrite) eventPosition(change *Change, askedContains bool) position {
	at := position{offset: kw.event.Offset, input: int32(kw.event.Input), ownKey: change.OwnKey}
	if change.IsEventPresumed {
		at.ownKey = kw.event.uses[0].key == kw.key // a record normally reads its own key first
	}

	// A program may fold all records from the reader to the event, and name only the last. Those in between have then used
	// no state, but were not overtaken. A program that tests each record would have shown them to the Checker.
	reader := kw.basis.reader
	if !askedContains && reader != nil && reader.Input == kw.event.Input {
		at.offset = min(at.offset, reader.Offset)
	}
	return at
}

// raiseNewest makes at the newest position of its input, unless a later record has written the key.
func (kw *keyWrite) raiseNewest(at position) {
	i := kw.indexOf(int(at.input))
	if i < 0 {
		kw.newest = append(kw.newest, at)
	} else if at.offset > kw.newest[i].offset {
		kw.newest[i] = at
	}
}

func (kw *keyWrite) indexOf(input int) int {
	return slices.IndexFunc(kw.newest, func(p position) bool { return int(p.input) == input })
}

// lastWriteOf returns the key's newest write that has not failed, or nil.
func (c *Checker) lastWriteOf(key string) *keyWrite {
	kw := c.current[key]
	if kw == nil {
		kw = c.previous[key]
	}
	for kw != nil && kw.write.failed {
		kw = kw.earlierWrite
	}
	return kw
}

// rotate bounds the Checker's memory. The newest write of each key is kept in one of two maps, and a
// rotation drops the older map. A rotation is due once minKeys keys have been written and all records polled
// before the last rotation are finished. At maxKeys it is due regardless, which can hide a violation but never
// causes a false error.
func (c *Checker) rotate() {
	n := len(c.current)
	isFirst := c.arePolledFinished == nil // the first rotation creates the maps and calls TrackPolled
	isDue := isFirst || n >= maxKeys || (n >= minKeys && c.arePolledFinished())
	if !isDue {
		return
	}

	c.previous, c.current = c.current, c.previous
	c.arePolledFinished = c.TrackPolled()

	// A Go map never releases its buckets, so replace both maps if they have held far more keys.
	c.peak = max(c.peak, n)
	if c.current == nil || c.peak > 8*n {
		c.previous = maps.Collect(maps.All(c.previous))
		c.current = make(map[string]*keyWrite, n)
		c.peak = n
	}
	clear(c.current)
}

// findUse returns the record's use of a key. It returns nil if there is none or r is nil.
func (r *Record) findUse(key string) *keyUse {
	if r == nil {
		return nil
	}
	for i := range r.uses {
		if r.uses[i].key == key {
			return &r.uses[i]
		}
	}
	return nil
}

// findOrAddUse returns the record's use of a key, and adds a missing one. It returns nil if the record has maxKeyUses.
func (r *Record) findOrAddUse(key string) *keyUse {
	if use := r.findUse(key); use != nil {
		return use
	}
	if len(r.uses) == maxKeyUses {
		return nil // a context that serves as a handle of the ownership would collect uses without limit
	}

	if r.uses == nil {
		r.uses = r.inlineUses[:0]
	}
	r.uses = append(r.uses, keyUse{key: key})
	return &r.uses[len(r.uses)-1]
}

// forgetUse notes that the record's write of a key has failed, so that a later record can still overtake it.
func (r *Record) forgetUse(key string) {
	if use := r.findUse(key); use != nil {
		use.hasUsedState = false
	}
}

func (r *Record) String() string {
	if r == nil {
		return "no polled record"
	}
	return fmt.Sprintf("offset %d of %s", r.Offset, r.Topic)
}

// isLost reports whether the record has been overtaken in a way that loses it. Records of different keys
// may use a third key in any order, as long as they do not take its source offset for a sign of a replay.
func (use *keyUse) isLost(ownKey bool) bool {
	overtakenBySameKey := use.isOvertaken && ownKey && use.overtaker.ownKey
	return use.skippedAsReplay || overtakenBySameKey
}

// overtakenError describes the loss of r, which a later record has overtaken at the state key use.key. ownKey
// means that this key is also the key of r.
func overtakenError(r *Record, use *keyUse, ownKey bool) error {
	advice := ""
	if !ownKey { // under another key, only the answer of Contains can have lost the record; see isLost
		advice = ", and do not call Contains on a key that the record only reads"
	}
	if mayBeShared := !ownKey || !use.overtaker.ownKey; mayBeShared {
		advice += "; if several record keys update this state, pass all their records to the same goroutine"
	}

	return fmt.Errorf("%v %w: offset %d was written to key %.64q first, so the state lacks this record but seems to contain it; %w%s",
		r, ErrOvertaken, use.overtaker.offset, use.key, ErrRule, advice)
}
