package call

import (
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/eventtime/lateness"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// This file has what a Spec says about time: how an event gets its time, and with InOrder, whether the event must wait.

// ErrTimestamp is flow.ErrTimestamp.
var ErrTimestamp = errdefs.ErrTimestamp

// DefaultMaxClockSkew applies if Spec.MaxClockSkew is 0.
const DefaultMaxClockSkew = time.Minute

// UncheckedSkew is a Spec.MaxClockSkew that accepts every time which a source can have accepted.
const UncheckedSkew = 250 * 365 * 24 * time.Hour

// ChecksTimestamps reports whether event times are extracted and validated.
func (s *Spec) ChecksTimestamps() bool { return s.Timestamp != nil || s.Time.HasWatermark() }

// EventTimes is what a record says about time, in Unix milliseconds.
type EventTimes struct {
	format.Rekeyed // SourceTime is set only with IsRekeyed
	IsRekeyed      bool
	Decoded        any // what Spec.Timestamp has decoded, for the fold; may be nil
}

// Estimated wraps what Spec.Timestamp has decoded, and says that the event's time must not move that of its input.
type Estimated struct{ Decoded any }

// UndecodableError marks an error of Spec.Timestamp that is not about the time: the record could not be decoded.
type UndecodableError struct{ Err error }

func (e UndecodableError) Error() string { return e.Err.Error() }

func (e UndecodableError) Unwrap() error { return e.Err }

// TimesOf extracts and validates an event's time. now is the member's clock. The error matches ErrTimestamp, unless the
// record could not be decoded.
func (s *Spec) TimesOf(event *kgo.Record, now time.Time) (times EventTimes, err error) {
	if header := format.RekeyedHeader(event); header != nil { // the sender has validated the time
		times.Rekeyed, err = format.ParseRekeyed(header)
		if err != nil {
			return EventTimes{}, fmt.Errorf("%w: %w", ErrTimestamp, err)
		}
		times.IsRekeyed = true
		return times, nil
	}

	// The skew is measured from the record's timestamp if the user or a broker vouches for that, and otherwise from now.
	at := event.Timestamp
	fromRecord := s.SkewFromRecord || event.Attrs.TimestampType() == 1 // 1 is LogAppendTime
	if s.AcceptsMissingTimestamp() && at.Unix() < 0 {
		fromRecord = false
	}
	if fromRecord { // the same in every replay
		now = at
	}

	if s.Timestamp != nil {
		at, times.Decoded, err = s.extractTime(event)
		if undecodable, ok := err.(UndecodableError); ok {
			return times, undecodable.Err
		}
		if err != nil {
			return times, fmt.Errorf("%w: %s failed: %w", ErrTimestamp, s.timestampField(), err)
		}
	}

	switch {
	case at.Unix() < 0:
		return times, fmt.Errorf("%w: it is missing or before 1970; %s", ErrTimestamp, s.missingTimeRemedy())
	case fromRecord && now.Unix() < 0:
		return times, fmt.Errorf("%w: Spec.SkewFromRecord needs the record's timestamp, which is missing; set it in the producer", ErrTimestamp)
	case fromRecord && at.After(now.Add(s.MaxClockSkew)):
		return times, fmt.Errorf("%w: %s is more than %v in the future, measured from the record's timestamp %s; %s",
			ErrTimestamp, at.UTC().Format(time.RFC3339), s.MaxClockSkew, now.UTC().Format(time.RFC3339), s.futureTimeRemedy())
	case at.After(now.Add(s.MaxClockSkew)):
		return times, fmt.Errorf("%w: %s is more than %v in the future by this member's clock, which shows %s; "+
			"if that clock is behind, correct it; otherwise %s; "+
			"a later run can accept this event, which would make other events late (see docs/guides/time.md#where-the-time-comes-from)",
			ErrTimestamp, at.UTC().Format(time.RFC3339), s.MaxClockSkew, now.UTC().Format(time.RFC3339), s.futureTimeRemedy())
	case at.Unix() >= format.EndOfTime/1000:
		return times, fmt.Errorf("%w: it is after the year 9999; check the unit", ErrTimestamp)
	}
	times.EventTime = at.UnixMilli()
	return times, nil
}

func (s *Spec) extractTime(event *kgo.Record) (at time.Time, decoded any, err error) {
	err = usercode.Guard(func() (err error) {
		at, decoded, err = s.Timestamp(event)
		return err
	})
	return at, decoded, err
}

// MergeTime returns the time by which the inputs are merged. A record without a valid one goes first, so that
// it does not hold up its input.
func (s *Spec) MergeTime(record *kgo.Record) int64 {
	if format.IsWatermarkRecord(record) {
		return 0
	}
	if s.HasLedger && pack.Is(record) {
		return pack.FirstTime(record)
	}
	if !s.ChecksTimestamps() && !link.IsOrdered(record) {
		return record.Timestamp.UnixMilli()
	}
	times, _ := s.TimesOf(record, time.Now())
	return times.EventTime
}

// LatenessSettings returns the settings by which a late event is explained.
func (s *Spec) LatenessSettings() lateness.Settings {
	return lateness.Settings{
		Grace:         s.Time.Grace(),
		MaxClockSkew:  s.MaxClockSkew,
		IdleTimeout:   s.IdleTimeout,
		InOrder:       s.Time.InOrder(),
		LateTopic:     s.LateTopic != "",
		SkewFromClock: s.Timestamp != nil && !s.SkewFromRecord,
		Wording:       s.Wording,
	}
}

// timestampField returns the name under which the user knows Timestamp.
func (s *Spec) timestampField() string { return s.Wording.FlowOrJob("Spec.Timestamp", "Source.Time") }

// missingTimeRemedy says how to give events a time.
func (s *Spec) missingTimeRemedy() string {
	switch {
	case s.IsTransform:
		return "set it in the producer"
	case s.Timestamp != nil && !s.IsJob: // a job always sets Timestamp, and checks the result of Source.Time itself
		return "correct the producer or Spec.Timestamp"
	}
	return "set it in the producer, or set " + s.timestampField()
}

// futureTimeRemedy says what to do about events beyond MaxClockSkew.
func (s *Spec) futureTimeRemedy() string {
	const check = "check the producer's clock and the unit"
	if s.IsTransform {
		return check
	}
	return check + ", or raise " + s.Wording.FlowOrJob("Spec.MaxClockSkew", "Source.MaxClockSkew")
}

// WithPoisonAdvice adds a way past the event to an error of TimesOf that will stop a flow or transform. Correcting the producer
// is none, because the event stays in the input.
func WithPoisonAdvice(err error, poison failure.Policy) error {
	if poison.Topic != "" || failure.SparesRecord(err) {
		return err
	}
	return fmt.Errorf("%w; to set the event aside and continue, set Poison to flow.DeadLetters", err)
}

// IsOrdered reports whether a task's event is to be folded in time order.
func (s *Spec) IsOrdered(t *Task) bool {
	if t.IsAhead && s.Time.FollowsLog() { // it would otherwise wait for a later event, and be overtaken
		return false
	}
	return s.Time.InOrder() && t.Forwarded == nil && t.Err == nil && len(t.Key) > 0 && !t.Late && !t.Untimed
}

// mustWait reports whether an event that has just arrived is to be stored with its key.
func (s *Spec) mustWait(t *Task, e *keystate.Entry) bool {
	if s.Time.StoresDelayed() && t.DelayedBy > 0 { // see timing.StoresDelayed
		return true
	}
	if !s.Time.SortsNewEvents() || !s.IsOrdered(t) {
		return false
	}

	// An event that is next in order must still follow the timers and waiting events that its key has up to its time.
	return !t.isNextInOrder || keystate.FirstDue(e.Timers()) <= t.OrderTime
}

// MarkSorted replaces LookAhead for a due event that no later one is to be folded before. It returns false if LookAhead is
// still needed: the outputs of a key's ties may then need a link.Sequence, for which those ties must meet in the key.
func (s *Spec) MarkSorted(t *Task) bool {
	t.isNextInOrder = t.OrderTime > 0 // an event of time 0 is due only at 1; see Call.scheduleWaiting
	return len(s.Links) == 0 || (len(s.LinkInputs) == 1 && t.LinkOrder().SortsItsOutputs())
}

// LookAhead finds the events of one poll that Spec.InOrder can fold immediately, because they are due and no
// later event of the poll must precede them. It marks those events as isNextInOrder, so a sorted backlog is hardly
// stored. It also sets the clocks of each task.
//
// clock is the TimerClock after the poll, so all events up to that time have been dispatched.
//
// The look-ahead stops at an event that this owner sets aside, but that the next version of the service might accept. Say the Grace
// is 5, and a poll has one key's events of the times 58, 61, 52 and 200. The event of 52 is late. Suppose that the fold of 58
// commits, and the member crashes before the late record does. A next owner with a Wait of 5 would read the event of 52 again, and
// fold it after that of 58. So the tasks up to the late event get the clock that they would have if the poll ended there: 58 and
// 61 are stored, and are folded only after the late record has been emitted.
func (s *Spec) LookAhead(tasks []Task, clock int64) {
	// A follower sums up the later tasks of the keys that share its slot.
	type follower struct {
		time  int64 // the lowest time; 0 if there is no task
		input int32 // the input of all tasks with that time, if their offsets order them, and otherwise -1
	}
	if !s.Time.InOrder() {
		return
	}

	// The loop runs backward, so followers and earliest describe the tasks after the current one.
	// Keys that share a slot only make each other wait needlessly.
	followers := make([]follower, 2*len(tasks)+1)
	earliest := int64(timer.Never)
	for i := len(tasks) - 1; i >= 0; i-- {
		t := &tasks[i]
		if s.nextOwnerMayAccept(t) {
			clock = min(clock, t.StreamTime)
		}

		if s.IsOrdered(t) {
			// Offsets do not order the ties in a link. An event of time 0 counts as one of time 1, so its offset cannot decide either.
			own := follower{time: max(t.OrderTime, 1), input: t.Source.Input}
			if t.FromLink || t.OrderTime == 0 {
				own.input = -1
			}

			next := &followers[format.Shard(t.Key, len(followers))]
			winsTieByOffset := own == *next && own.input >= 0
			isFirstOfKey := next.time == 0 || own.time < next.time || winsTieByOffset
			if isFirstOfKey {
				*next = own
			} else if own.time == next.time {
				next.input = -1 // offsets do not decide this tie, so an earlier task of that time cannot win it either
			}

			// Earlier events of other keys count too, so that the partition's outputs are in time order.
			t.isNextInOrder = isFirstOfKey && t.OrderTime > 0 && t.OrderTime <= min(clock, earliest)
			t.InputTime = t.OrderTime
			earliest = min(earliest, own.time)

			if t.HasArrivalRange { // it must be stored before any further timer fires; see Call.keepDeadline
				t.isNextInOrder = false
				earliest = min(earliest, t.StreamTime+1)
			}
		}

		// No timer may become due before the poll's events up to its time have been taken.
		t.StreamTime = min(clock, earliest-1)
	}
}

// nextOwnerMayAccept reports whether a task's event is bad or late, but could be folded at a time that the clock has passed if
// another version read it again. A late event can only if a job replaces its Grace with a wait, because no longer period of the
// same kind reopens a closed time.
func (s *Spec) nextOwnerMayAccept(t *Task) bool {
	isLateByGrace := t.Late && s.Time.FoldReportsLate() && s.Time.Grace() > 0
	return t.Err != nil || isLateByGrace
}

// tooLateToWait reports whether the engine reports an event as late instead of calling the fold.
func (s *Spec) tooLateToWait(t *Task) bool { return t.Late && !s.Time.FoldReportsLate() }

// tieRanks returns each input's rank among events of the same time: first those in Spec.TieOrder, then those in
// mergeOrder, and then the others.
func (s *Spec) tieRanks(inputs []consumer.Input, mergeOrder []string) ([]int, error) {
	var topics []string
	for _, in := range inputs {
		topics = append(topics, in.Topic)
	}
	for _, topic := range s.TieOrder {
		if !slices.Contains(topics, topic) {
			return nil, fmt.Errorf("flow: Spec.TieOrder has %q, which is not among the input topics %q; "+
				"remove it, or add the topic to kgo.ConsumeTopics", topic, topics)
		}
	}

	// A topic's first occurrence is its rank. Those that neither list names begin with the primary input, and continue by name.
	order := slices.Concat(s.TieOrder, mergeOrder, topics[:1], slices.Sorted(slices.Values(topics)))
	ranks := make([]int, len(topics))
	for i, topic := range topics {
		ranks[i] = slices.Index(order, topic)
	}
	return ranks, nil
}
