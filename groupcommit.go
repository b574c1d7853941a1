package persistence

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wire"
)

// Snapshot is one key's state.
type Snapshot struct {
	Key   []byte // required
	Value []byte // nil deletes the key
	// SourceOffset is the offset of the last input event folded into Value,
	// written into a header. Negative: not known, and no header is written. See NewSnapshot.
	// With several inputs it is that of the last event of Partition.Topic; what the state has seen of the
	// others is for Value or Headers to say, as flow does.
	SourceOffset int64
	// Headers are the user's own. Names that begin with "persistence." are
	// taken.
	Headers []kgo.RecordHeader

	// LogOffset and Timestamp are where and when the snapshot was written.
	// Recover fills them in; a write ignores them.
	LogOffset int64
	Timestamp time.Time

	rebuild bool   // a tombstone of a rebuild
	partial bool   // the rebuild needs more transactions after this one
	of      string // the topic of SourceOffset; empty: not known
}

// NewSnapshot is a key's state after an input event, which may be nil if there was none. A nil
// value deletes the key. Unlike a literal, it cannot leave the event out by accident: a
// SourceOffset of 0 means that event 0 is in the state.
func NewSnapshot(event *kgo.Record, key, value []byte) Snapshot {
	s := Snapshot{Key: key, Value: value, SourceOffset: offsets.NoPosition}
	if event != nil {
		s.SourceOffset, s.of = event.Offset, event.Topic
	}
	return s
}

// Batch is what one transaction makes visible together, or not at all.
type Batch struct {
	Snapshots []Snapshot
	// Outputs are records for any topics, partitioned as the user's kgo
	// options say. They are copied before they are sent. A topic that the brokers
	// do not know, or do not let this client write to, is waited for as kgo does,
	// 20 s by default, and then the batch fails.
	Outputs []*kgo.Record
	// Through is the input record up to which this batch completes the
	// input, as by Advance, but only if the batch commits. May be nil.
	Through *kgo.Record
	// FurtherThrough are such records of further inputs. May be nil.
	FurtherThrough []*kgo.Record
	// Events are the contexts of input events that the batch is about, for who follows transactions
	// (see TransactionInfo.Contexts). Those of Outputs and Through are told of without it. May be nil.
	Events []context.Context
}

// PlaceBy has an output go to the partition where one with another key would, by the user's partitioner. So
// outputs that belong together stay in order, whatever their keys are. It sets the output's Context, whose
// values stay. An output whose Context is made of that one goes there, too.
func PlaceBy(output *kgo.Record, key []byte) { producer.PlaceBy(output, key) }

// ownHeaders bounds what the library's own headers add to a snapshot.
const ownHeaders = 200

const (
	maxTopicName = 249
	topicNames   = `Kafka allows at most %d ASCII letters, digits, '.', '_' and '-', but not "." and ".."`
)

// newWrite checks a batch. Many goroutines live for one write, which takes less time
// if it does with the stack that they are born with. So what makes errors, and needs
// much of it, is in functions that have returned before the write is made.
func (p *Partition) newWrite(b Batch) (*commit.Write, error) {
	bytes, limit := 0, 0
	if len(b.Snapshots) > 0 {
		if p.m.cfg.stateless {
			return nil, ErrStateless
		}
		limit = p.m.topics.Limits.Record(p.m.cfg.snapshotTopic)
	}
	for i := range b.Snapshots {
		n, err := p.checkSnapshot(&b.Snapshots[i], limit)
		if err != nil {
			return nil, p.refusals(b, limit)
		}
		bytes += n
	}
	for _, r := range b.Outputs {
		n, err := p.checkOutput(r)
		if err != nil {
			return nil, p.refusals(b, limit)
		}
		bytes += n
	}
	through, err := p.through(b)
	if err != nil {
		return nil, err
	}
	both := &struct { // one allocation
		commit.Write
		list snapshotList
	}{list: b.Snapshots}
	w := &both.Write
	*w = commit.Write{Snapshots: &both.list, Outputs: b.Outputs, Events: b.Events, Through: through, Bytes: bytes}
	if b.Through != nil && b.Through.Context != nil {
		w.Events = append(slices.Clip(b.Events), b.Through.Context)
	}
	return w, nil
}

// through is where a batch completes the inputs, of each; nil: nowhere.
func (p *Partition) through(b Batch) ([]offsets.Position, error) {
	if b.Through == nil && len(b.FurtherThrough) == 0 {
		return nil, nil
	}
	all := make([]offsets.Position, len(p.inputs.All))
	for i := range all {
		all[i].Offset = offsets.NoPosition
	}
	for _, r := range append(slices.Clip(b.FurtherThrough), b.Through) {
		if r == nil {
			continue
		}
		in, err := p.inputs.InputOf(r)
		if err != nil {
			return nil, fmt.Errorf("invalid Batch.Through: %w", err)
		}
		of := slices.Index(p.inputs.All, in)
		if at := offsets.After(r); at.Offset > all[of].Offset {
			all[of] = at
		}
	}
	return all, nil
}

// checkSnapshot returns about the bytes that a snapshot takes. Without the library's own
// headers they are limit at most.
func (p *Partition) checkSnapshot(s *Snapshot, limit int) (int, error) {
	if len(s.Key) == 0 {
		return 0, errNoKey
	}
	if s.of != "" && s.of != p.Topic() {
		return 0, fmt.Errorf("snapshot was created from a record of topic %s, but SourceOffset must refer to the primary input %s; pass NewSnapshot a record of that topic, or nil", s.of, p.Topic())
	}
	for _, h := range s.Headers {
		if format.Reserved(h.Key) {
			return 0, fmt.Errorf("header %q is reserved for the library; use another name", h.Key)
		}
	}
	n := len(s.Key) + len(s.Value) + wire.HeaderSize(s.Headers)
	if n > limit {
		return 0, p.m.topics.Limits.TooLarge(p.m.cfg.snapshotTopic, n, limit)
	}
	return n + ownHeaders, nil
}

// checkOutput returns the bytes that an output takes. One without a topic gets
// kgo.DefaultProduceTopic.
func (p *Partition) checkOutput(r *kgo.Record) (int, error) {
	if r != nil && r.Topic == "" {
		r.Topic = p.m.cfg.user.DefaultTopic
	}
	switch {
	case r == nil:
		return 0, errNilOutput
	case r.Topic == "":
		return 0, errNoTopic
	case !isTopicName(r.Topic):
		return 0, fmt.Errorf("invalid topic name %.64q (%d bytes): "+topicNames, r.Topic, len(r.Topic), maxTopicName)
	case r.Topic == p.m.cfg.snapshotTopic:
		return 0, fmt.Errorf("outputs cannot be written to the snapshot topic %s; use Snapshots", r.Topic)
	}
	n := len(r.Key) + len(r.Value) + wire.HeaderSize(r.Headers)
	return n, p.m.topics.Limits.Check(r.Topic, n)
}

// isTopicName reports whether Kafka takes a name for a topic.
func isTopicName(name string) bool {
	for i := range len(name) {
		switch c := name[i]; {
		case c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '.' || c == '_' || c == '-':
		default:
			return false
		}
	}
	return len(name) <= maxTopicName && name != "." && name != ".."
}

// refusals lists what newWrite refuses of a batch. limit is a snapshot's.
func (p *Partition) refusals(b Batch, limit int) error {
	e := new(RefusedError)
	note := func(r RefusedRecord) {
		if large, ok := errors.AsType[*topics.SizeError](r.Err); ok {
			r.Size, r.Limit = large.Size, large.Limit
		}
		e.Records = append(e.Records, r)
	}
	for i := range b.Snapshots {
		if _, err := p.checkSnapshot(&b.Snapshots[i], limit); err != nil {
			note(RefusedRecord{Snapshot: i, Output: -1, Topic: p.m.cfg.snapshotTopic, Key: b.Snapshots[i].Key, Err: err})
		}
	}
	for i, r := range b.Outputs {
		if _, err := p.checkOutput(r); err != nil {
			refused := RefusedRecord{Snapshot: -1, Output: i, Err: err}
			if r != nil {
				refused.Topic, refused.Key = r.Topic, r.Key
			}
			note(refused)
		}
	}
	return e
}

var (
	errNoKey     = errors.New("no key; a compacted topic requires one")
	errNilOutput = errors.New("nil record")
	errNoTopic   = errors.New("no topic; set Record.Topic or kgo.DefaultProduceTopic")
)

// snapshotList adapts a Batch's snapshots to commit.SnapshotList.
type snapshotList []Snapshot

func (l *snapshotList) Len() int { return len(*l) }

func (l *snapshotList) At(i int) commit.Snapshot {
	s := &(*l)[i]
	return commit.Snapshot{Key: s.Key, Value: s.Value, SourceOffset: s.SourceOffset, Headers: s.Headers, Rebuild: s.rebuild, Partial: s.partial}
}

// commitHooks converts the events and errors of package commit to their public types.
func (p *Partition) commitHooks() commit.Hooks {
	trace := &p.m.cfg.trace
	return commit.Hooks{
		Transaction: func(i commit.TransactionInfo) {
			trace.Transaction(TransactionInfo{i.Topic, i.Partition, i.Generation, i.Writes, i.Records, i.Offset, i.Attempts, i.Took, i.Err, i.Batch})
		},
		OffsetsCommitted: func(i commit.OffsetsInfo) { trace.OffsetsCommitted(OffsetsInfo(i)) },
		FenceSurvived:    func(i commit.FenceInfo) { trace.FenceSurvived(FenceInfo(i)) },
		Fenced:           func(i commit.FenceInfo) { trace.Fenced(FenceInfo(i)) },
		WriteError: func(generation int32, err error) error {
			return &WriteError{Topic: p.Topic(), Partition: p.id, Generation: generation, Err: err}
		},
		RefusedError: newRefusedError,
		ErrTruncated: SnapshotsTruncated,
	}
}

func newRefusedError(records []commit.RefusedRecord) error {
	e := new(RefusedError)
	for _, r := range records {
		e.Records = append(e.Records, RefusedRecord(r))
	}
	return e
}

// Write commits snapshots, all in one transaction together with the current
// offset advance. It blocks until the transaction has committed, and then
// returns nil; a *WriteError says why it has not. Writes that wait at the same
// time share a transaction. The order of one caller's writes is kept.
//
// The bytes are the library's until Write returns; when it returns with
// ErrUnknownOutcome because ctx ended, they must not be changed later either.
//
// ctx bounds only the caller's wait: a write whose caller has gone may still
// commit, and then the error is ErrUnknownOutcome.
//
// Errors, besides ctx's: a *RefusedError that lists records which can never be
// written, with ErrRecordTooLarge or another reason; ErrRevoked, ErrLost,
// ErrFenced and ErrClosed when the ownership is over; ErrNotJoined;
// ErrProducerConflict; ErrStateless; ErrUnknownOutcome; and the brokers' own: at once where
// only an operator can help, as with a missing right; after some 20 s for an output topic that is
// unknown or may not be written to; else once TransactionTimeout has passed, or about twice that where it
// waited for others that failed. The partition is still owned after them: write again, or return the error, which ends Run. Without
// ErrUnknownOutcome, nothing was written.
func (p *Partition) Write(ctx context.Context, snapshots ...Snapshot) error {
	return p.Apply(ctx, Batch{Snapshots: snapshots})
}

// Delete removes a key by writing a tombstone, as Write does. source is the
// offset of the last event folded in.
func (p *Partition) Delete(ctx context.Context, key []byte, source int64) error {
	return p.Apply(ctx, Batch{Snapshots: []Snapshot{{Key: key, SourceOffset: source}}})
}

// Apply commits a batch in one transaction: snapshots, outputs and input offset
// become visible to read_committed readers together or not at all. Otherwise it
// is like Write. A batch is never split over transactions, whatever its size;
// one with nothing but Through commits that offset,
// and an empty one does nothing.
func (p *Partition) Apply(ctx context.Context, b Batch) error {
	p.writes.Add(1)
	defer func() {
		p.moves()
		p.writes.Add(-1)
	}()
	w, err := p.newWrite(b)
	if err == nil {
		err = ctx.Err()
	}
	if err == nil && w.Records() == 0 && w.Through == nil {
		return p.writeError(p.open())
	}
	if err != nil {
		return p.writeError(err)
	}
	return p.queue.Submit(ctx, p.handlerCtx, w, p.writeError)
}

func (p *Partition) writeError(err error) error {
	if err == nil {
		return nil
	}
	return &WriteError{Topic: p.Topic(), Partition: p.id, Generation: max(p.m.group.Current().Generation, 0), Err: err}
}

func (m *Module) snapshotPartitions(owned []*Partition) (all []hanging.Partition) {
	if m.cfg.stateless {
		return nil
	}
	for _, o := range owned {
		all = append(all, hanging.Partition{Topic: m.cfg.snapshotTopic, ID: o.id})
	}
	return all
}

// newShared makes the member's shared transactions. The name is new each time, so that no process
// ends those of another that is still there.
func (m *Module) newShared() *commit.SharedCommitter {
	s := commit.NewSharedCommitter(commit.Sharing(m.cfg.sharing), m.cfg.logger)
	s.Name, s.Linger, s.Member, s.KnowsAssignment, s.Inputs = newOwner(), m.cfg.linger, m.group.Current, m.group.KnowsAssignment, m.topics.All
	s.Init = func(ctx context.Context) (commit.SharedProducer, error) {
		return m.producers.Reopen(ctx, format.SharedTransactionalID(m.cfg.prefix, s.Name), producer.NoPartition, m.snapshotPartitions(m.assigned.Handles()))
	}
	return s
}

// broker connects the partition's group commit to Kafka.
func (p *Partition) broker() commit.Broker {
	m := p.m
	return commit.Broker{
		Member:     m.group.Current,
		CheckOwned: p.open,
		Txn: commit.Txn{
			CommitOffsets: func(ctx context.Context, member wire.Member, of []wire.Commit) error {
				all := make([]wire.Offsets, len(of))
				for i, at := range of {
					all[i] = wire.Offsets{Topic: p.inputs.All[i].Topic.Topic, Partitions: map[int32]wire.Commit{p.id: at}}
				}
				return p.producer().CommitOffsets(ctx, member, all)
			},
			Produce: func(ctx context.Context, records iter.Seq[*kgo.Record], singly bool) []error {
				return p.producer().Produce(ctx, records, singly)
			},
			End:   func(ctx context.Context) error { return p.producer().End(ctx) },
			Leave: func() {}, // its successor does
		},
		ReplaceProducer: func(ctx context.Context, why error) error {
			began := time.Now()
			old := p.producer()
			next, err := m.producers.Reopen(ctx, old.ID().TransactionalID, p.id, m.snapshotPartitions([]*Partition{p}))
			if err != nil {
				return err
			}
			if !p.setProducer(next) {
				return p.open()
			}
			old.Close()
			id := next.ID()
			m.cfg.trace.ProducerRenewed(RenewInfo{Topic: p.Topic(), Partition: p.id, ProducerID: id.ID, ProducerEpoch: id.Epoch, Reason: why, Took: time.Since(began)})
			p.log.Info("producer replaced", "reason", why, "took", time.Since(began))
			return nil
		},
		StableCommit: func(ctx context.Context) (wire.Commit, error) { return p.inputs.Primary.Topic.Committed.Get(ctx, p.id) },
		LatestCommit: func(ctx context.Context) (wire.Commit, error) {
			return p.inputs.Primary.Topic.Committed.Latest(ctx, p.id)
		},
		TxnStatus:            m.recordStatus,
		LoseIfOutage:         p.loseIfOutage,
		RefreshAtEnd:         func() bool { return m.group.ServerSide() && m.assigned.HasEnded() },
		KnowsAssignment:      func() bool { return m.group.KnowsAssignment(m.group.Current()) },
		HasUnansweredRequest: func() bool { return p.producer().HasUnansweredRequest() },
	}
}

// recordStatus looks up whether a produced record was committed.
func (m *Module) recordStatus(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error) {
	status, err := cursor.New(m.reader, wire.Topic{Name: r.Topic}, r.Partition, 1<<20).TxnStatus(ctx, r.Offset)
	if err != nil || status != cursor.Open {
		return status, err
	}
	// Another producer's transaction may be holding the last stable offset.
	switch found, committed, err := wire.FindMarker(ctx, m.reader, r); {
	case !found:
		return cursor.Open, err
	case committed:
		return cursor.Committed, nil
	}
	return cursor.Aborted, nil
}
