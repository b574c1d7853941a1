package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

var snapshotsPerTransaction = 1000

// bytesPerTransaction limits the snapshots that are buffered for one transaction.
const stateBytes = 4 << 20

// maxAttempts is the number of times that a transaction is tried before the move fails.
const maxAttempts = 10

// Mover executes the move for one expansion. Call Plan first and then, depending on the result, Move
// or PrepareDrain. A Mover is not safe for concurrent use.
type Mover struct {
	*session
	movePlan   *Plan
	clients    *producer.Clients
	txnVersion int16  // the cluster's transaction.version
	owner      string // random ID that identifies this run in commit metadata
	claims     []*claim
}

// claim is the Mover's ownership of one partition.
type claim struct {
	partition int32
	producer  *producer.Producer // nil after a failure, until the next attempt
	resume    wire.Commit
	held      bool

	streamTime int64 // stream time to commit, in milliseconds; 0 if there is none
}

var errTakenOver = errors.New("another process took over the partition; stop all instances of the service")

// Move executes the plan, which must have no Problems. It then releases the partitions, unless
// another expansion is pending. After an error, partitions may stay held until a later run completes
// the move.
func (m *Mover) Move(ctx context.Context) error {
	if err := m.holdAll(ctx); err != nil {
		return err
	}
	if err := m.expandSnapshotTopic(ctx); err != nil {
		return err
	}
	for _, t := range m.claims[:m.movePlan.To] {
		t.streamTime = m.movePlan.streamTimeAfterMove(int(t.partition))
	}
	if err := m.moveAll(ctx); err != nil {
		return err
	}
	if m.movePlan.To < len(m.movePlan.partitions) {
		return m.holdForNextExpansion(ctx)
	}
	return m.release(ctx, m.movePlan.To)
}

func (m *Mover) moveAll(ctx context.Context) error {
	for id := range m.movePlan.From {
		if err := m.moveFrom(ctx, int32(id)); err != nil {
			return fmt.Errorf("moving state out of partition %d of %s: %w", id, m.snapshots, err)
		}
	}
	return m.verifyMove(ctx)
}

// PrepareDrain lets the service process the backlog of the old partitions. It returns all state to
// them and releases them, and leaves the new partitions held.
func (m *Mover) PrepareDrain(ctx context.Context) error {
	if err := m.holdAll(ctx); err != nil {
		return err
	}
	if err := m.expandSnapshotTopic(ctx); err != nil {
		return err
	}
	if err := m.moveBack(ctx); err != nil {
		return err
	}
	return m.release(ctx, m.movePlan.From)
}

// moveBack undoes an interrupted move by running it in reverse. Otherwise the draining service would
// process the keys already moved with empty state.
func (m *Mover) moveBack(ctx context.Context) error {
	forward, reverse := m.movePlan, *m.movePlan
	reverse.From, reverse.To, reverse.moves, reverse.Problems = forward.To, forward.From, make(map[string]snapshotRef), nil
	m.movePlan = &reverse
	defer func() { m.movePlan = forward }()
	for id := range reverse.snapshots.Partitions {
		if err := m.scanSnapshots(ctx, m.movePlan, id); err != nil {
			return err
		}
	}
	if len(reverse.Problems) > 0 {
		return errors.New(strings.Join(reverse.Problems, "; "))
	}
	return m.moveAll(ctx)
}

// NewMover fences the service's producers by initializing the transactional ID of every input
// partition. The group must have no members. The caller must call Close.
func (s *session) newMoving(ctx context.Context) (*Mover, error) {
	input, err := s.Topic(ctx, s.input)
	if err != nil {
		return nil, err
	}
	opts, err := s.ClientOptions()
	if err != nil {
		return nil, err
	}
	m := &Mover{session: s, movePlan: &Plan{input: input}, owner: strconv.FormatUint(rand.Uint64(), 36)}
	if m.txnVersion, err = wire.TransactionVersion(ctx, s.cl); err != nil {
		return nil, fmt.Errorf("reading transaction.version: %w", err)
	}
	snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression())
	if err != nil {
		return nil, err
	}
	m.clients = &producer.Clients{Config: producer.Config{
		Options: func(version int16) []kgo.Opt {
			return append(slices.Clone(opts), kgo.MaxVersions(wire.PinVersions(nil, version)))
		},
		Topics:                wire.NewTopics(s.cl, time.Second, ""),
		Snapshots:             func() wire.Topic { return wire.Topic{Name: s.snapshots, ID: m.movePlan.snapshots.ID} },
		TransactionTimeout:    s.transactionTimeout,
		RecordPartitioner:     kgo.ManualPartitioner(),
		Compressor:            snappy,
		ProducerBatchMaxBytes: func(string) int32 { return 1000012 },
		ProduceRequestTimeout: 10 * time.Second,
		UnknownTopicRetries:   4,
	}}
	for id := range input.Partitions {
		m.claims = append(m.claims, &claim{partition: id})
	}
	slices.SortFunc(m.claims, func(a, b *claim) int { return cmp.Compare(a.partition, b.partition) })
	for _, t := range m.claims {
		if err := m.retry(ctx, t, func() error { return m.initProducer(ctx, t) }); err != nil {
			m.Close()
			return nil, err
		}
	}
	return m, nil
}

// Close closes the producers without releasing held partitions. It may be called more than once.
func (m *Mover) Close() {
	for _, t := range m.claims {
		t.closeProducer()
	}
}

// transact calls write in a transaction and commits it, with retries. write must be idempotent,
// because an attempt that returned an error may have committed.
func (m *Mover) transact(ctx context.Context, t *claim, write func() error) error {
	return m.retry(ctx, t, func() error {
		// Below transaction.version 2 a late request could end the next transaction.
		if t.producer != nil && t.producer.HasUnansweredRequest() {
			t.closeProducer()
		}
		if t.producer == nil {
			if err := m.initProducer(ctx, t); err != nil {
				return err
			}
		}
		if err := write(); err != nil {
			return err
		}
		return t.producer.End(ctx)
	})
}

// retry calls attempt up to maxAttempts times, and closes the claim's producer after each failure.
// It stops at a permanent error, or when the producer is fenced, since another process then owns the
// partition.
func (m *Mover) retry(ctx context.Context, t *claim, attempt func() error) error {
	backoff := 10 * time.Millisecond
	for n := 1; ; n++ {
		err := attempt()
		if err == nil {
			return nil
		}
		t.closeProducer()
		if errors.Is(err, kerr.ProducerFenced) || errors.Is(err, kerr.InvalidProducerEpoch) {
			err = fmt.Errorf("%w (%w)", errTakenOver, err)
		}
		if n == maxAttempts || errors.Is(err, errTakenOver) || !IsTransient(err) {
			return fmt.Errorf("partition %d of %s: %w", t.partition, m.input, err)
		}
		select {
		case <-time.After(backoff):
			backoff = wait.Backoff(backoff, time.Second)
		case <-ctx.Done():
			return fmt.Errorf("partition %d of %s: %w", t.partition, m.input, errors.Join(context.Cause(ctx), err))
		}
	}
}

// initProducer creates the partition's producer, which fences the previous owner and ends its open
// transaction. It also fences the shared transactional ID named in the last commit.
//
// If this run already holds the partition, initProducer first checks that no other process has
// committed, so that a retry does not fence a newer owner.
func (m *Mover) initProducer(ctx context.Context, t *claim) (err error) {
	if t.held {
		if err := m.verifyHold(ctx, t); err != nil {
			return err
		}
	}
	t.producer, err = m.clients.New(ctx, format.TransactionalID(m.prefix, t.partition), t.partition, m.txnVersion)
	if err != nil || t.held {
		return err
	}
	last, err := wire.NewCommittedOffsets(m.cl, m.group, m.inputTopic()).Latest(ctx, t.partition)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return nil // the plan reports the missing group
	}
	if meta, _ := format.ParseMetadata(last.Metadata); err == nil && meta.Shared != "" {
		err = wire.NewFencer(m.cl).Fence(ctx, format.SharedTransactionalID(m.prefix, meta.Shared))
	}
	return err
}

func (t *claim) closeProducer() {
	if t.producer != nil {
		t.producer.Close()
		t.producer = nil
	}
}

func (m *Mover) inputTopic() wire.Topic { return wire.Topic{Name: m.input, ID: m.movePlan.input.ID} }

// verifyHold returns errTakenOver unless this run made the partition's last commit.
func (m *Mover) verifyHold(ctx context.Context, t *claim) error {
	last, err := wire.NewCommittedOffsets(m.cl, m.group, m.inputTopic()).Latest(ctx, t.partition)
	if err == nil && !m.isOwnCommit(last) {
		err = errTakenOver
	}
	return err
}

func (m *Mover) isOwnCommit(c wire.Commit) bool {
	meta, _ := format.ParseMetadata(c.Metadata)
	return meta.Owner == m.owner
}

// commitOffset adds the partition's offset to the transaction. It uses generation -1, because the
// Mover is not a member of the group.
func (m *Mover) commitOffset(ctx context.Context, t *claim, metadata string) error {
	return t.producer.CommitOffsets(ctx, wire.Member{Group: m.group, Generation: -1},
		[]wire.Offsets{{Topic: m.inputTopic(), Partitions: map[int32]wire.Commit{t.partition: {Offset: t.resume.Offset, Epoch: t.resume.Epoch, Metadata: metadata}}}})
}

func (m *Mover) metadata(t *claim, transaction string) format.Metadata {
	return format.Metadata{Owner: m.owner, Transaction: transaction, Input: format.TopicID(m.movePlan.input.ID), Snapshots: format.TopicID(m.movePlan.snapshots.ID), StreamTime: t.streamTime}
}

// holdAll commits a hold on every partition, which makes takeovers fail. It returns errTakenOver if
// another process has committed since the plan was made.
func (m *Mover) holdAll(ctx context.Context) error {
	for _, t := range m.claims {
		input := &m.movePlan.partitions[t.partition]
		t.resume = wire.Commit{Offset: input.resumeOffset(), Epoch: input.committed.Epoch}
		t.streamTime = input.streamTime()
		err := m.transact(ctx, t, func() error {
			last, err := wire.StableOffset(ctx, m.cl, m.group, m.inputTopic(), t.partition)
			if err != nil {
				return err
			}
			if last != input.committed && !m.isOwnCommit(last) {
				return errTakenOver
			}
			return m.commitOffset(ctx, t, m.metadata(t, "1").Hold(m.movePlan.countBefore(t.partition)))
		})
		if err != nil {
			return err
		}
		t.held = true
	}
	return nil
}

// expandSnapshotTopic raises the snapshot topic's partition count to the input's, and waits until
// all partitions have leaders.
func (m *Mover) expandSnapshotTopic(ctx context.Context) error {
	if len(m.movePlan.snapshots.Partitions) < len(m.claims) {
		r, err := m.adm.UpdatePartitions(ctx, len(m.claims), m.snapshots)
		if err == nil {
			err = r.Error()
		}
		if err != nil && !errors.Is(err, kerr.InvalidPartitions) { // InvalidPartitions: the topic already has them
			return fmt.Errorf("adding partitions to %s: %w", m.snapshots, err)
		}
	}
	for {
		topic, err := m.Topic(ctx, m.snapshots)
		withLeader := 0
		for _, p := range topic.Partitions {
			if p.Leader >= 0 && p.Err == nil {
				withLeader++
			}
		}
		if err == nil && withLeader == len(m.claims) {
			m.movePlan.snapshots = topic
			_, _, err = wire.Describe(ctx, m.cl, m.snapshots, 1) // refresh the client's metadata
			return err
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("waiting for the new partitions of %s: %w", m.snapshots, errors.Join(context.Cause(ctx), err))
		}
	}
}

// moveFrom moves the planned snapshots out of a partition, one batch per transaction.
func (m *Mover) moveFrom(ctx context.Context, partition int32) error {
	var batch []*kgo.Record
	var moveErr error
	size := 0
	flush := func() bool {
		if len(batch) > 0 {
			moveErr = m.moveBatch(ctx, m.claims[partition], batch)
		}
		batch, size = nil, 0
		return moveErr == nil
	}
	err := m.ReadStable(ctx, m.movePlan.snapshots, partition, 0, func(r *kgo.Record) bool {
		if snapshot, moves := m.movePlan.moves[string(r.Key)]; !moves || snapshot.partition != partition || snapshot.offset != r.Offset {
			return true
		}
		batch = append(batch, cloneSnapshot(r))
		size += recordSize(r)
		return len(batch) < snapshotsPerTransaction && size < stateBytes || flush()
	})
	if err == nil && moveErr == nil {
		flush()
	}
	return errors.Join(err, moveErr)
}

// cloneSnapshot deep-copies the fields that are moved. Retaining r itself would keep its whole fetch
// response in memory.
func cloneSnapshot(r *kgo.Record) *kgo.Record {
	headers := slices.Clone(r.Headers)
	for i := range headers {
		headers[i].Value = bytes.Clone(headers[i].Value)
	}
	return &kgo.Record{Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value), Headers: headers, Timestamp: r.Timestamp}
}

// moveBatch moves snapshots in one transaction. The copies are acknowledged before the tombstones
// are sent, so no state is lost even if the transaction is ended prematurely.
func (m *Mover) moveBatch(ctx context.Context, from *claim, snapshots []*kgo.Record) error {
	return m.transact(ctx, from, func() error {
		copies, tombstones := m.buildRecords(from.partition, snapshots)
		for _, records := range [][]*kgo.Record{copies, tombstones} {
			if failed := from.producer.Produce(ctx, slices.Values(records), false); len(failed) > 0 {
				return failed[0]
			}
		}
		return nil
	})
}

// buildRecords returns the copies for the new partitions and the tombstones for the old one. As in
// the service's transactions, the last record per partition carries the resume offset, in case the
// group's offsets are lost. Each copy has a later timestamp than its tombstone, so that readers of
// all partitions, such as flow.View, prefer the copy.
func (m *Mover) buildRecords(from int32, snapshots []*kgo.Record) (copies, tombstones []*kgo.Record) {
	now := time.Now().UnixMilli()
	for _, r := range snapshots {
		user, source, _ := format.SplitHeaders(r.Headers)
		user = slices.DeleteFunc(user, func(h kgo.RecordHeader) bool { return h.Key == "flow.sources" }) // offsets of former secondary inputs, valid only in the old partition
		target := m.movePlan.newPartition(string(r.Key))
		if sourceOffset, ok := m.movePlan.partitions[target].tombstones[string(r.Key)]; ok { // a returning key gets its source offset back, as its records may be redelivered
			user = format.NewHeaders(1).Of(user, sourceOffset)
		}
		timestamp := time.UnixMilli(max(now, r.Timestamp.UnixMilli()+1)) // the service's clock may be ahead of this one
		copies = append(copies, &kgo.Record{Topic: m.snapshots, Partition: target, Key: r.Key, Value: r.Value, Headers: user, Timestamp: timestamp})
		tombstones = append(tombstones, &kgo.Record{Topic: m.snapshots, Partition: from, Key: r.Key, Headers: format.NewHeaders(1).Of(nil, source), Timestamp: timestamp.Add(-time.Millisecond)})
	}
	for r := range lastPerPartition(copies) {
		r.Headers = m.withResumeHeaders(r)
	}
	for r := range lastPerPartition(tombstones) {
		r.Headers = m.withResumeHeaders(r)
	}
	return copies, tombstones
}

// withResumeHeaders returns r's headers plus the committable offset and stream time of its
// partition.
func (m *Mover) withResumeHeaders(r *kgo.Record) []kgo.RecordHeader {
	t := m.claims[r.Partition]
	return format.AppendStreamTime(format.AppendCommittable(slices.Clip(r.Headers), t.resume.Offset, format.TopicID(m.movePlan.input.ID)), format.Primary, t.streamTime)
}

// lastPerPartition yields the last record for each partition.
func lastPerPartition(records []*kgo.Record) iter.Seq[*kgo.Record] {
	return func(yield func(*kgo.Record) bool) {
		seen := make(map[int32]bool)
		for _, r := range slices.Backward(records) {
			if !seen[r.Partition] && !yield(r) {
				return
			}
			seen[r.Partition] = true
		}
	}
}

// verifyMove rereads the snapshot topic and checks that every moved key exists and that no key is in
// a wrong partition.
func (m *Mover) verifyMove(ctx context.Context) error {
	found := 0
	for id := range m.movePlan.snapshots.Partitions {
		live := make(map[string]bool)
		err := m.ReadStable(ctx, m.movePlan.snapshots, id, 0, func(r *kgo.Record) bool {
			switch _, moved := m.movePlan.moves[string(r.Key)]; {
			case r.Value == nil:
				delete(live, string(r.Key))
			case moved || m.movePlan.newPartition(string(r.Key)) != id:
				live[string(r.Key)] = true
			}
			return true
		})
		if err != nil {
			return err
		}
		for key := range live {
			if m.movePlan.newPartition(key) != id {
				return fmt.Errorf("verifying the move: key %s is still in partition %d of %s, but belongs in %d", m.keyFormat.format([]byte(key)), id, m.snapshots, m.movePlan.newPartition(key))
			}
		}
		found += len(live)
	}
	if found != len(m.movePlan.moves) {
		return fmt.Errorf("verifying the move: moved %d keys, but found %d", len(m.movePlan.moves), found)
	}
	return nil
}

// holdForNextExpansion renews the holds with the partition count just reached. The partitions cannot
// be released yet, because they may have records of keys whose state arrives with the next move.
func (m *Mover) holdForNextExpansion(ctx context.Context) error {
	for _, t := range m.claims[:m.movePlan.To] {
		if err := m.transact(ctx, t, func() error { return m.commitOffset(ctx, t, m.metadata(t, "2").Hold(m.movePlan.To)) }); err != nil {
			return err
		}
	}
	return nil
}

// release replaces the holds on the first count partitions with ordinary commits, so that the
// service can take them over.
func (m *Mover) release(ctx context.Context, count int) error {
	for _, t := range m.claims[:count] {
		start, end, err := m.OffsetRange(ctx, m.snapshots, t.partition)
		if err != nil {
			return err
		}
		meta := m.metadata(t, "2")
		if start < end || m.movePlan.partitions[t.partition].held { // recording the end of a log that was already empty would make a takeover report lost snapshots
			meta.End = end
		}
		if err := m.transact(ctx, t, func() error { return m.commitOffset(ctx, t, meta.String()) }); err != nil {
			return err
		}
	}
	return nil
}
