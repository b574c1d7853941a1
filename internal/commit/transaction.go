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

// One transaction, from the offset commit to its settled outcome. groupcommit.go
// has the outline.

// attempt is one transaction's outcome.
type attempt struct {
	verdict    verdict
	generation int32
	name       string
	by         *session           // whose transaction it was; nil: the partition's own
	session    *session           // that the partition takes part in if it committed
	named      string             // the shared id that its commit names
	pos        []offsets.Position // of each input
	end        int64              // of the snapshot partition's records if it committed
	witness    *kgo.Record        // the last snapshot that it produced, or output if there was none
	survived   *FenceInfo
	err        error
	refused    map[*Write]error // that can never be made; one at least, with the verdict refused
	forgetful  bool             // the committed offset could not be relied on when it began: see distrust
	endTooHigh bool             // the log end in the commit metadata counts markers that take no offset
	rebuilding bool             // the transaction deletes some snapshots for a rebuild, and more must follow
}

// attempt runs one transaction.
func (g *GroupCommit) attempt(ctx context.Context, batch []*Write, deadline time.Time) (a attempt) {
	by, in := g.carrier(batch)
	defer by.Leave()
	a.forgetful = g.forgetful()
	fail := func(s stage, err error) attempt {
		a.verdict, a.err = judge(s, err), fmt.Errorf("%v: %w", s, err)
		if in == nil {
			// The transaction may be open; only a new producer is certain to have
			// none.
			g.needsRenew = a.err
		}
		return a
	}
	member, ok := g.live(&a)
	if !ok {
		return a
	}
	bounded, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	a.pos = g.Offsets.with(batch)
	snapshots := 0
	for _, w := range batch {
		snapshots += w.Snapshots.Len()
	}
	a.by, a.rebuilding = in, isPartialRebuild(batch)
	before := g.endBefore(in)
	a.end = before + int64(snapshots)
	vouched := g.vouched(a.end)
	if in == nil && snapshots > 0 && g.markerSize != noOffset {
		vouched++ // the marker, which the next owner's InitProducerID waits for
	}
	g.sequence++
	a.name = strconv.FormatInt(g.sequence, 36)
	a.named, a.session = g.takesPart()
	g.named = cmp.Or(a.named, g.named) // it may commit whatever is said
	send := func(m wire.Member) error {
		named := format.Metadata{End: vouched, Owner: g.Owner, Transaction: a.name, Input: g.InputID, Snapshots: g.SnapshotID, Generation: m.Generation, Since: g.Since, Address: g.Address, Shared: a.named, Former: g.Former}
		named.Rebuilding = a.rebuilding
		if g.parting {
			named.Address = "" // another process may get this address, and must not be sent queries
		}
		named.Secondary, named.SecondaryIDs = g.furtherNames()
		return by.CommitOffsets(bounded, m, g.commits(a.pos, named))
	}

	if v, err := g.gated(bounded, &a, member, send); err != nil {
		fail(stageOffsets, err)
		a.verdict = v
		return a
	}

	made := outgoing{g: g, batch: batch, snapshots: snapshots, committable: a.pos}
	if countRecords(batch) == 0 {
		// The offset alone.
	} else if errs := by.Produce(bounded, made.make, g.singly); len(errs) > 0 {
		// A fence comes first: who has it looks who committed last before he takes the epoch back.
		fail(stageProduce, errs[max(0, slices.IndexFunc(errs, errdefs.IsProducerFenced))])
		g.singly = slices.ContainsFunc(errs, func(err error) bool { return errors.Is(err, producer.ErrSomeRefused) })
		// What can never be written counts more than what may pass.
		if a.refused = made.blame(errs); len(a.refused) > 0 {
			a.verdict, g.singly = refused, false
		}
		return a
	}
	g.singly = false
	if err := g.Broker.CheckOwned(); err != nil {
		return fail(stageProduce, err)
	}
	a.witness = made.last
	if snapshots > 0 && g.marker && g.markedBy == in {
		g.observeMarker(&a, g.end.Load()+int64(snapshots))
	}
	if err := g.checkEnd(a.witness, a.end-1); err != nil {
		fail(stageProduce, err)
		a.verdict = impossible
		g.tellLoss(a.witness.Offset)
		return a
	}
	// From here on the transaction may commit. Its bound is when the broker
	// ends it by itself.
	if err := by.End(bounded); err != nil {
		return fail(stageEnd, err)
	}
	g.landed(a)
	return a
}

// commits are the offsets of all inputs. The first one's has the metadata by which owners know each other.
func (g *GroupCommit) commits(at []offsets.Position, named format.Metadata) []wire.Commit {
	all := make([]wire.Commit, len(at))
	for i, pos := range at {
		all[i] = wire.Commit{Offset: pos.Offset, Epoch: pos.Epoch}
	}
	named.StreamTime = g.Offsets[0].StreamTime.At(at[0].Offset)
	all[0].Metadata = named.String()
	for i, in := range g.Secondary {
		all[i+1].Metadata = named.ForSecondary(g.Topic, format.TopicID(in.ID), g.Offsets[i+1].StreamTime.At(at[i+1].Offset)).String()
	}
	return all
}

// appendProgress adds the headers that only the last snapshot of a transaction has: the committed
// offset, topic ID and stream time of each input.
func (g *GroupCommit) appendProgress(hs []kgo.RecordHeader, at []offsets.Position) []kgo.RecordHeader {
	hs = format.AppendCommittable(hs, at[0].Offset, g.InputID)
	hs = format.AppendStreamTime(hs, format.Primary, g.Offsets[0].StreamTime.At(at[0].Offset))
	for i, in := range g.Secondary {
		hs = format.AppendInput(hs, in.Name, at[i+1].Offset)
		hs = format.AppendInputID(hs, in.Name, format.TopicID(in.ID))
		hs = format.AppendStreamTime(hs, in.Name, g.Offsets[i+1].StreamTime.At(at[i+1].Offset))
	}
	return hs
}

func (g *GroupCommit) furtherNames() (names, ids []string) {
	for _, in := range g.Secondary {
		names, ids = append(names, in.Name), append(ids, format.TopicID(in.ID))
	}
	return names, ids
}

// carrier decides who brings the next transaction to Kafka, and in which session; nil: the
// partition's own producer does.
func (g *GroupCommit) carrier(batch []*Write) (Txn, *session) {
	now := g.Shared.current()
	if g.session != now {
		if g.session != nil && g.session.doubtful.Load() {
			g.distrust()
		}
		g.session = nil
	}
	if g.Shared == nil || !g.Shared.wanted(g.Partition, batch) || g.session == nil || g.singly || !g.Broker.KnowsAssignment() {
		return g.Broker.Txn, nil
	}
	return g.Shared.carrier(now, g.Partition, countBytes(batch), g.Broker.CheckOwned), now
}

// takesPart says which shared id the next commit names, and in which session the partition takes
// part once it has committed.
func (g *GroupCommit) takesPart() (named string, in *session) {
	switch now := g.Shared.current(); {
	case now == nil:
		return g.named, nil // something may still be open under it
	case g.parting:
		return "", nil
	default:
		return now.name, now
	}
}

// markerSize is the room that a transaction marker takes in the snapshot log. It is one offset in
// Apache Kafka, and none in some compatible brokers.
type markerSize int

const (
	assumedOneOffset markerSize = iota
	oneOffset
	noOffset
)

// observeMarker learns the marker size from where a transaction's snapshots were written.
// contiguous is where they end if they directly follow the previous transaction's.
func (g *GroupCommit) observeMarker(a *attempt, contiguous int64) {
	switch end := a.witness.Offset + 1; {
	case end == contiguous+1:
		g.markerSize = oneOffset
	case end == contiguous && g.markerSize == assumedOneOffset:
		g.markerSize, a.end, a.endTooHigh = noOffset, end, true
	}
}

// checkEnd finds out by where the last snapshot was written whether the log still has what was
// there before. Below transaction.version 2, records go to a topic by its name, also to one
// that was made anew.
func (g *GroupCommit) checkEnd(last *kgo.Record, lowest int64) error {
	if last == nil || last.Topic != g.SnapshotTopic || last.Offset >= lowest {
		return nil
	}
	return fmt.Errorf("%w: a snapshot was appended at offset %d, expected at least %d; aborting the transaction", g.Hooks.ErrTruncated, last.Offset, lowest)
}

// tellLoss has the next owner find that snapshots are lost. What is taken back stays in the log, with a marker, and may
// make it as long as it was. So the offset is committed anew, and vouches for more than that.
func (g *GroupCommit) tellLoss(last int64) {
	g.end.Store(max(g.end.Load(), last+3))
	g.Offsets.forget()
	g.CommitSoon()
}

// endBefore is where the snapshot log ends at least when a transaction begins. A producer begins
// one only when the markers of its last one are written. Another's may come later.
func (g *GroupCommit) endBefore(by *session) int64 {
	if g.marker && g.markedBy == by && g.markerSize != noOffset {
		return g.end.Load() + 1
	}
	return g.end.Load()
}

// live reads the membership that a request is to carry, and reports false if
// nothing may be sent. The generation first, then the handle: see fence.go.
func (g *GroupCommit) live(a *attempt) (wire.Member, bool) {
	member := g.Broker.Member()
	a.generation = member.Generation
	if err := g.Broker.CheckOwned(); err != nil {
		a.verdict, a.err = unlanded, err
		return member, false
	}
	if !Joined(member) {
		a.verdict, a.err = impossible, errdefs.ErrNotJoined
		return member, false
	}
	return member, true
}

// Joined reports whether the coordinator would check the membership: against an
// empty group it takes a commit that names none.
func Joined(m wire.Member) bool { return m.ID != "" && m.Generation > 0 }

// survived tells of a fence that the ownership survived.
func (g *GroupCommit) survived(f *FenceInfo) {
	if f == nil {
		return
	}
	g.Log.Info("write was rejected during a rebalance and committed in the next generation; the partition is still owned",
		"refused", f.Refused, "generation", f.Current, "waited", f.Waited)
	g.Hooks.FenceSurvived(*f)
}

// gated sends what carries the generation, and sends it again under the next
// generation when one is refused and the ownership goes on.
func (g *GroupCommit) gated(ctx context.Context, a *attempt, member wire.Member, send func(wire.Member) error) (verdict, error) {
	for {
		if g.seen.ID != member.ID || g.seen.Generation != member.Generation {
			if v, err := g.look(ctx, member.Generation); err != nil {
				return v, err
			}
			g.seen = member
		}
		err := send(member)
		v := judge(stageOffsets, err)
		if v != askOwnership {
			return v, err
		}
		began := time.Now()
		info := FenceInfo{Topic: g.Topic, Partition: g.Partition, Refused: member.Generation, Err: err}
		how := awaitOwnership(ctx, g.FenceWait, member.Generation, func() int32 { return g.Broker.Member().Generation }, g.Broker.CheckOwned)
		member = g.Broker.Member()
		info.Current, info.Waited = member.Generation, time.Since(began)
		if how == movedOn && g.Broker.CheckOwned() == nil && Joined(member) {
			a.generation, a.survived = member.Generation, &info
			continue
		}
		if reason := g.Broker.CheckOwned(); reason != nil || how == closed {
			return unlanded, errdefs.WithCause(g.why(ctx), err)
		}
		info.Err = fmt.Errorf("%w: generation %d was rejected and the member did not rejoin within %v (%w)", errdefs.ErrFenced, info.Refused, info.Waited.Round(time.Millisecond), errdefs.CodeOnly(err))
		return askOwnership, g.fenced(info)
	}
}

// fenced tells that the ownership is over, if it had begun, and returns why.
func (g *GroupCommit) fenced(info FenceInfo) error {
	if g.begun {
		g.Hooks.Fenced(info)
	}
	return info.Err
}

// landed notes what a committed transaction moved.
func (g *GroupCommit) landed(a attempt) {
	g.wiping = a.rebuilding
	g.session, g.named, g.lastBy, g.answered = a.session, a.named, a.by, time.Now()
	g.committedAt = g.answered
	g.Offsets.settled(a.pos)
	if a.endTooHigh {
		g.Offsets.forget()
		g.CommitSoon()
	}
	if a.by == g.markedBy {
		g.marker = false // it is counted
	}
	end := max(g.end.Load(), a.end)
	if a.witness != nil && a.witness.Topic == g.SnapshotTopic {
		end = max(end, a.witness.Offset+1)
		g.marker, g.markedBy = true, a.by
	}
	g.end.Store(end)
	if !g.parting && g.forgetful() && !slices.Equal(a.pos, g.again) { // once more, and then no more
		g.again = a.pos
		g.Offsets.forget()
	}
}

// lateAtMost is how late a request may arrive that was given up.
const lateAtMost = 10 * time.Minute

// forgetful reports whether the committed offset may lack what a transaction commits that begins now.
func (g *GroupCommit) forgetful() bool { return time.Since(g.doubted) < lateAtMost }

// vouched is what a commit says of the snapshots below end: that there are none while the
// log is as empty as it was found, so that what is gone and was accepted is not missed again.
func (g *GroupCommit) vouched(end int64) int64 {
	if end == g.LogStart {
		return 0
	}
	return end
}

// settle finds out what became of a transaction whose end got no clear answer.
// Its offset commit was accepted, so it is pending until the transaction is
// over; once nothing is pending, the metadata of the committed offset names
// the last transaction that committed. While it is pending, a new producer's
// InitProducerID ends it. Where a later commit has covered the metadata, the log
// tells whether a record of the transaction became visible.
func (g *GroupCommit) settle(ctx context.Context, a attempt, deadline time.Time) attempt {
	lost := a.err
	unknown := func(err error) attempt {
		a.verdict, a.err = unsettled, fmt.Errorf("%w: %w", errdefs.ErrUnknownOutcome, errdefs.WithCause(err, lost))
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
		if errors.Is(err, kerr.UnstableOffsetCommit) && g.needsRenew != nil && !errdefs.IsProducerFenced(lost) {
			// Not once the producer is a new one, or somebody else has the
			// epoch: then it is another's that is pending, and it will be over
			// soon.
			if err = g.renew(ctx); err == nil {
				continue
			}
		}
		if err != nil {
			g.Log.Warn("transaction outcome is still unknown; retrying the lookup", "error", err)
			wait.Sleep(ctx, pause)
			continue
		}
		m, _ := format.ParseMetadata(last.Metadata)
		mine := m.Owner == g.Owner
		switch {
		case mine && m.Transaction == a.name:
			return g.didCommit(a)
		case mine && !a.forgetful, last == g.Inherited:
			return g.didNotCommit(a)
		case a.witness == nil && mine:
			return g.didNotCommit(a) // the offset alone, which can be committed again
		case a.witness == nil:
			return unknown(fmt.Errorf("a later commit (offset %d) has overwritten the transaction's commit metadata", last.Offset))
		}
		// The metadata cannot tell. The log can, unless it was compacted.
		switch fate, err := g.Broker.TxnStatus(ctx, a.witness); {
		case errdefs.IsNonRetriable(err), errors.Is(err, kerr.UnknownTopicOrPartition), errors.Is(err, kerr.OffsetOutOfRange): // of an output: no right to read it, or deleted
			return unknown(err)
		case err != nil || fate == cursor.Open:
			g.Log.Warn("transaction outcome is still unknown; retrying the lookup", "error", err)
			wait.Sleep(ctx, pause)
		case fate == cursor.Committed:
			return g.didCommit(a)
		case fate == cursor.Aborted:
			return g.didNotCommit(a)
		default:
			return unknown(fmt.Errorf("the transaction's records were compacted away and a later commit (offset %d) has overwritten its commit metadata", last.Offset))
		}
	}
}

// tell logs what became of the transaction. If it was shared, one line has been logged for all.
func (a *attempt) tell(log *slog.Logger, what string) {
	level := slog.LevelInfo
	if a.by != nil {
		level = slog.LevelDebug
	}
	log.Log(context.Background(), level, what, "error", a.err)
}

func (g *GroupCommit) didCommit(a attempt) attempt {
	a.tell(g.Log, "EndTxn was not acknowledged, but the transaction committed")
	g.landed(a)
	a.verdict, a.err = committed, nil
	return a
}

func (g *GroupCommit) didNotCommit(a attempt) attempt {
	a.tell(g.Log, "EndTxn was not acknowledged and the transaction did not commit; retrying")
	a.verdict = unlanded
	if errdefs.IsProducerFenced(a.err) {
		a.verdict = producerGone
	}
	return a
}

// recall settles what could not be settled in time: the next commit must not take the offset back.
func (g *GroupCommit) recall(ctx context.Context, deadline time.Time) error {
	if g.lost == nil {
		return nil
	}
	if a := g.settle(ctx, *g.lost, deadline); a.verdict == unsettled && !time.Now().Before(deadline) {
		return fmt.Errorf("resolving the previous transaction: %v", a.err)
	}
	g.lost = nil // else nobody can tell any more
	return nil
}

// ready replaces the producer, if it must be.
func (g *GroupCommit) ready(ctx context.Context, deadline time.Time) (a attempt) {
	if a.err = g.recall(ctx, deadline); a.err != nil {
		a.verdict = unlanded
		return a
	}
	if g.needsRenew == nil {
		return a
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	if errdefs.IsProducerFenced(g.needsRenew) {
		a.generation = g.Broker.Member().Generation
		if a.verdict, a.err = g.giveWay(ctx, a.generation); a.verdict == askOwnership {
			a.err = errdefs.WithCause(a.err, errdefs.CodeOnly(g.needsRenew))
			return a
		}
	}
	a.verdict, a.err = committed, nil
	if err := g.renew(ctx); err != nil {
		a.verdict, a.err = judge(stageBegin, err), err
	}
	return a
}

// giveWay looks who committed last, after a fence. It may be the next owner's, who commits a
// moment later than he takes the epoch, and whom a new producer would fence in turn. So while a
// serving owner does not know whether the live generation has left the partition here, it waits.
func (g *GroupCommit) giveWay(ctx context.Context, generation int32) (verdict, error) {
	for until := time.Now().Add(g.FenceWait); ; {
		v, err := g.look(ctx, generation)
		if v == askOwnership || !g.begun || g.Broker.KnowsAssignment() || g.Broker.CheckOwned() != nil || !time.Now().Before(until) || !wait.Sleep(ctx, 5*time.Millisecond) {
			return v, err
		}
	}
}

// look finds out whether somebody else has committed since this ownership did.
func (g *GroupCommit) look(ctx context.Context, generation int32) (verdict, error) {
	last, err := g.lastOfAll(ctx)
	if err != nil {
		return judge(stageBegin, err), fmt.Errorf("fetching the committed offset to check for a newer owner: %w", err)
	}
	if g.IsLastCommitter(last) {
		return committed, nil
	}
	return askOwnership, g.fenced(FenceInfo{Topic: g.Topic, Partition: g.Partition, Refused: generation, Current: generation,
		Err: fmt.Errorf("%w: another owner has committed offset %d", errdefs.ErrFenced, last.Offset)})
}

// lastOfAll fetches the group's commit. A new producer has waited for whatever was pending, or ended it. But an old
// coordinator (up to Kafka 3.9) shows what has committed a little later, or much later while it is busy.
func (g *GroupCommit) lastOfAll(ctx context.Context) (wire.Commit, error) {
	for until := time.Now().Add(g.FenceWait); g.seen.ID == "" && time.Now().Before(until); {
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

// disowned asks the coordinator whether this ownership is over without having
// heard of it: a process that stood still for a while notices first that its time is up.
// Where the answer is a refusal, there is time for the group to say what it means.
func (g *GroupCommit) disowned(ctx context.Context) (verdict, error) {
	if g.wiping || g.Broker.CheckOwned() != nil {
		return unlanded, g.Broker.CheckOwned()
	}
	ask := func(patience time.Duration) attempt {
		deadline := time.Now().Add(patience)
		a := g.ready(ctx, deadline)
		if a.err == nil {
			a = g.attempt(ctx, nil, deadline)
		}
		return a
	}
	a := ask(g.FenceWait / 10)
	if a.verdict != askOwnership && errdefs.IsMembershipError(a.err) {
		a = ask(2 * g.FenceWait)
	}
	if a.verdict == askOwnership {
		return a.verdict, a.err
	}
	return unlanded, g.Broker.CheckOwned()
}

// renew replaces the producer.
func (g *GroupCommit) renew(ctx context.Context) error {
	// Opened again only for an ownership that is still one: a stale owner
	// that takes the epoch would fence the valid owner's producer.
	if err := g.Broker.CheckOwned(); err != nil {
		return err
	}
	g.doubt()
	if err := g.Broker.ReplaceProducer(ctx, g.needsRenew); err != nil {
		return fmt.Errorf("replacing the producer: %w", err)
	}
	g.needsRenew, g.seen = nil, wire.Member{}
	g.Broker.HasUnansweredRequest() // what is still under way has an old epoch now
	return nil
}

// outgoing are what a batch puts into the logs, in the order of its writes.
type outgoing struct {
	g           *GroupCommit
	batch       []*Write
	snapshots   int // in it
	committable []offsets.Position
	last        *kgo.Record // snapshot that was made, or output if there is none
}

// blockRecords are made at a time: most transactions need no more, and of a large one
// the first are on their way while the last are made.
const blockRecords = 1024

// make numbers the records in their Offset, which only one that is written loses: see blame.
func (rs *outgoing) make(yield func(*kgo.Record) bool) {
	left, snapshots := countRecords(rs.batch), rs.snapshots
	made := int64(0)
	var block []kgo.Record
	var headers *format.Headers
	next := func() *kgo.Record {
		if len(block) == 0 {
			n := min(left, blockRecords)
			block, headers = make([]kgo.Record, n), format.NewHeaders(n)
			left -= n
		}
		r := &block[0]
		block = block[1:]
		return r
	}
	for _, w := range rs.batch {
		for i := range w.Snapshots.Len() {
			s, r := w.Snapshots.At(i), next()
			r.Topic, r.Partition, r.Key, r.Value, r.Headers = rs.g.SnapshotTopic, rs.g.Partition, s.Key, s.Value, headers.Of(s.Headers, s.SourceOffset)
			if s.Partial {
				r.Headers = format.AppendPartialRebuild(r.Headers)
			} else if s.Rebuild {
				r.Headers = format.AppendRebuild(r.Headers)
			}
			if snapshots--; snapshots == 0 {
				r.Headers = rs.g.appendProgress(r.Headers, rs.committable)
			}
			r.Offset = made
			made++
			rs.last = r
			if !yield(r) {
				return
			}
		}
		for _, o := range w.Outputs {
			// A copy: hooks change what is sent, and a batch may be sent
			// again.
			r := next()
			*r = *o
			r.Offset = made
			made++
			if rs.last == nil || rs.last.Topic != rs.g.SnapshotTopic {
				rs.last = r
			}
			if !yield(r) {
				return
			}
		}
	}
}
