package commit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// attemptResult describes one transaction attempt: what it tried to commit and how it ended.
type attemptResult struct {
	outcome          outcome
	generation       int32
	name             string             // identifies the transaction in the commit metadata
	session          *producerSession   // shared session that ran the transaction; nil for the partition's own producer
	nextSession      *producerSession   // shared session that the partition may join after this commit
	sharedID         string             // shared transactional ID named in the commit metadata
	positions        []offsets.Position // offsets to commit, one per input
	snapshotsEnd     int64              // lower bound of the snapshot log's end after this transaction's records
	probeRecord      *kgo.Record        // last snapshot produced, or last output if there is no snapshot
	survivedFence    *FenceInfo         // set if a generation was rejected and the attempt continued in the next
	err              error
	rejected         map[*Write]error // writes that can never succeed; not empty if the outcome is recordsRejected
	offsetUnreliable bool             // committedOffsetUnreliable was true when the attempt began
	endTooHigh       bool             // the log end in the commit metadata counts markers that take no offset
	rebuilding       bool             // the transaction deletes some snapshots for a rebuild, and more must follow
}

// attempt runs one transaction: it commits the offsets, produces the batch's records and sends
// EndTxn. It does not retry a failed transaction or complete the writes.
func (g *GroupCommit) attempt(ctx context.Context, batch []*Write, deadline time.Time) (a attemptResult) {
	txn, session := g.chooseTxn(batch)
	defer txn.Leave()
	a.offsetUnreliable = g.committedOffsetUnreliable()
	fail := func(s stage, err error) attemptResult {
		a.outcome, a.err = classify(s, err), fmt.Errorf("%v: %w", s, err)
		if session == nil {
			// The transaction may still be open. Replacing the producer ends it.
			g.replaceReason = a.err
		}
		return a
	}
	member, ok := g.liveMember(&a)
	if !ok {
		return a
	}
	bounded, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	a.positions = g.Offsets.committableAfter(batch)
	snapshots := 0
	for _, w := range batch {
		snapshots += w.Snapshots.Len()
	}
	a.session, a.rebuilding = session, isPartialRebuild(batch)
	logEnd := g.minLogEnd(session)
	a.snapshotsEnd = logEnd + int64(snapshots)
	recordedEnd := g.recordedLogEnd(a.snapshotsEnd)
	if session == nil && snapshots > 0 && g.markerSize != noOffset {
		recordedEnd++ // count the commit marker, which the next owner's InitProducerID waits for
	}
	g.sequence++
	a.name = strconv.FormatInt(g.sequence, 36)
	a.sharedID, a.nextSession = g.nextSharedID()
	g.sharedID = cmp.Or(a.sharedID, g.sharedID) // set now, because the transaction may commit despite an error
	send := func(m wire.Member) error {
		metadata := format.Metadata{End: recordedEnd, Owner: g.Owner, Transaction: a.name, Input: g.InputID, Snapshots: g.SnapshotID, Generation: m.Generation, Since: g.Since, Address: g.Address, Shared: a.sharedID, Former: g.Former}
		metadata.Rebuilding = a.rebuilding
		if g.finalCommit {
			metadata.Address = "" // another process may get this address, and must not be sent queries
		}
		metadata.Secondary, metadata.SecondaryIDs = g.secondaryInputs()
		return txn.CommitOffsets(bounded, m, g.offsetCommits(a.positions, metadata))
	}

	if result, err := g.sendWithGeneration(bounded, &a, member, send); err != nil {
		fail(stageOffsets, err)
		a.outcome = result
		return a
	}

	records := recordBuilder{g: g, batch: batch, snapshots: snapshots, committable: a.positions}
	if countRecords(batch) == 0 {
		// An offset-only commit has nothing to produce.
	} else if errs := txn.Produce(bounded, records.all, g.isolateRecords); len(errs) > 0 {
		// Prefer a producer-fenced error, so that the retry checks for a newer owner before InitProducerID
		// bumps the epoch.
		fail(stageProduce, errs[max(0, slices.IndexFunc(errs, errdefs.IsProducerFenced))])
		g.isolateRecords = slices.ContainsFunc(errs, func(err error) bool { return errors.Is(err, producer.ErrSomeRefused) })
		// Permanent rejections take precedence over transient errors.
		if a.rejected = records.rejectedWrites(errs); len(a.rejected) > 0 {
			a.outcome, g.isolateRecords = recordsRejected, false
		}
		return a
	}
	g.isolateRecords = false
	if err := g.Broker.CheckOwned(); err != nil {
		return fail(stageProduce, err)
	}
	a.probeRecord = records.probeRecord
	if snapshots > 0 && g.markerPending && g.markerSession == session {
		g.observeMarker(&a, g.snapshotsEnd.Load()+int64(snapshots))
	}
	if err := g.checkTruncation(a.probeRecord, a.snapshotsEnd-1); err != nil {
		fail(stageProduce, err)
		a.outcome = nonRetriable
		g.recordTruncation(a.probeRecord.Offset)
		return a
	}
	// From here on the transaction may commit, even if End returns an error.
	if err := txn.End(bounded); err != nil {
		return fail(stageEnd, err)
	}
	g.onCommitted(a)
	return a
}

// offsetCommits builds one offset commit per input. The primary input's commit carries the metadata
// that identifies the owner.
func (g *GroupCommit) offsetCommits(positions []offsets.Position, metadata format.Metadata) []wire.Commit {
	commits := make([]wire.Commit, len(positions))
	for i, pos := range positions {
		commits[i] = wire.Commit{Offset: pos.Offset, Epoch: pos.Epoch}
	}
	metadata.StreamTime = g.Offsets[0].StreamTime.At(positions[0].Offset)
	commits[0].Metadata = metadata.String()
	for i, topic := range g.Secondary {
		commits[i+1].Metadata = metadata.ForSecondary(g.Topic, format.TopicID(topic.ID), g.Offsets[i+1].StreamTime.At(positions[i+1].Offset)).String()
	}
	return commits
}

// appendProgress adds the headers that only the last snapshot of a transaction has: the committed
// offset, topic ID and stream time of each input.
func (g *GroupCommit) appendProgress(headers []kgo.RecordHeader, positions []offsets.Position) []kgo.RecordHeader {
	headers = format.AppendCommittable(headers, positions[0].Offset, g.InputID)
	headers = format.AppendStreamTime(headers, format.Primary, g.Offsets[0].StreamTime.At(positions[0].Offset))
	for i, topic := range g.Secondary {
		headers = format.AppendInput(headers, topic.Name, positions[i+1].Offset)
		headers = format.AppendInputID(headers, topic.Name, format.TopicID(topic.ID))
		headers = format.AppendStreamTime(headers, topic.Name, g.Offsets[i+1].StreamTime.At(positions[i+1].Offset))
	}
	return headers
}

// secondaryInputs returns the names and topic IDs of the secondary inputs.
func (g *GroupCommit) secondaryInputs() (names, ids []string) {
	for _, topic := range g.Secondary {
		names, ids = append(names, topic.Name), append(ids, format.TopicID(topic.ID))
	}
	return names, ids
}

// chooseTxn decides whether the batch joins a shared transaction or uses the partition's own
// producer. In the latter case the returned session is nil.
func (g *GroupCommit) chooseTxn(batch []*Write) (Txn, *producerSession) {
	current := g.Shared.currentSession()
	if g.session != current {
		if g.session != nil && g.session.hasUnansweredRequest.Load() {
			g.markOffsetUnreliable()
		}
		g.session = nil
	}
	if g.Shared == nil || !g.Shared.shouldShare(g.Partition, batch) || g.session == nil || g.isolateRecords || !g.Broker.KnowsAssignment() {
		return g.Broker.Txn, nil
	}
	return g.Shared.newTxn(current, g.Partition, countBytes(batch), g.Broker.CheckOwned), current
}

// nextSharedID returns the shared transactional ID that the next commit names in its metadata, and
// the session that the partition may join once that commit succeeds.
func (g *GroupCommit) nextSharedID() (sharedID string, session *producerSession) {
	switch current := g.Shared.currentSession(); {
	case current == nil:
		return g.sharedID, nil // keep the ID: the previous session may have left a transaction open
	case g.finalCommit:
		return "", nil
	default:
		return current.name, current
	}
}

// markerSize is the number of offsets that a transaction marker takes in the snapshot log: one in
// Apache Kafka, and none in some compatible brokers.
type markerSize int

const (
	assumedOneOffset markerSize = iota
	oneOffset
	noOffset
)

// observeMarker learns the marker size from where a transaction's snapshots were written.
// contiguous is where they end if they directly follow the previous transaction's.
func (g *GroupCommit) observeMarker(a *attemptResult, contiguous int64) {
	switch end := a.probeRecord.Offset + 1; {
	case end == contiguous+1:
		g.markerSize = oneOffset
	case end == contiguous && g.markerSize == assumedOneOffset:
		g.markerSize, a.snapshotsEnd, a.endTooHigh = noOffset, end, true
	}
}

// checkTruncation returns an error if the transaction's last snapshot was appended below minOffset,
// which means that the log has lost records. This also detects a recreated topic below
// transaction.version 2, where Produce addresses topics by name.
func (g *GroupCommit) checkTruncation(last *kgo.Record, minOffset int64) error {
	if last == nil || last.Topic != g.SnapshotTopic || last.Offset >= minOffset {
		return nil
	}
	return fmt.Errorf("%w: a snapshot was appended at offset %d, expected at least %d; aborting the transaction", g.Hooks.ErrTruncated, last.Offset, minOffset)
}

// recordTruncation makes sure that the next takeover detects the lost snapshots. The aborted
// records, which end at lastOffset, and their marker extend the log to lastOffset+2 and may restore
// its former length. So it schedules a commit that records a log end beyond that.
func (g *GroupCommit) recordTruncation(lastOffset int64) {
	g.snapshotsEnd.Store(max(g.snapshotsEnd.Load(), lastOffset+3))
	g.Offsets.markDirty()
	g.CommitSoon()
}

// minLogEnd returns a lower bound of the snapshot log's end at the start of a transaction in the
// given session (nil for the partition's own producer). The pending marker counts only for the same
// producer, which cannot begin a transaction before its previous markers are written.
func (g *GroupCommit) minLogEnd(session *producerSession) int64 {
	if g.markerPending && g.markerSession == session && g.markerSize != noOffset {
		return g.snapshotsEnd.Load() + 1
	}
	return g.snapshotsEnd.Load()
}

// liveMember returns the member ID and generation to send with a request. If nothing may be sent, it
// stores the reason in a and returns false.
//
// The generation is read before the ownership is checked. In the opposite order, a rebalance between
// the two steps could pair a released partition with a valid new generation.
func (g *GroupCommit) liveMember(a *attemptResult) (wire.Member, bool) {
	member := g.Broker.Member()
	a.generation = member.Generation
	if err := g.Broker.CheckOwned(); err != nil {
		a.outcome, a.err = notCommitted, err
		return member, false
	}
	if !Joined(member) {
		a.outcome, a.err = nonRetriable, errdefs.ErrNotJoined
		return member, false
	}
	return member, true
}

// Joined reports whether m has a member ID and a generation. A commit without them is not fenced:
// the coordinator accepts it whenever the group is empty.
func Joined(m wire.Member) bool { return m.ID != "" && m.Generation > 0 }

// reportFenceSurvived logs and traces a commit that succeeded after its first generation was
// rejected. It does nothing if f is nil.
func (g *GroupCommit) reportFenceSurvived(f *FenceInfo) {
	if f == nil {
		return
	}
	g.Log.Info("write was rejected during a rebalance and committed in the next generation; the partition is still owned",
		"refused", f.Refused, "generation", f.Current, "waited", f.Waited)
	g.Hooks.FenceSurvived(*f)
}

// sendWithGeneration calls send, which commits offsets as the given member. If the coordinator
// rejects the generation, it waits up to FenceWait for the next one and sends again, because a
// rebalance may leave the partition with this member. Before the first send with a new generation or
// producer, it verifies that no other owner has committed.
func (g *GroupCommit) sendWithGeneration(ctx context.Context, a *attemptResult, member wire.Member, send func(wire.Member) error) (outcome, error) {
	for {
		if g.verifiedMember.ID != member.ID || g.verifiedMember.Generation != member.Generation {
			if result, err := g.verifyLastCommitter(ctx, member.Generation); err != nil {
				return result, err
			}
			g.verifiedMember = member
		}
		err := send(member)
		result := classify(stageOffsets, err)
		if result != generationRejected {
			return result, err
		}
		start := time.Now()
		info := FenceInfo{Topic: g.Topic, Partition: g.Partition, Refused: member.Generation, Err: err}
		waited := awaitNextGeneration(ctx, g.FenceWait, member.Generation, func() int32 { return g.Broker.Member().Generation }, g.Broker.CheckOwned)
		member = g.Broker.Member()
		info.Current, info.Waited = member.Generation, time.Since(start)
		if waited == generationChanged && g.Broker.CheckOwned() == nil && Joined(member) {
			a.generation, a.survivedFence = member.Generation, &info
			continue
		}
		if reason := g.Broker.CheckOwned(); reason != nil || waited == ownershipEnded {
			return notCommitted, errdefs.WithCause(g.stopReason(ctx), err)
		}
		info.Err = fmt.Errorf("%w: generation %d was rejected and the member did not rejoin within %v (%w)", errdefs.ErrFenced, info.Refused, info.Waited.Round(time.Millisecond), errdefs.CodeOnly(err))
		return generationRejected, g.reportFenced(info)
	}
}

// reportFenced calls the Fenced hook, except during the takeover, and returns info.Err.
func (g *GroupCommit) reportFenced(info FenceInfo) error {
	if g.running {
		g.Hooks.Fenced(info)
	}
	return info.Err
}

// onCommitted updates the offsets, the shared session and the known end of the snapshot log after a
// transaction has committed.
func (g *GroupCommit) onCommitted(a attemptResult) {
	g.rebuilding = a.rebuilding
	g.session, g.sharedID, g.lastCommitSession, g.lastProgress = a.nextSession, a.sharedID, a.session, time.Now()
	g.committedAt = g.lastProgress
	g.Offsets.markCommitted(a.positions)
	if a.endTooHigh {
		g.Offsets.markDirty()
		g.CommitSoon()
	}
	if a.session == g.markerSession {
		g.markerPending = false // a.snapshotsEnd includes the marker
	}
	end := max(g.snapshotsEnd.Load(), a.snapshotsEnd)
	if a.probeRecord != nil && a.probeRecord.Topic == g.SnapshotTopic {
		end = max(end, a.probeRecord.Offset+1)
		g.markerPending, g.markerSession = true, a.session
	}
	g.snapshotsEnd.Store(end)
	if !g.finalCommit && g.committedOffsetUnreliable() && !slices.Equal(a.positions, g.recommitted) { // commit these positions a second time, but not a third
		g.recommitted = a.positions
		g.Offsets.markDirty()
	}
}

// maxRequestDelay is the assumed limit on how late an abandoned request can reach a broker.
const maxRequestDelay = 10 * time.Minute

// committedOffsetUnreliable reports whether the coordinator could drop the offset commit of a
// transaction that begins now. See markOffsetUnreliable.
func (g *GroupCommit) committedOffsetUnreliable() bool {
	return time.Since(g.unansweredAt) < maxRequestDelay
}

// recordedLogEnd is what a commit says of the snapshots below end: that there are none while the
// log is as empty as it was found, so that what is gone and was accepted is not missed again.
func (g *GroupCommit) recordedLogEnd(end int64) int64 {
	if end == g.LogStart {
		return 0
	}
	return end
}

// resolveOutcome finds out what became of a transaction whose end got no clear answer.
// Its offset commit was accepted, so it is pending until the transaction is
// over; once nothing is pending, the metadata of the committed offset names
// the last transaction that committed. While it is pending, a new producer's
// InitProducerID ends it. Where a later commit has covered the metadata, the log
// tells whether a record of the transaction became visible.
func (g *GroupCommit) resolveOutcome(ctx context.Context, a attemptResult, deadline time.Time) attemptResult {
	endErr := a.err
	unknown := func(err error) attemptResult {
		a.outcome, a.err = outcomeUnknown, fmt.Errorf("%w: %w", errdefs.ErrUnknownOutcome, errdefs.WithCause(err, endErr))
		return a
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for pause := time.Millisecond; ; pause = wait.Backoff(pause, 500*time.Millisecond) {
		if !time.Now().Before(deadline) {
			return unknown(fmt.Errorf("not resolved within %v", g.Timeout))
		}
		if err := cmp.Or(g.Broker.CheckOwned(), context.Cause(ctx)); err != nil {
			return unknown(err)
		}
		last, err := g.Broker.StableCommit(ctx)
		if errors.Is(err, kerr.UnstableOffsetCommit) && g.replaceReason != nil && !errdefs.IsProducerFenced(endErr) {
			// Not once the producer is a new one, or somebody else has the
			// epoch: then it is another's that is pending, and it will be over
			// soon.
			if err = g.replaceProducer(ctx); err == nil {
				continue
			}
		}
		if err != nil {
			g.Log.Warn("transaction outcome is still unknown; retrying the lookup", "error", err)
			wait.Sleep(ctx, pause)
			continue
		}
		m, _ := format.ParseMetadata(last.Metadata)
		ownCommit := m.Owner == g.Owner
		switch {
		case ownCommit && m.Transaction == a.name:
			return g.resolveAsCommitted(a)
		case ownCommit && !a.offsetUnreliable, last == g.Inherited:
			return g.resolveAsAborted(a)
		case a.probeRecord == nil && ownCommit:
			return g.resolveAsAborted(a) // the offset alone, which can be committed again
		case a.probeRecord == nil:
			return unknown(fmt.Errorf("a later commit (offset %d) has overwritten the transaction's commit metadata", last.Offset))
		}
		// an output topic may lack the Read ACL, or the record was deleted
		switch status, err := g.Broker.TxnStatus(ctx, a.probeRecord); {
		case errdefs.IsNonRetriable(err), errors.Is(err, kerr.UnknownTopicOrPartition), errors.Is(err, kerr.OffsetOutOfRange): // of an output: no right to read it, or deleted
			return unknown(err)
		case err != nil || status == cursor.Open:
			g.Log.Warn("transaction outcome is still unknown; retrying the lookup", "error", err)
			wait.Sleep(ctx, pause)
		case status == cursor.Committed:
			return g.resolveAsCommitted(a)
		case status == cursor.Aborted:
			return g.resolveAsAborted(a)
		default:
			return unknown(fmt.Errorf("the transaction's records were compacted away and a later commit (offset %d) has overwritten its commit metadata", last.Offset))
		}
	}
}

// logResolution logs what became of the transaction. If it was shared, one line has been logged for all.
func (a *attemptResult) logResolution(log *slog.Logger, msg string) {
	level := slog.LevelInfo
	if a.session != nil {
		level = slog.LevelDebug
	}
	log.Log(context.Background(), level, msg, "error", a.err)
}

func (g *GroupCommit) resolveAsCommitted(a attemptResult) attemptResult {
	a.logResolution(g.Log, "EndTxn was not acknowledged, but the transaction committed")
	g.onCommitted(a)
	a.outcome, a.err = committed, nil
	return a
}

func (g *GroupCommit) resolveAsAborted(a attemptResult) attemptResult {
	a.logResolution(g.Log, "EndTxn was not acknowledged and the transaction did not commit; retrying")
	a.outcome = notCommitted
	if errdefs.IsProducerFenced(a.err) {
		a.outcome = producerGone
	}
	return a
}

// resolvePrevious settles what could not be settled in time: the next commit must not take the offset back.
func (g *GroupCommit) resolvePrevious(ctx context.Context, deadline time.Time) error {
	if g.unresolved == nil {
		return nil
	}
	if a := g.resolveOutcome(ctx, *g.unresolved, deadline); a.outcome == outcomeUnknown && !time.Now().Before(deadline) {
		return fmt.Errorf("resolving the previous transaction: %v", a.err)
	}
	g.unresolved = nil // else nobody can tell any more
	return nil
}

// prepareProducer replaces the producer, if it must be.
func (g *GroupCommit) prepareProducer(ctx context.Context, deadline time.Time) (a attemptResult) {
	if a.err = g.resolvePrevious(ctx, deadline); a.err != nil {
		a.outcome = notCommitted
		return a
	}
	if g.replaceReason == nil {
		return a
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	if errdefs.IsProducerFenced(g.replaceReason) {
		a.generation = g.Broker.Member().Generation
		if a.outcome, a.err = g.checkForNewOwner(ctx, a.generation); a.outcome == generationRejected {
			a.err = errdefs.WithCause(a.err, errdefs.CodeOnly(g.replaceReason))
			return a
		}
	}
	a.outcome, a.err = committed, nil
	if err := g.replaceProducer(ctx); err != nil {
		a.outcome, a.err = classify(stageBegin, err), err
	}
	return a
}

// checkForNewOwner looks who committed last, after a fence. It may be the next owner's, who commits a
// moment later than he takes the epoch, and whom a new producer would fence in turn. So while a
// serving owner does not know whether the live generation has left the partition here, it waits.
func (g *GroupCommit) checkForNewOwner(ctx context.Context, generation int32) (outcome, error) {
	for until := time.Now().Add(g.FenceWait); ; {
		result, err := g.verifyLastCommitter(ctx, generation)
		if result == generationRejected || !g.running || g.Broker.KnowsAssignment() || g.Broker.CheckOwned() != nil || !time.Now().Before(until) || !wait.Sleep(ctx, 5*time.Millisecond) {
			return result, err
		}
	}
}

// verifyLastCommitter finds out whether somebody else has committed since this ownership did.
func (g *GroupCommit) verifyLastCommitter(ctx context.Context, generation int32) (outcome, error) {
	last, err := g.fetchLastCommit(ctx)
	if err != nil {
		return classify(stageBegin, err), fmt.Errorf("fetching the committed offset to check for a newer owner: %w", err)
	}
	if g.IsLastCommitter(last) {
		return committed, nil
	}
	return generationRejected, g.reportFenced(FenceInfo{Topic: g.Topic, Partition: g.Partition, Refused: generation, Current: generation,
		Err: fmt.Errorf("%w: another owner has committed offset %d", errdefs.ErrFenced, last.Offset)})
}

// fetchLastCommit fetches the group's commit. A new producer has waited for whatever was pending, or ended it. But an old
// coordinator (up to Kafka 3.9) shows what has committed a little later, or much later while it is busy.
func (g *GroupCommit) fetchLastCommit(ctx context.Context) (wire.Commit, error) {
	for until := time.Now().Add(g.FenceWait); g.verifiedMember.ID == "" && time.Now().Before(until); {
		last, err := g.Broker.StableCommit(ctx)
		if !errors.Is(err, kerr.UnstableOffsetCommit) {
			return last, err
		}
		if !wait.Sleep(ctx, 5*time.Millisecond) {
			break
		}
	}
	return g.Broker.LatestCommit(ctx)
}

// IsLastCommitter reports whether nobody else has committed since this ownership did, or began.
func (g *GroupCommit) IsLastCommitter(last wire.Commit) bool {
	m, _ := format.ParseMetadata(last.Metadata)
	return m.Owner == g.Owner || last == g.Inherited
}

// probeOwnership asks the coordinator whether this ownership is over without having
// heard of it: a process that stood still for a while notices first that its time is up.
// Where the answer is a refusal, there is time for the group to say what it means.
func (g *GroupCommit) probeOwnership(ctx context.Context) (outcome, error) {
	if g.rebuilding || g.Broker.CheckOwned() != nil {
		return notCommitted, g.Broker.CheckOwned()
	}
	probe := func(timeout time.Duration) attemptResult {
		deadline := time.Now().Add(timeout)
		a := g.prepareProducer(ctx, deadline)
		if a.err == nil {
			a = g.attempt(ctx, nil, deadline)
		}
		return a
	}
	a := probe(g.FenceWait / 10)
	if a.outcome != generationRejected && errdefs.IsMembershipError(a.err) {
		a = probe(2 * g.FenceWait)
	}
	if a.outcome == generationRejected {
		return a.outcome, a.err
	}
	return notCommitted, g.Broker.CheckOwned()
}

// A stale owner must not bump the epoch: that would fence the valid owner's producer.
func (g *GroupCommit) replaceProducer(ctx context.Context) error {
	// Opened again only for an ownership that is still one: a stale owner
	// that takes the epoch would fence the valid owner's producer.
	if err := g.Broker.CheckOwned(); err != nil {
		return err
	}
	g.checkUnansweredRequests()
	if err := g.Broker.ReplaceProducer(ctx, g.replaceReason); err != nil {
		return fmt.Errorf("replacing the producer: %w", err)
	}
	g.replaceReason, g.verifiedMember = nil, wire.Member{}
	g.Broker.HasUnansweredRequest() // what is still under way has an old epoch now
	return nil
}

// recordBuilder are what a batch puts into the logs, in the order of its writes.
type recordBuilder struct {
	g           *GroupCommit
	batch       []*Write
	snapshots   int // last snapshot built, or last output if there is no snapshot
	committable []offsets.Position
	probeRecord *kgo.Record // snapshot that was made, or output if there is none
}

// blockRecords are made at a time: most transactions need no more, and of a large one
// the first are on their way while the last are made.
const blockRecords = 1024

// all numbers the records in their Offset, which only one that is written loses: see blame.
func (b *recordBuilder) all(yield func(*kgo.Record) bool) {
	unallocated, snapshots := countRecords(b.batch), b.snapshots
	index := int64(0)
	var block []kgo.Record
	var headers *format.Headers
	next := func() *kgo.Record {
		if len(block) == 0 {
			n := min(unallocated, blockRecords)
			block, headers = make([]kgo.Record, n), format.NewHeaders(n)
			unallocated -= n
		}
		r := &block[0]
		block = block[1:]
		return r
	}
	for _, w := range b.batch {
		for i := range w.Snapshots.Len() {
			s, r := w.Snapshots.At(i), next()
			r.Topic, r.Partition, r.Key, r.Value, r.Headers = b.g.SnapshotTopic, b.g.Partition, s.Key, s.Value, headers.Of(s.Headers, s.SourceOffset)
			if s.Partial {
				r.Headers = format.AppendPartialRebuild(r.Headers)
			} else if s.Rebuild {
				r.Headers = format.AppendRebuild(r.Headers)
			}
			if snapshots--; snapshots == 0 {
				r.Headers = b.g.appendProgress(r.Headers, b.committable)
			}
			r.Offset = index
			index++
			b.probeRecord = r
			if !yield(r) {
				return
			}
		}
		for _, o := range w.Outputs {
			// A copy: hooks change what is sent, and a batch may be sent
			// again.
			r := next()
			*r = *o
			r.Offset = index
			index++
			if b.probeRecord == nil || b.probeRecord.Topic != b.g.SnapshotTopic {
				b.probeRecord = r
			}
			if !yield(r) {
				return
			}
		}
	}
}
