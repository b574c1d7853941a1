package follow

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const (
	ownFetchBytes          = 256 << 10        // for a fetch of one partition, until the fetch loop sets its share
	revalidateAge          = 30 * time.Second // how long a copy stays trusted without a response that has the topic's ID
	revalidateAgeWithoutID = 3 * time.Second  // how often an idle copy of a topic without an ID is validated
	historyInterval        = 30 * time.Second // how often a partition that receives records looks up its history
	priorityTime           = time.Second      // how long a takeover may suspend the reading of other partitions' backlogs
)

// OwnedSink is implemented by a Sink whose copies can have an owner, who writes the log and depends on the copy.
type OwnedSink interface {
	// SupplyDeletedRecords is called if the log start has overtaken a complete copy. If the owner has added the deleted
	// records to the copy, it returns true and reading continues at logStart. After an error, it is called again.
	SupplyDeletedRecords(partition int32, logStart int64) (bool, error)
	// ReasonToReload is called when a copy has passed a validation. It returns why the copy must be loaded again all the same,
	// or "". newHistory is set if Checkpoint.History is about to change.
	ReasonToReload(partition int32, newHistory bool) (reason string)
	// SetReading is called with true before all other calls for a partition, and with false when they have ended after
	// Config.Select has dropped it. In between, nothing else may change the copy. It must not block.
	SetReading(partition int32, reading bool)
}

// partition reads one partition. One goroutine uses it at a time; others use only id, route, busy and published.
type partition struct {
	f         *follower
	id        int32
	log       *slog.Logger
	route     route       // changes only while no fetch loop runs; tasks do not use it
	busy      atomic.Bool // a task is running; see tasks.go
	leader    leader
	list      wire.Lister // shared per leader, so that an unreachable broker delays no other
	published atomic.Pointer[health]
	health
	readState

	responses        int64        // counts the fetch responses
	validationNumber int64        // the last value from Config.Select
	backoff          wait.Backoff // for the attempts that have failed since the last success
	retryAt          time.Time    // when that backoff ends
}

// route is what the follower has decided for a partition. It takes effect between two of the partition's tasks.
type route struct {
	leader     leader
	validation int64 // the partition's value in Config.Select
}

// readState is the state that a discard resets.
type readState struct {
	Checkpoint
	cursor              *cursor.Cursor
	hasPosition         bool             // Checkpoint has a position
	hasStoredCheckpoint bool             // Checkpoint is from Config.Resume and not validated yet
	resuming            bool             // see Progress.Resuming
	prepared            bool             // the partition can be fetched without validation
	fetchImmediately    bool             // the next fetch must not wait
	priorityUntil       time.Time        // see hasPriority
	confirmedAt         time.Time        // when the log was last known to continue the copy
	loadBegan           time.Time        // when the load asked for its target
	loadTarget          int64            // where the load ends
	highWatermark       int64            // the last high watermark seen
	freshMilestone      milestone        // for Checkpoint.Fresh
	asOfMilestone       milestone        // for health.asOf
	recount             *recount         // set while an Unverified load is read again
	liveKeys            *cursor.LiveKeys // set during a load that follows a failed recount
	validation          Validation
	history             observedHistory // the last result of Config.History
	historyDue          time.Time       // see historyChanged; zero after a validation
	validatedHistory    string          // the history before the last validation; adopted when its end is reached
}

type observedHistory struct {
	value     string
	responses int64 // the value of partition.responses before the lookup
}

// health is the part of a partition's state that other goroutines can read, through partition.published.
type health struct {
	asOf         time.Time // the copy has every record that was committed before this time
	blockedSince time.Time // time of the first failed attempt since the last progress; zero if there is none
	err          error
}

// stuck reports whether errors or an open transaction have blocked the partition for staleAfter.
func (h *health) stuck() bool {
	return !h.blockedSince.IsZero() && time.Since(h.blockedSince) > staleAfter
}

// stale reports whether the partition is stuck, or more than staleAfter behind its log.
func (h *health) stale() bool {
	behind := !h.asOf.IsZero() && time.Since(h.asOf) > staleAfter
	return behind || h.stuck()
}

// newPartition starts following a partition, from its checkpoint in stored if it has one.
func newPartition(f *follower, id int32, stored map[int32]Checkpoint) *partition {
	p := &partition{f: f, id: id, log: f.Logger.With("partition", id)}
	p.backoff = wait.Backoff{First: firstPause, Max: time.Second}
	p.reset()
	if c, ok := stored[id]; ok {
		p.Checkpoint = c
		p.hasPosition = true
		p.hasStoredCheckpoint = true
		p.resuming = !c.Loading && f.Select == nil
	}
	if p.isLoadingOrResuming() {
		f.loadingPartitions.Add(1)
	}

	p.setReading(true)
	if f.Select == nil {
		p.publish() // the sink must know of all partitions before one is complete
	} else {
		p.published.Store(new(p.health)) // a slow sink would delay all partitions here
	}
	return p
}

func (p *partition) setReading(reading bool) {
	if owned, ok := p.f.Sink.(OwnedSink); ok {
		owned.SetReading(p.id, reading)
	}
}

func (p *partition) isLoadingOrResuming() bool { return p.Loading || p.resuming }

// reset forgets the position, so that the next prepare starts a load.
func (p *partition) reset() {
	p.readState = readState{Loading: true, loadTarget: Unknown}
	p.cursor = p.f.newCursor(p.id)
	p.cursor.Pin(p.leader.id, p.leader.epoch)
}

func (f *follower) newCursor(id int32) *cursor.Cursor {
	return cursor.New(f.Client, wire.Topic{Name: f.Topic, ID: f.metadata.TopicID}, id, ownFetchBytes)
}

// takeRoute applies p.route, which has the leader and the validation number that the follower last assigned to
// the partition. If either has changed, the local copy must be validated before the next fetch. list looks up
// offsets for the route's leader.
func (p *partition) takeRoute(list wire.Lister) {
	p.list = list
	if p.route.leader == p.leader && p.route.validation == p.validationNumber {
		return
	}

	p.leader = p.route.leader
	p.validationNumber = p.route.validation
	p.cursor.Pin(p.leader.id, p.leader.epoch)

	// Validate the copy at once, even if the last attempt has failed.
	p.prepared = false
	p.retryAt = time.Time{}
}

// discard drops the copy, so that it is loaded again.
func (p *partition) discard(reason string) {
	if !p.isLoadingOrResuming() {
		p.f.loadingPartitions.Add(1)
	}

	sinkHasCopy := !p.Loading || p.Records > 0
	if sinkHasCopy {
		p.log.Warn("discarding the local copy of a partition and reloading it", "reason", reason, "position", p.Next)
		p.f.Sink.Discard(p.id)
	}

	p.reset()
	p.publish()
}

// remove leaves the sink with an empty copy of a partition that the topic no longer has, and stops following it.
func (p *partition) remove() {
	p.discard("the partition no longer exists")
	p.f.Sink.Loaded(p.id)
	p.f.Sink.Progress(p.id, Progress{Removed: true})
	p.leave()
}

func (p *partition) leave() {
	if p.isLoadingOrResuming() {
		p.f.loadingPartitions.Add(-1)
	}
	delete(p.f.partitions, p.id)
	p.setReading(false)
}

func (p *partition) position() int64 {
	if p.recounting() {
		return p.recount.next
	}
	return p.Next
}

// prepare starts a load, or validates the copy after an interruption. It sets prepared unless it discards the copy.
func (p *partition) prepare(ctx context.Context) error {
	if p.f.isTopicUnknown.Load() {
		return kerr.UnknownTopicOrPartition
	}
	if p.leader.id < 0 {
		return kerr.LeaderNotAvailable
	}

	asked := time.Now()
	if err := p.readHistory(ctx); err != nil { // before the bounds, so that they include the start of that history
		return err
	}
	start, end, err := p.bounds(ctx)
	if err != nil {
		return err
	}

	if p.hasPosition {
		valid, err := p.validate(ctx, start, end)
		if !valid {
			return err // nil if the copy was discarded
		}
	} else {
		p.Checkpoint = Checkpoint{
			Identity:  p.f.metadata.Identity,
			History:   p.history.value,
			Loading:   true,
			LogStart:  start,
			Next:      start,
			Retention: p.f.settings.Load().retention,
			Fresh:     asked,
		}
	}

	// A load that was only interrupted keeps its target. A stored checkpoint has none.
	continuesStoredLoad := p.hasStoredCheckpoint && p.Loading
	if !p.hasPosition || p.resuming || continuesStoredLoad {
		p.loadTarget = end
		p.loadBegan = asked
	}

	p.markPrepared(asked, end)
	return nil
}

// markPrepared makes the partition fetchable. The leader has confirmed its checkpoint, and has reported the high
// watermark end when it was asked.
func (p *partition) markPrepared(asked time.Time, end int64) {
	p.hasPosition = true
	p.hasStoredCheckpoint = false
	p.prepared = true
	p.fetchImmediately = true

	p.LeaderEpoch = p.leader.epoch
	p.highWatermark = end
	p.confirmedAt = time.Now()
	p.validation = Validation{Number: p.validationNumber, At: asked, End: end}

	p.validatedHistory = p.history.value
	p.historyDue = time.Time{}
	p.adoptHistory()

	isAwaitedByTakeover := !p.Loading && p.f.Awaited != nil && p.f.Awaited(p.id)
	if isAwaitedByTakeover {
		p.priorityUntil = time.Now().Add(priorityTime)
	}
	if p.f.Select != nil {
		p.publish() // a takeover may be waiting for the validation
	}
}

// hasPriority reports whether a takeover is waiting for the partition's next records. The priority expires,
// because an open transaction can block the takeover for long.
func (p *partition) hasPriority() bool {
	return p.prepared && p.Next < p.validation.End && time.Now().Before(p.priorityUntil)
}

// readHistory updates p.history, if Config.History is set. The history is a value that changes whenever the
// topic's writer discards its state. It is stored with the number of fetch responses so far, so that
// refreshForGap can tell whether the lookup came after a response.
func (p *partition) readHistory(ctx context.Context) error {
	if p.f.History == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	value, err := p.f.History(ctx, p.id)
	if err == nil {
		p.history = observedHistory{value, p.responses}
	}
	return err
}

// historyChanged reports whether a takeover has changed the history of a copy that is receiving records. A validation
// then adopts it. Otherwise the copy would be discarded at its next gap, however much later that is.
func (p *partition) historyChanged(ctx context.Context) bool {
	if p.f.History == nil || p.Loading || time.Now().Before(p.historyDue) {
		return false
	}
	p.historyDue = time.Now().Add(historyInterval)

	ctx, cancel := context.WithTimeout(ctx, time.Second) // the leader's other partitions are waiting
	defer cancel()
	err := p.readHistory(ctx)
	return err == nil && p.history.value != p.validatedHistory
}

// adoptHistory accepts the history of the last validation once the copy has every record that the log had
// then. A rebuild that began that history has been read by now.
func (p *partition) adoptHistory() {
	if p.Next >= p.validation.End {
		p.History = p.validatedHistory
	}
}

func (p *partition) bounds(ctx context.Context) (start, end int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	start, _, err = p.list(ctx, p.f.Topic, p.id, wire.LogStart, false)
	if err != nil {
		return 0, 0, err
	}
	end, epoch, err := p.list(ctx, p.f.Topic, p.id, wire.LogEnd, false)
	if err != nil {
		return start, end, err
	}

	// A former leader's short log is no truncation. But epochs go back when brokers are restored, so a partition that
	// is stuck accepts the answer.
	fromFormerLeader := epoch >= 0 && epoch < p.leader.epoch
	if fromFormerLeader && end < p.Next && !p.stuck() {
		return start, end, kerr.FencedLeaderEpoch
	}
	return start, end, nil
}

// validate checks that a log with these bounds continues the copy, and discards the copy if not. After an error, the
// copy is neither valid nor discarded.
func (p *partition) validate(ctx context.Context, start, end int64) (valid bool, err error) {
	if p.Loading && (end < p.loadTarget || start > p.position()) {
		p.discard("records were deleted or truncated during the load")
		return false, nil
	}

	// The copy's owner may still have the records that were deleted before they could be read.
	owned, _ := p.f.Sink.(OwnedSink)
	if owned != nil && p.isBehindLogStart(start) {
		supplied, err := owned.SupplyDeletedRecords(p.id, start)
		if err != nil {
			return false, err
		}
		if supplied {
			p.Next = start
			p.Last = cursor.Fingerprint{}
		}
	}

	r, err := p.collectResumption(ctx, start, end)
	if err != nil {
		return false, err
	}
	kept := p.checkCopy(Observation{LogStart: start, Resumption: r})
	if !kept {
		return false, nil
	}

	if owned != nil {
		newHistory := p.History != p.history.value
		if reason := owned.ReasonToReload(p.id, newHistory); reason != "" {
			p.discard(reason)
			return false, nil
		}
	}
	return true, nil
}

// collectResumption asks the leader what has become of the last batch that was read. start and end are the log's bounds.
func (p *partition) collectResumption(ctx context.Context, start, end int64) (*Resumption, error) {
	r := &Resumption{Stored: p.hasStoredCheckpoint, LogEnd: end, EpochEnd: Unknown}

	lastIsInRange := p.Last.Next > start && p.Next <= end
	if lastIsInRange {
		last, err := p.cursor.BatchAt(ctx, p.Last.Next-1)
		if err != nil {
			return nil, err
		}
		r.Last = last
	}

	// Without the batch, only the end of its epoch can show that a new leader has not truncated the log.
	lastIsGone := p.Last.Next > 0 && r.Last.Next == 0
	if lastIsGone && p.LeaderEpoch != p.leader.epoch {
		r.EpochEnd = p.f.epochEnd(ctx, p.leader, p.id, p.Last.LeaderEpoch)
	}

	// epochEnd hides its errors, and a canceled request must not cost the copy.
	return r, ctx.Err()
}

// isBehindLogStart reports whether records that a complete copy has not read were deleted from the start of its log.
func (p *partition) isBehindLogStart(logStart int64) bool {
	return !p.Loading && logStart > p.Next && p.Identity == p.f.metadata.Identity
}

// checkCopy carries out what Check decides, and reports whether the copy is kept.
func (p *partition) checkCopy(o Observation) bool {
	o.Identity = p.f.metadata.Identity
	o.History = p.history.value
	o.LeaderEpoch = p.leader.epoch

	action, reason := Check(p.Checkpoint, o)
	switch action {
	case Keep:
		return true
	case Discard:
		p.discard(reason)
		return false
	case Recount:
		if p.recount != nil {
			// The gap may hide the tombstone of a key that the recount has already confirmed. The next load only counts its
			// records, because a broker that leaves a gap before each transaction would always interrupt a comparison of keys.
			p.discard(p.compactedReason())
			return false
		}
		p.Unverified = true
	}

	// Both Trim and Recount drop the rows below the log start.
	if o.LogStart > p.LogStart && p.Records > 0 {
		trimmed := p.f.Sink.Trim(p.id, o.LogStart)
		if !trimmed {
			p.discard("records were deleted from the start of the log")
			return false
		}
	}
	p.LogStart = max(p.LogStart, o.LogStart)
	return true
}

// consume applies the partition's share of a fetch response to the local copy. It validates the copy first if
// necessary, and advances a load that has reached its target. sent and received are the times of the fetch.
func (p *partition) consume(ctx context.Context, polled cursor.Polled, sent, received time.Time) error {
	if polled.Err != nil {
		return polled.Err
	}

	mustValidate := p.needsValidation(polled)
	if !mustValidate && polled.Next > p.position() {
		mustValidate = p.historyChanged(ctx)
	}
	if mustValidate {
		err := p.prepare(ctx)
		if err != nil || !p.prepared {
			return err // nil if the copy was discarded
		}
	}
	if p.hasTopicID() {
		// The fetch named the topic by its ID, so the response is from the same log.
		p.confirmedAt = received
	}

	p.responses++
	p.cursor.Use(polled)
	for p.f.ctx.Err() == nil {
		buffered := p.cursor.Buffered()
		b, err := p.cursor.Fetch(ctx, p.position())
		if err != nil {
			return err
		}
		if !buffered { // polled was not usable, so the cursor has sent a fetch of its own
			received = time.Now()
			p.responses++
		}

		err = p.handleBatch(ctx, b, sent, received)
		if err != nil || !p.prepared {
			return err // nil if the copy was discarded
		}
		if !p.cursor.Buffered() || p.position() != b.Next { // the position jumps when a recount continues
			break
		}
	}

	p.advanceLoad()
	return nil
}

// needsValidation reports whether the copy must be validated before a response is applied. A topic without
// an ID can be recreated between two fetches without any error, and with the same end offset.
func (p *partition) needsValidation(polled cursor.Polled) bool {
	age := time.Since(p.confirmedAt)
	if p.hasTopicID() {
		return age > revalidateAge
	}
	return age > revalidateAgeWithoutID || polled.Next > p.position() || polled.More
}

// handleBatch checks one decoded part of a response, applies or counts its records, and notes whether a load is blocked.
func (p *partition) handleBatch(ctx context.Context, b cursor.Batch, sent, received time.Time) error {
	position := p.position()
	endsBelowTarget := p.Loading && b.HighWatermark < p.loadTarget && b.Next == position
	switch {
	case b.HighWatermark < position || endsBelowTarget:
		return errors.New("the leader's high watermark went back")
	case p.isBehindLogStart(b.LogStart):
		return kerr.OffsetOutOfRange // as a later fetch would; the validation decides
	case b.Next == position && position < b.LastStableOffset:
		return errors.New("the fetch response has no complete batch")
	}

	p.highWatermark = b.HighWatermark
	p.fetchImmediately = b.Next < b.LastStableOffset
	if p.recounting() {
		p.addToRecount(b)
	} else if err := p.apply(ctx, b, sent, received); err != nil {
		return err
	}

	blocked := p.isLoadingOrResuming() && b.Next <= position && b.Next < p.loadTarget
	if !blocked {
		p.blockedSince = time.Time{}
	} else if p.blockedSince.IsZero() {
		p.blockedSince = time.Now()
		p.log.Warn("an open transaction blocks loading the local copy; waiting for it to end",
			"last_stable_offset", b.LastStableOffset, "target", p.loadTarget)
	}
	return nil
}

// apply passes a part's records to the sink and moves the checkpoint past them, unless Check discards the copy.
func (p *partition) apply(ctx context.Context, b cursor.Batch, sent, received time.Time) error {
	if b.Gap {
		if err := p.refreshForGap(ctx); err != nil {
			return err
		}
	}
	settings := p.f.settings.Load()
	p.Retention = min(p.Retention, settings.retention)
	kept := p.checkCopy(Observation{Time: received, LogStart: b.LogStart, Gap: b.Gap})
	if !kept {
		return nil
	}

	if len(b.Records) > 0 {
		p.trackKeys(b.Records)
		if err := p.f.Sink.Apply(p.id, b.Records); err != nil {
			p.f.fail(err)
			return err
		}
	}

	p.Next = b.Next
	p.Records += int64(len(b.Records))
	if b.Last.Next > 0 {
		p.Last = b.Last
	}
	if b.Gap {
		// Compaction may have removed a record in favor of a newer one that lies above the awaited offsets.
		// The copy lacks that key until it has read all that is stable now.
		p.loadTarget = max(p.loadTarget, b.LastStableOffset)
		p.asOfMilestone.offset = max(p.asOfMilestone.offset, b.LastStableOffset)
	}
	p.adoptHistory()

	// Record how recent the copy is. Reaching the last stable offset is not enough: before Kafka 3.1 (KIP-534), the
	// tombstones behind an open transaction age while nobody can read them.
	p.freshMilestone.advance(&p.Fresh, p.Next, b.HighWatermark, sent)
	if p.Next >= b.LastStableOffset && !settings.requested.After(sent) {
		// The cleaner stops at the last stable offset, so earlier values applied only to tombstones that have been read.
		p.Retention = settings.retention
	}
	if !p.isLoadingOrResuming() {
		p.asOfMilestone.advance(&p.asOf, p.Next, b.HighWatermark, sent)
	}

	if len(b.Records) > 0 && p.f.Resume != nil {
		p.publish() // a sink that stores its copy writes the records with this checkpoint
	}
	return nil
}

// refreshForGap looks up the retention and the history, by which Check decides whether a gap is harmless.
func (p *partition) refreshForGap(ctx context.Context) error {
	// The retention may have been lowered during an outage.
	if _, err := p.f.readSettings(ctx, time.Second); err != nil {
		return err
	}

	// A rebuild precedes the compaction of its tombstones, so a lookup after the response sees any that the gap hides.
	historyPredatesResponse := p.history.responses != p.responses
	if p.Records > 0 && historyPredatesResponse {
		return p.readHistory(ctx)
	}
	return nil
}

// advanceLoad finishes a load that has reached its target offset. A load that may have missed a tombstone
// (Unverified) must first pass a recount.
func (p *partition) advanceLoad() {
	if comparesKeys := p.recount != nil && p.liveKeys != nil; comparesKeys {
		p.loadTarget = max(p.loadTarget, p.recount.lastStable) // see recounting
		p.fetchImmediately = true
	}
	if !p.isLoadingOrResuming() || p.Next < p.loadTarget || p.f.ctx.Err() != nil {
		return
	}

	switch r := p.recount; {
	case p.Unverified && r == nil:
		p.recount = &recount{next: p.LogStart, end: p.Next}
		p.fetchImmediately = true
	case r != nil && r.next < r.end:
		// The recount is still running.
	case r != nil && !p.passesRecount():
		p.discard(p.compactedReason())
		p.liveKeys = cursor.NewLiveKeys()
	default:
		p.finishLoad()
	}
}

func (p *partition) finishLoad() {
	if p.Loading {
		p.log.Info("loaded the local copy of a partition", "records", p.Records, "position", p.Next, "took", time.Since(p.loadBegan))
		p.f.Sink.Loaded(p.id)
	}

	p.Loading = false
	p.resuming = false
	p.Unverified = false
	p.recount = nil
	p.liveKeys = nil
	p.fetchImmediately = true
	p.err = nil
	p.asOf = p.loadBegan // the target covers all that was committed by then
	p.publish()

	p.f.loadingPartitions.Add(-1)
	p.f.checkReady()
}

// endAttempt reports the outcome of a request, and schedules the retry of a failed one. It stops the whole
// follower if a batch is too large to decompress or, before Sink.Ready, if the brokers reject the request or
// the load has stalled for StallTimeout.
func (p *partition) endAttempt(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return
	}

	p.err = err
	if err == nil {
		p.backoff.Reset()
	} else {
		p.scheduleRetry()
	}
	p.publish()

	// After Sink.Ready, every error of a broker is retried. No retry helps with a batch that is too large to decompress.
	starting := !p.f.ready.Load()
	stalled := p.isLoadingOrResuming() && !p.blockedSince.IsZero() && time.Since(p.blockedSince) >= p.f.StallTimeout
	switch {
	case errors.Is(err, kgo.ErrMaxDecompress), starting && errdefs.IsRejection(err):
		p.f.fail(err)
	case starting && stalled:
		p.f.fail(&StalledError{
			Partition:   p.id,
			LeaderEpoch: p.leader.epoch,
			Position:    p.Next,
			Target:      p.loadTarget,
			Since:       p.blockedSince,
			Cause:       err,
		})
	}
}

// scheduleRetry backs off after p.err. Most errors also call for fresh metadata and a validation of the copy.
func (p *partition) scheduleRetry() {
	if p.blockedSince.IsZero() {
		p.blockedSince = time.Now()
	}
	p.retryAt = time.Now().Add(p.backoff.Next())

	if errors.Is(p.err, cursor.ErrThrottled) || errors.Is(p.err, cursor.ErrEmptyResponse) {
		return // the leader has answered, and validation would add to its load
	}
	p.prepared = false
	wait.Notify(p.f.refresh)
}

// publish shows the partition's state to the follower's other goroutines, and to the sink.
func (p *partition) publish() {
	p.published.Store(new(p.health))

	asOf := p.asOf
	if !p.hasTopicID() && p.validation.At.Before(asOf) {
		asOf = p.validation.At // later responses may be from a recreated topic
	}
	if listed := *p.f.partitionsListedAt.Load(); listed.Before(asOf) {
		asOf = listed // later records may be in a partition that is not known yet
	}

	progress := Progress{
		Checkpoint: p.Checkpoint,
		End:        max(p.highWatermark, p.Next),
		AsOf:       asOf,
		Reached:    p.asOf,
		Validation: p.validation,
		Err:        p.err,
		Resuming:   p.resuming,
	}
	if p.recount != nil {
		progress.Recounted = p.recount.next
	}
	p.f.Sink.Progress(p.id, progress)
}
