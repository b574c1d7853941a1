package status

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/stream"
)

// This file explains waits and failures in words that are safe to show.
//
// The text of an error is not safe: the library's errors name keys, user code may quote a value, and a dialer or a SASL
// mechanism may quote an address or a credential. The same goes for the fields that are built from such text:
// Health.Missing, PartitionHealth.Why, StallInfo.WaitingFor, TickHealth.WaitingFor, SlowCallInfo.Doing and
// HandlerStuckError.Doing. So the page uses only constants, numbers and the names of topics.

// Shorter waits are part of normal work.
const (
	longLinkTransaction = 4 * time.Second // less than the interval between two reloads
	longTransaction     = time.Minute     // of another producer, which may commit only at its checkpoints
	longDelay           = 10 * time.Second
)

// sentinels are errors with a constant text. An error is shown as the first that it matches.
var sentinels = []error{
	placement.ErrNotCopartitioned, persistence.ErrPartitioner, persistence.ErrPartitionMismatch, persistence.ErrProducerConflict,
	persistence.ErrSnapshotFormat, persistence.ErrInput, persistence.ErrInputUnreadable, persistence.ErrKeyOrder,
	persistence.ErrRecordTooLarge, persistence.ErrFenced, persistence.ErrLost, persistence.ErrRevoked, persistence.ErrClosed,
	persistence.ErrUnknownOutcome, errdefs.ErrDeadLetterLimit,
}

// safeDescription describes an error without using its text.
func safeDescription(err error) string {
	var kinds []string
	addf := func(format string, args ...any) { kinds = append(kinds, fmt.Sprintf(format, args...)) }
	if e, ok := errors.AsType[*flow.FoldError](err); ok && e.Offset >= 0 {
		addf("processing failed at offset %d of partition %d of %s", e.Offset, e.Partition, e.Topic)
	} else if ok {
		addf("a timer or tick failed in partition %d", e.Partition)
	}
	if e, ok := errors.AsType[*persistence.HandlerStuckError](err); ok {
		addf("the handler has been stuck for %s", formatDuration(e.Stuck))
	}
	if e, ok := errors.AsType[*persistence.RecoveryStalledError](err); ok {
		addf("the recovery made no progress for %s (%v)", formatDuration(e.Stalled), e.Diagnosis.Condition)
	}
	if e, ok := errors.AsType[*persistence.MismatchError](err); ok {
		addf("the offset, the snapshots and the input do not agree (%s)", e.Mismatch.String())
	}
	for _, sentinel := range sentinels {
		if errors.Is(err, sentinel) {
			addf("%v", sentinel)
			break
		}
	}
	if e, ok := errors.AsType[*kerr.Error](err); ok && e.Code != 0 {
		addf("Kafka error %s", kerr.TypedErrorForCode(e.Code).Message)
	} else if _, ok := errors.AsType[*net.OpError](err); ok {
		addf("a network connection failed")
	} else if errors.Is(err, context.DeadlineExceeded) {
		addf("an operation timed out")
	}
	if kinds == nil {
		return "see the log for the cause"
	}
	return strings.Join(kinds, "; ") + "; see the log"
}

// stallReasons has the words for the values of StallInfo.Reasons.
var stallReasons = map[string]string{
	"backpressure": "earlier work to finish (backpressure)",
	"commit":       "a commit",
	"fetch":        "a fetch",
	"handler":      "the application's code",
	"merge":        "another input",
	"store":        "the local store",
	"table":        "a table",
	"unknown":      "an unknown cause",
}

// tickWaits has the words for the values of TickHealth.Reason that make a tick late.
var tickWaits = map[string]string{
	"backlog":          "earlier records",
	"brokers":          "the leader of an input",
	"open transaction": "an open transaction in an input",
	"recovery":         "the partition's state",
	"running":          "its function to return",
}

// reason is one line that explains the state of a partition, a step or the member.
type reason struct {
	Level level
	Text  string
}

type reasons []reason

func (r *reasons) addf(l level, format string, args ...any) {
	*r = append(*r, reason{l, fmt.Sprintf(format, args...)})
}

func (r reasons) worst() (l level) {
	for _, reason := range r {
		l = max(l, reason.Level)
	}
	return l
}

// stepReasons explains what concerns a whole module.
func stepReasons(h persistence.Health) (r reasons) {
	switch {
	case h.Err != nil:
		r.addf(failing, "Failed: %s.", safeDescription(h.Err))
	case h.HandingOver:
		r.addf(waiting, "Handing its partitions over before it stops.")
	case !h.Joined:
		r.addf(waiting, "Not in its group: the member is starting, rejoining or stopping, or cannot reach the brokers.")
	}
	if h.Outage != nil {
		r = append(r, outageReason(h.Outage))
	}
	if len(h.WarmingUp) > 0 {
		r.addf(waiting, "Warming up the copies of partitions %v.", h.WarmingUp)
	}
	if h.OtherCluster != nil {
		r.addf(waiting, "A broker's address leads to another cluster, so the member does not use it.")
	}
	if len(h.Throttled) > 0 {
		r.addf(waiting, "The brokers throttle its requests. Check the quota %s.", strings.Join(h.Throttled, " and "))
	}
	if h.Partitioner != nil {
		r.addf(waiting, "Keys are in unexpected partitions: %s.", safeDescription(h.Partitioner))
	}
	if h.SplitKeys != "" {
		r.addf(waiting, "Keys may have states in two partitions; see the log.")
	}
	return r
}

// backfillReason says what a step's backfill does, and how far it is in this member.
func backfillReason(b *stream.BackfillHealth) reason {
	var tasks []string
	if b.Recomputes {
		tasks = append(tasks, "computing its results again")
	}
	if len(b.Topics) > 0 {
		tasks = append(tasks, "sending its stored rows to "+strings.Join(b.Topics, ", "))
	}

	text := fmt.Sprintf("Backfill after a deploy: %s. %s of about %s keys are done in %s.",
		strings.Join(tasks, " and "), formatCount(b.Keys), formatCount(b.TotalKeys), plural(b.Partitions, "unfinished partition"))
	if b.Recomputes && b.Keys == 0 {
		text += " It begins once the backfills of earlier steps have ended."
	}
	return reason{healthy, text}
}

// partitionReasons explains what a partition is waiting for. Waits that are part of normal work have the level healthy.
func partitionReasons(p persistence.PartitionHealth, now time.Time) (r reasons) {
	switch recovery := p.Recovery; {
	case p.Stage == persistence.StageRefused:
		r.addf(failing, "Refused: %s.", safeDescription(p.Err))
	case p.Stage == persistence.StageLeaving:
		r.addf(waiting, "Committing its work before the partition is released.")
	case p.External != nil && p.External.Err != nil:
		r = append(r, externalReason(p.External))
	case p.Outage != nil && p.Stage != persistence.StageServing && !isStuck(p.Err): // p.Err repeats it
	case p.Err != nil:
		if kind := safeDescription(p.Err); p.Stall == nil || kind != safeDescription(nil) { // a stall explains itself below
			r.addf(failing, "Blocked: %s.", kind)
		}
	case p.Stage == persistence.StageServing: // the normal stage needs no explanation
	case recovery != nil && recovery.Target >= 0:
		r.addf(waiting, "Reading its state: at offset %s of %s.", formatCount(recovery.Position), formatCount(recovery.Target))
	case p.Stage == persistence.StageTakeover:
		r.addf(waiting, "Taking the partition over.")
	default:
		r.addf(waiting, "Reading its state.")
	}
	if p.Outage != nil {
		r = append(r, outageReason(p.Outage))
	}
	if call := p.SlowCall; call != nil {
		r.addf(waiting, "%s has been running for %s: see Health for details, or take a goroutine dump.", nameOfCall(call.Doing), formatDuration(call.Running))
	}
	if p.Stall != nil {
		var causes []string
		for _, name := range p.Stall.Reasons {
			causes = append(causes, cmp.Or(stallReasons[name], name))
		}
		l := failing
		if p.Stage == persistence.StageServing { // the handler may hold records back on purpose
			l = waiting
		}
		r.addf(l, "No progress for %s: waiting for %s.", formatDuration(p.Stall.Stalled), strings.Join(causes, " and "))
	}
	if p.TableWait != nil {
		r = append(r, tableReason(p.TableWait))
	}
	if p.Tick != nil {
		r = append(r, tickReasons(p.Tick, now)...)
	}
	if p.Merge != nil {
		for _, w := range p.Merge.Waits {
			r.addf(healthy, "Has waited %s for input %s (%s).", formatDuration(w.Waited), w.Topic, w.Reason)
		}
	}
	if f := p.Failing; f != nil {
		r.addf(failing, "Nearly all %s become dead letters: %s so far.", f.What, formatCount(f.Failures))
	}
	if h := p.External; h != nil {
		if h.Conflicts > 0 {
			r.addf(healthy, "Conflicts in the database since the takeover: %s.", formatCount(h.Conflicts))
		}
		if age := now.Sub(h.Oldest); !h.Oldest.IsZero() && age >= time.Second {
			r.addf(healthy, "The oldest waiting record is %s old.", formatDuration(age))
		}
		if h.Rejected > 0 {
			r.addf(healthy, "Dead letters, or rows set aside, since the takeover: %s.", formatCount(h.Rejected))
		}
	}
	if p.MissingRows > 0 {
		r.addf(waiting, "Rows that are missing, because their records cannot be decoded: %s.", formatCount(int64(p.MissingRows)))
	}
	if p.Queued > 0 {
		r.addf(healthy, "Events that wait in memory for their time: %s.", formatCount(int64(p.Queued)))
	}
	if p.EventTime != nil {
		waitsForOtherCause := p.SlowCall != nil || p.Stall != nil || p.Outage != nil
		r = append(r, eventTimeReasons(p.EventTime, waitsForOtherCause)...)
	}
	return r
}

// tickReasons says when the next tick is due, or why it is waiting.
func tickReasons(h *persistence.TickHealth, now time.Time) (r reasons) {
	cause := cmp.Or(tickWaits[h.Reason], h.Reason)
	switch late := now.Sub(h.Next); {
	case h.Next.IsZero() && h.Reason == "": // there are no ticks, and no value has a deadline
	case h.Next.IsZero():
		r.addf(healthy, "No tick time yet: waiting for %s.", cause)
	case h.Reason == "":
		r.addf(healthy, "The next tick or deadline is due at %s.", formatTime(h.Next))
	default:
		l := healthy
		if late >= longDelay {
			l = waiting
		}
		r.addf(l, "The tick or deadline for %s is %s late: waiting for %s.", formatTime(h.Next), formatDuration(late), cause)
	}
	return r
}

// externalReason explains why a sink or relay cannot continue.
func externalReason(h *persistence.ExternalHealth) reason {
	switch {
	case h.Held:
		return reason{failing, "On hold because the database has lost data: see the log for the remedy."}
	case errors.Is(h.Err, errdefs.ErrDeadLetterLimit):
		return reason{failing, "Blocked at the DeadLetterLimit, because nearly all events fail: correct the cause, which is in the log, or raise the limit."}
	case errors.Is(h.Err, persistence.ErrTransient):
		return reason{failing, "The application's code has returned a transient error, and is retried: " + safeDescription(h.Err) + "."}
	case errors.As(h.Err, new(interface{ HandlerBlocked() })):
		return reason{failing, "Waiting for the application's code, which has exceeded its timeout: see the log."}
	}
	return reason{failing, "Waiting for the database: " + safeDescription(h.Err) + "."}
}

// transactionReasons explains the open transactions that a partition has reached in its inputs.
func transactionReasons(step definition.Step, p persistence.PartitionHealth, lags []persistence.Lag, f brokerData) (r reasons) {
	for _, l := range lags {
		since, isOpen := f.openSince[transactionOf(l)]
		hasReached := l.Done >= l.Stable || p.Queued > 0 // Done stays behind queued events
		isLink := slices.ContainsFunc(step.Inputs, func(in definition.Input) bool { return in.Topic == l.Topic && in.From != "" })
		switch age := f.at.Sub(since); {
		case !isOpen || !hasReached: // no transaction holds this input up
		case age >= longTransaction, isLink && age >= longLinkTransaction:
			r.addf(waiting, "An open transaction has held back %s offsets of %s for at least %s. Its producer is slow or has stopped.",
				formatCount(l.Open()), l.Topic, formatDuration(age))
		default:
			r.addf(healthy, "An open transaction holds back %s offsets of %s.", formatCount(l.Open()), l.Topic)
		}
	}
	return r
}

// idleTimeouts returns, by step, how long a quiet source partition may hold back the step's time. Senders precede their receivers in steps.
func idleTimeouts(steps []definition.Step) map[string]time.Duration {
	timeouts := make(map[string]time.Duration)
	for _, step := range steps {
		if step.IdleTimeout != nil {
			timeouts[step.Name] = *step.IdleTimeout
		}
		for _, in := range step.Inputs {
			timeouts[step.Name] = max(timeouts[step.Name], timeouts[in.From])
		}
	}
	return timeouts
}

// withoutIdleDelay hides a delay that an idle timeout is about to end.
func withoutIdleDelay(p persistence.PartitionHealth, idleTimeout time.Duration) persistence.PartitionHealth {
	if p.EventTime != nil && p.EventTime.Delayed < idleTimeout+longDelay {
		p.EventTime = new(*p.EventTime)
		p.EventTime.Delayed = 0
	}
	return p
}

// isStalled reports whether a partition withholds results from later steps, apart from a wait for a transaction.
func isStalled(p persistence.PartitionHealth) bool {
	waitsForTime := p.EventTime != nil && p.EventTime.Delayed >= longDelay // HeldBack is also true once traffic has ended
	waitsForTable := p.TableWait != nil && p.TableWait.Stuck
	hasFault := p.Stage == persistence.StageRefused || p.Stage == persistence.StageInterrupted || p.Outage != nil
	return waitsForTime || waitsForTable || hasFault || p.Stall != nil || p.SlowCall != nil
}

func isStuck(err error) bool {
	_, isStuck := errors.AsType[*persistence.HandlerStuckError](err)
	return isStuck
}

// outageReason names the brokers by their IDs, because their addresses are not safe to show.
func outageReason(o *persistence.OutageInfo) reason {
	var causes []string
	for _, id := range o.Brokers {
		causes = append(causes, fmt.Sprintf("broker %d is unreachable", id))
	}
	latest, beginning := describeFault(o.Err), ""
	if e, hasChanged := errors.AsType[*outage.ChangedError](o.Err); hasChanged {
		latest = describeFault(e.Last)
		if first := describeFault(e.First); first != latest {
			beginning = " The outage began with: " + first + "."
		}
	}
	causes = append(causes, latest)

	return reason{failing, fmt.Sprintf("Has waited %s for the cluster: %s.%s", formatDuration(o.Lasted), strings.Join(causes, "; "), beginning)}
}

func describeFault(err error) string {
	if e, ok := errors.AsType[*producer.PartitionError](err); ok {
		return fmt.Sprintf("partition %d of %s cannot be written to; %s", e.Partition, e.Topic, safeDescription(err))
	}
	return safeDescription(err)
}

var eventOffset = regexp.MustCompile(`^(?:folding|transforming) event (\d+)`)

// nameOfCall names a call by the parts of SlowCallInfo.Doing that are safe to show.
func nameOfCall(doing string) string {
	switch match := eventOffset.FindStringSubmatch(doing); {
	case match != nil:
		return "The call for the event at offset " + match[1]
	case strings.HasPrefix(doing, "timer "):
		return "The call for a timer"
	case doing == "a tick", strings.HasPrefix(doing, "the tick for "):
		return "The call for a tick"
	}
	return "A call"
}

func tableReason(w *persistence.TableWaitInfo) reason {
	text := fmt.Sprintf("Events have waited %s for table %s", formatDuration(w.Waited), w.Table)
	switch {
	case w.Step != "":
		text += fmt.Sprintf(": step %s has %s offsets of %s left", w.Step, formatCount(w.Remaining), w.Topic)
	case w.Topic != "":
		text += fmt.Sprintf(": this partition has %s offsets of %s left", formatCount(w.Remaining), w.Topic)
	}
	if w.Err != nil {
		text += ". A request has failed: " + safeDescription(w.Err)
	}

	if w.Stuck {
		return reason{failing, fmt.Sprintf("%s. The table has made no progress for %s.", text, formatDuration(w.Unchanged))}
	}
	return reason{waiting, text + "."}
}

// eventTimeReasons explains the waits for event time. waitsForOtherCause means that the partition waits for something else, so that
// newer events would not make its next timer fire.
func eventTimeReasons(h *persistence.EventTimeHealth, waitsForOtherCause bool) (r reasons) {
	switch {
	case h.HeldBack:
		r.addf(waiting, "The watermark has stood still for %s: %s.", formatDuration(h.Unchanged), h.Remedy)
	case h.Delayed >= longDelay && !waitsForOtherCause:
		r.addf(waiting, "Results have waited %s for the event time of %s. That input is idle or behind, or the member that reads it has stopped.",
			formatDuration(h.Delayed), slowestSource(h))
	case h.Ended: // the watermark is zero then, which must not read as "no event time yet"
	case h.Watermark.IsZero():
		r.addf(healthy, "No event time from %s yet.", h.Slowest)
	case !waitsForOtherCause && !h.NextTimer.IsZero() && h.NextTimer.After(h.Watermark):
		r.addf(healthy, "The next window or timer is due in %s of event time.", formatDuration(h.NextTimer.Sub(h.Watermark)))
	}
	for _, in := range h.Inputs {
		if late := in.Late; late != nil {
			r.addf(waiting, "%s of %s recent events of %s were late (%s).", formatCount(late.Late), formatCount(late.Events), in.Topic, late.Cause)
		}
	}
	return r
}

// slowestSource names what holds the watermark back.
func slowestSource(h *persistence.EventTimeHealth) string {
	for _, in := range h.Inputs {
		if source := in.SlowestSource; in.Topic == h.Slowest && source != nil {
			return fmt.Sprintf("partition %d of %s", source.Partition, source.Source)
		}
	}
	return h.Slowest
}

func standbyReasons(c persistence.CopyHealth) (r reasons) {
	switch {
	case c.Err != nil:
		r.addf(waiting, "The copy is not updated: %s.", safeDescription(c.Err))
	case c.Restoring:
		r.addf(waiting, "Restoring the copy: at offset %s of %s.", formatCount(c.Position), formatCount(c.End))
	case !c.Warm && c.Behind >= 0:
		r.addf(waiting, "The copy was last complete %s ago.", formatDuration(c.Behind))
	case !c.Warm:
		r.addf(waiting, "The copy has not caught up yet.")
	}
	return r
}
