package link

import (
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file decides which time a partition of a sender announces to its links.
//
// The sender's partitions write to a link at different speeds, so an event's time does not show that the earlier events have
// arrived. Each of them therefore announces its own time to the link's partitions, and a receiver takes the lowest.
// Invariant: the source time of a partition's later events is at least the time that the partition has announced. An event's
// source time is the time that its partition of the sender had reached with that event.
//
// For example, a sender has two partitions, P0 and P1, and no grace period or delay. P1 has read its input up to 10:07, but bob's
// timer for 10:03 has not committed yet. The receiver counts the window from 10:00 to 10:05, and reads these records:
//
//	offset   record                     time of P0   time of P1   time of the link
//	20       P0 announces 10:01         10:01        none         none
//	21       P1 announces 10:03         10:01        10:03        10:01
//	22       ann at 10:06, from P0      10:01        10:03        10:01
//	23       P0 announces 10:06         10:06        10:03        10:03
//	24       bob at 10:03, from P1      10:06        10:03        10:03
//	25       P1 announces 10:07         10:06        10:07        10:06
//
// The window closes at offset 25, and includes the event that bob's timer has emitted. That takes a rule on each side:
//
//   - The receiver follows the lowest announced time (watermark.Clock.Announce). By the highest event time, as on an ordinary
//     input, ann's event would close the window at offset 22.
//   - The sender announces no time beyond an uncommitted timer (announceableTime). If P1 had announced 10:07 at offset 21, the
//     window would close at offset 23.
//
// A receiver commits only the link's time. An owner that resumes at offset 24 knows 10:03, but not the time of P0. So it reads
// the link backward, and finds 10:06 at offset 23 (chain.Receiver). That record may have been deleted, so senders also
// repeat an unchanged time.

// Target is a link as one sender sees it.
type Target struct {
	Topic  string
	Source string   // the sender's name in its announcements
	Inputs []string // the inputs whose time limits that of the link's events
	// UntimedInputs are those of Inputs that only keep the link from ending before them. At least one input must remain.
	UntimedInputs []string
	// Untimed is set if the receiver needs no time. The link's time is then 0 until it ends, and is not repeated.
	Untimed bool
	// Rekeyed is set if the link receives only copies of the inputs' events. Timers, Lag and Delay then do not apply.
	Rekeyed    bool
	Lag        int64 // how far the clock of the calls is behind the inputs
	Delay      int64 // how far an output's time may be before that of its call
	MarksStart bool  // the first announcement gets the header format.FlowStart
	// Wait, if not nil, returns how far the link waits for events that are behind their inputs. It applies before Lag.
	Wait func() format.Grace
	// EventTimeWait is the part of Wait that remains while the inputs are quiet.
	EventTimeWait int64
	// ReadableSince returns the time from which on the link's records reach its current receivers, and are so near its end
	// that the next ones can read them back. It must not block, and must be safe for concurrent use.
	// If it is nil, an unchanged time is repeated every RepeatInterval.
	ReadableSince func(topic string) time.Time
	// IsAwaited reports whether a result can wait for an advance. Others are withheld for a while. It must not block, and must be
	// safe for concurrent use. If it is nil, all are awaited.
	IsAwaited func(topic string, a Advance) bool
	// IsIgnored is set if the receiver only shows the link's time, and passes it on to no other step. It requires IsAwaited.
	IsIgnored bool
	// IsAdded is set if the sender's partition is newer than its member, so that the others may not have counted it yet.
	IsAdded bool
}

// Progress is the state of a sender once the transaction that carries the announcements has committed.
type Progress interface {
	// InputTime returns an input's time at its committed offset, or 0.
	InputTime(topic string) int64
	// EarliestTimer returns the earliest due time of a timer whose effect has not committed, or math.MaxInt64.
	EarliestTimer() int64
	// IdleTimeout returns the timeout by which the time of all inputs follows the wall clock, or 0 unless they are idle.
	IdleTimeout() time.Duration
}

// MinInterval returns the least time between two announcements of one source partition. Each goes to all partitions of
// the link, so the interval grows with the square of the partition count. A link of as many partitions as its source
// gets at most 4,000 watermark records a second, until the interval reaches its upper limit.
func MinInterval(partitions int) time.Duration {
	return min(max(time.Duration(partitions)*time.Duration(partitions)*time.Second/4000, 20*time.Millisecond), 500*time.Millisecond)
}

// Announcer decides when one source partition announces which time. It is not safe for concurrent use.
type Announcer struct {
	targets        []Target
	partition      int
	sent, previous []announcement // for each target, after and before the last call of Next
}

type announcement struct {
	time              int64
	at                time.Time // zero before the first
	partitions        int
	onlyPartitionZero bool      // it went only to partition 0 of the link
	lastBroadcast     time.Time // when all partitions last got the time, or had no need of it
}

// NewAnnouncer returns an Announcer whose first announcements are due at once.
func NewAnnouncer(targets []Target, partition int32) *Announcer {
	return &Announcer{targets: targets, partition: int(partition), sent: make([]announcement, len(targets)), previous: make([]announcement, len(targets))}
}

// Next returns the watermark records that are due, and the longest time until Next must be called again.
// IsOnlyForPartitionZero says where each one goes. A time that has advanced is due once interval has passed since the last
// announcement, if it is awaited. With an interval of 0, every advance is due. partitions is the source's
// partition count.
//
// Next assumes that the records get written. If they do not, call Withdraw.
func (a *Announcer) Next(p Progress, partitions int, now time.Time, interval time.Duration) (records []*kgo.Record, wait time.Duration) {
	copy(a.previous, a.sent)
	wait = RepeatInterval

	for i := range a.targets {
		target, sent := &a.targets[i], &a.sent[i]
		age := now.Sub(sent.at)
		if age < interval {
			wait = min(wait, interval-age)
			continue
		}

		at, heldByTimer := target.announceableTime(p, sent.time)
		if heldByTimer { // a timer can go without a step that would wake the caller
			wait = min(wait, interval)
		}

		if at == sent.time && age < RepeatInterval {
			wait = min(wait, RepeatInterval-age)
			continue
		}
		if at == sent.time && !a.mustRepeat(target, *sent, partitions, now) {
			wait = min(wait, recheckInterval)
			continue
		}

		advance := Advance{From: sent.time, To: at, IdleTimeout: p.IdleTimeout()}
		isThrottled := interval > 0 && sent.partitions == partitions // receivers must learn of added partitions
		isDue := true
		if isThrottled {
			at, isDue = target.throttleAdvance(advance, age)
		}
		if !isDue {
			wait = min(wait, withheldInterval)
			continue
		}

		// The caller's count is out of date if this partition has just been added.
		r := target.record(format.Watermark{Source: target.Source, Partition: a.partition, Partitions: max(partitions, a.partition+1), Time: at})
		if target.MarksStart && sent.at.IsZero() {
			r.Headers = append(r.Headers, kgo.RecordHeader{Key: format.FlowStart, Value: []byte("1")})
		}
		records = append(records, r)
		*sent = a.chooseRecipients(target, *sent, announcement{time: at, at: now, partitions: partitions}, isThrottled)
	}
	return records, wait
}

// Withdraw forgets the records that the last call of Next returned, because they were not written.
func (a *Announcer) Withdraw() { copy(a.sent, a.previous) }

// announceableTime returns the time that the sender can announce: the earliest source time that a later event in the link
// can have. The result is never below announced. heldByTimer reports whether a pending timer, rather than the
// inputs, holds the time back.
func (t *Target) announceableTime(p Progress, announced int64) (at int64, heldByTimer bool) {
	inputs := t.inputTime(p)
	if t.Rekeyed {
		return max(inputs, announced), false
	}
	if t.Wait != nil {
		inputs = t.Wait().ClosedTime(inputs)
	}

	ended, clock := inputs >= format.EndOfTime, inputs-t.Lag
	if !ended && (t.Untimed || clock-t.Delay <= announced) { // the time cannot advance, whatever the timers are
		return announced, false
	}

	// A timer can still emit at its due time. So the link's time does not pass it, and the link ends only after the last one that can fire.
	timer := max(p.EarliestTimer(), 0)
	if ended && timer > format.EndOfTime {
		return format.EndOfTime, false
	}
	if t.Untimed {
		return announced, true
	}
	return max(min(clock, timer, format.EndOfTime-1)-t.Delay, announced), ended || timer < clock
}

// inputTime returns the lowest time of the target's inputs, apart from UntimedInputs. It returns 0 if the
// timed inputs have all ended, but an untimed input has not.
func (t *Target) inputTime(p Progress) int64 {
	lowest := int64(math.MaxInt64)
	allEnded := true
	for _, topic := range t.Inputs {
		at := p.InputTime(topic)
		allEnded = allEnded && at >= format.EndOfTime
		if !slices.Contains(t.UntimedInputs, topic) {
			lowest = min(lowest, at)
		}
	}

	// The link must not end before the untimed inputs. With 0 it stays at the announced time.
	if lowest >= format.EndOfTime && !allEnded {
		return 0
	}
	return lowest
}

// IsFromLinks reports whether a watermark record is known to come from Spec.Links or Transform.Links, and not from a Rekey.
func IsFromLinks(r *kgo.Record) bool {
	return format.LastHeader(r.Headers, format.FlowLinkDelay) != nil
}

func IsStart(r *kgo.Record) bool { return format.LastHeader(r.Headers, format.FlowStart) != nil }

// record returns a watermark record. IsFromLinks relies on a rekeyed topic's having no format.FlowLinkDelay.
func (t *Target) record(w format.Watermark) *kgo.Record {
	r := &kgo.Record{Topic: t.Topic, Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: w.Bytes()}}}
	if !t.Rekeyed {
		delay := t.EventTimeWait + t.Lag + t.Delay
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: format.FlowLinkDelay, Value: strconv.AppendInt(nil, delay, 10)})
	}
	return r
}
