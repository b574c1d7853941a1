// Package flowmeta contains the fields of the commit metadata that belong to a loop, or to the engine of flows and jobs. The takeover and the commit
// only carry them, so a new field changes neither.
//
// The engine sets a field before it submits the records that depend on it. A transaction reads all fields at once, after it has
// chosen its records and offsets. So the fields cover those, and no commit has a later change without an earlier one.
package flowmeta

import (
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/format"
)

// Fields has the values for the later commits of one ownership. It is safe for concurrent use, and no method blocks.
// format.Metadata documents the values.
type Fields struct {
	commitSoon func()

	mu              sync.Mutex
	current         Values
	staged          *format.Backfill  // see StageBackfill; nil if there is none
	committed       int               // the Values.changes of the last commit
	committedTimers format.TimerClock // the Values.timers of the last commit
}

// New returns empty fields for a number of inputs. commitSoon requests a transaction, and must not block.
func New(inputs int, commitSoon func()) *Fields {
	return &Fields{commitSoon: commitSoon, current: Values{inputs: make([]inputTimes, inputs)}}
}

// Inherit continues from the last commit of the primary input. Needs and Ticks are not inherited.
func (f *Fields) Inherit(previous format.Metadata) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.current.watermark = previous.Watermark
	f.current.grace = previous.Grace
	f.current.backfill = previous.Backfill
	f.current.hasLinks = previous.HasLinks
	f.current.states = previous.States
	f.current.fields = previous.Fields

	f.committedTimers = previous.Timers
	f.current.timers = previous.Timers
	if isFromTool := previous.Since == 0; isFromTool { // it may have added the keys of other partitions, and their timers
		f.current.timers.Gap = format.TimerGap{}
	}

	if previous.Missing.Count > 0 {
		f.current.missing = previous.Missing
		f.current.missing.MayReturn = true // until the handler has tried to decode the records
	}
}

// InheritTicks continues the time of the last owner's ticks. An owner without ticks must drop that time instead, or ticks that return
// after a rollback would run immediately.
func (f *Fields) InheritTicks(clock format.TickClock) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.ticks = clock
}

// InheritInput continues from the metadata that an input has committed with an offset. The ownership begins at resume.
func (f *Fields) InheritInput(input int, previous format.Metadata, offset, resume int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.inputs[input] = inputTimes{
		resume:     resume,
		quietSince: inheritedTime{previous.QuietSince, offset},
		jump:       inheritedTime{previous.Jump, offset},
		delay:      inheritedTime{previous.ArrivalDelay, offset},

		timerBacklog: previous.TimerBacklog,
		timerLagEnd:  previous.TimerLagEnd,
	}
}

// SetBacklog sets the Backlog of an input. Call it after InheritInput.
func (f *Fields) SetBacklog(input int, backlog format.Backlog) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.inputs[input].backlog = backlog
}

func (f *Fields) RaiseWatermark(millis int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.watermark = max(f.current.watermark, millis)
}

func (f *Fields) SetHasLinks(hasLinks bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.hasLinks = hasLinks
}

// States returns format.Metadata.States, which must not be modified.
func (f *Fields) States() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.states
}

func (f *Fields) SetStates(hashes []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !slices.Equal(f.current.states, hashes) {
		f.current.states = hashes
		f.current.changes++
	}
}

// StoredFields returns format.Metadata.Fields, which must not be modified.
func (f *Fields) StoredFields() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.fields
}

func (f *Fields) SetStoredFields(summaries []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !slices.Equal(f.current.fields, summaries) {
		f.current.fields = summaries
		f.current.changes++
	}
}

func (f *Fields) Timers() format.TimerClock {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.timers
}

// Ticks returns the time of the ticks in the last commit.
func (f *Fields) Ticks() format.TickClock {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.ticks
}

// CommittedTimers returns the value of Timers in the last commit.
func (f *Fields) CommittedTimers() format.TimerClock {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.committedTimers
}

func (f *Fields) SetTimers(c format.TimerClock) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.timers = c
}

func (f *Fields) TimerBacklog(input int) format.TimerBacklog {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.inputs[input].timerBacklog
}

func (f *Fields) SetTimerBacklog(input int, backlog format.TimerBacklog) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.inputs[input].timerBacklog = backlog
}

func (f *Fields) TimerLagEnd(input int) int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.inputs[input].timerLagEnd
}

func (f *Fields) RaiseTimerLagEnd(input int, end int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	in := &f.current.inputs[input]
	in.timerLagEnd = max(in.timerLagEnd, end)
}

// Grace returns Grace and Watermark. Grace is nil if no owner has set it, and must not be modified.
func (f *Fields) Grace() (grace *format.Grace, watermark int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.grace, f.current.watermark
}

func (f *Fields) SetGrace(grace format.Grace) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if old := f.current.grace; old == nil || *old != grace {
		f.current.grace = new(grace)
		f.current.changes++
	}
}

// QuietSince returns an input's QuietSince at the offset at which the ownership began.
func (f *Fields) QuietSince(input int) (millis int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	in := f.current.inputs[input]
	return in.quietSince.at(in.resume)
}

// SetQuietSince sets that time of an input. Once it has been called, it must be called again before a later record of the input
// can commit.
func (f *Fields) SetQuietSince(input int, millis int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.inputs[input].quietSince = forAllOffsets(millis)
}

// Jump returns an input's Jump at the offset at which the ownership began.
func (f *Fields) Jump(input int) (millis int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	in := f.current.inputs[input]
	return in.jump.at(in.resume)
}

// SetJump sets an input's Jump. Once it has been called, it must be called again before a later record can commit.
func (f *Fields) SetJump(input int, millis int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.inputs[input].jump = forAllOffsets(millis)
}

// ArrivalDelay returns an input's ArrivalDelay at the offset at which the ownership began.
func (f *Fields) ArrivalDelay(input int) (millis int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	in := f.current.inputs[input]
	return in.delay.at(in.resume)
}

// SetArrival sets an input's Jump and ArrivalDelay together, under the same rule as SetJump.
func (f *Fields) SetArrival(input int, jump, delay int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current.inputs[input].jump = forAllOffsets(jump)
	f.current.inputs[input].delay = forAllOffsets(delay)
}

// needDelay is how long a new need waits for a transaction that has other reasons. The event that has changed it usually causes one.
const needDelay = 200 * time.Millisecond

// SetTimeNeed sets format.Metadata.Needs, and requests a transaction soon.
func (f *Fields) SetTimeNeed(need format.TimeNeed) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.current.need = need
	f.current.changes++
	time.AfterFunc(needDelay, f.commitSoon)
}

func (f *Fields) MissingRows() format.MissingRows {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.missing
}

// SetMissingRows records the rows that could not be decoded, and requests a transaction once they can no longer return.
func (f *Fields) SetMissingRows(missing format.MissingRows) {
	f.mu.Lock()
	endsReturn := f.current.missing.MayReturn && !missing.MayReturn
	f.current.missing = missing
	f.current.changes++
	f.mu.Unlock()

	if endsReturn { // lookups wait for this commit
		f.commitSoon()
	}
}

// MarkChanged requests a transaction for the fields, although the last change alone is no reason for one.
func (f *Fields) MarkChanged() {
	f.mu.Lock()
	f.current.changes++
	f.mu.Unlock()

	f.commitSoon()
}

// HasUncommittedChange reports whether the fields are a reason for a transaction without records.
func (f *Fields) HasUncommittedChange() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current.changes != f.committed
}

// ForTransaction returns the values for a transaction that has chosen its records and offsets.
func (f *Fields) ForTransaction(hasOutputs bool) Values {
	f.mu.Lock()
	defer f.mu.Unlock()

	values := f.current
	values.inputs = slices.Clone(values.inputs)

	// Staged progress must commit together with its page of outputs. After a crash, an earlier commit would skip
	// the page, and a later commit would repeat it.
	if hasOutputs && f.staged != nil {
		values.backfill = *f.staged
		values.isStaged = true
	}
	return values
}

func (f *Fields) MarkCommitted(values Values) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.committed = values.changes
	f.committedTimers = values.timers
	if values.hasNewTicks {
		f.current.ticks = values.ticks
		f.current.timers = values.timers
	}
	if values.isStaged && f.staged != nil { // the module's next commit must not take the progress back
		f.current.backfill = values.backfill
		f.staged = nil
	}
}

// Values has the values of one transaction.
type Values struct {
	// A change of these is committed like an offset that has advanced.
	grace    *format.Grace
	need     format.TimeNeed
	missing  format.MissingRows
	backfill format.Backfill
	states   []string
	fields   []string
	changes  int  // counts those changes
	isStaged bool // backfill is from Fields.StageBackfill

	// These wait for a transaction that has other reasons.
	watermark int64
	timers    format.TimerClock
	hasLinks  bool
	inputs    []inputTimes

	isInBacklog bool // see NoteOffset

	ticks       format.TickClock
	hasNewTicks bool // ticks and timers are from SetTickClock
}

// SetTickClock makes this transaction store the time of a loop's ticks. Later transactions keep that time only if this one commits,
// because it says that the writes of those ticks have committed.
func (s *Values) SetTickClock(clock format.TickClock) {
	s.ticks = clock
	s.hasNewTicks = true

	// Owners without ticks pass this on, so that no tick is repeated after them. A flow's timers may also fire up to that time.
	s.timers = format.TimerClock{At: clock.Time, StoppedAt: clock.Time}
}

// TickClock returns the time of the ticks that this transaction stores.
func (s *Values) TickClock() format.TickClock { return s.ticks }

// CopyTo sets the fields that concern the whole partition.
func (s *Values) CopyTo(m *format.Metadata) {
	m.Watermark = s.watermark
	m.Timers = s.timers
	m.Ticks = s.ticks
	m.Grace = s.grace
	m.Needs = s.need
	m.Missing = s.missing
	m.Backfill = s.backfill
	m.HasLinks = s.hasLinks
	m.States = s.states
	m.Fields = s.fields
}

// NoteOffset takes the offset that each input commits, before CopyInputTo. An input keeps its backlog while another is still in its own,
// because that may have a copy of one of its events.
func (s *Values) NoteOffset(input int, offset int64) {
	s.isInBacklog = s.isInBacklog || offset < s.inputs[input].backlog.End
}

// CopyInputTo sets the fields of one input, for a commit of the given offset.
func (s *Values) CopyInputTo(m *format.Metadata, input int, offset int64) {
	m.QuietSince = s.inputs[input].quietSince.at(offset)
	m.Jump = s.inputs[input].jump.at(offset)
	m.ArrivalDelay = s.inputs[input].delay.at(offset)
	m.TimerBacklog = s.inputs[input].timerBacklog
	m.TimerLagEnd = s.inputs[input].timerLagEnd

	backlog := s.inputs[input].backlog
	mayHaveCopiesElsewhere := backlog.BeganAt > 0 && s.isInBacklog
	if offset < backlog.End || backlog.IsRebuild() || mayHaveCopiesElsewhere {
		m.Backlog = backlog
	}
}
