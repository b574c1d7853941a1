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

var statesPerTransaction = 1000

// bytesPerTransaction limits the snapshots that are buffered for one transaction.
const stateBytes = 4 << 20

// maxAttempts is the number of times that a transaction is tried before the move fails.
const tries = 10

// Mover executes the move for one expansion. Call Plan first and then, depending on the result, Move
// or PrepareDrain. A Mover is not safe for concurrent use.
type moving struct {
	*session
	v       *survey
	clients *producer.Clients
	version int16  // the cluster's transaction.version
	owner   string // random ID that identifies this run in commit metadata
	own     []*tenure
}

// claim is the Mover's ownership of one partition.
type tenure struct {
	partition int32
	producer  *producer.Producer // nil after a failure, until the next attempt
	at        wire.Commit
	held      bool

	streamTime int64 // stream time to commit, in milliseconds; 0 if there is none
}

var errTakenOver = errors.New("another process took over the partition; stop all instances of the service")

// Move executes the plan, which must have no Problems. It then releases the partitions, unless
// another expansion is pending. After an error, partitions may stay held until a later run completes
// the move.
func (m *moving) move(ctx context.Context) error {
	if err := m.holdAll(ctx); err != nil {
		return err
	}
	if err := m.grow(ctx); err != nil {
		return err
	}
	for _, t := range m.own[:m.v.to] {
		t.streamTime = m.v.streamTimeAfterMove(int(t.partition))
	}
	if err := m.moveAll(ctx); err != nil {
		return err
	}
	if m.v.to < len(m.v.logs) {
		return m.holdOn(ctx)
	}
	return m.release(ctx, m.v.to)
}

func (m *moving) moveAll(ctx context.Context) error {
	for id := range m.v.from {
		if err := m.moveFrom(ctx, int32(id)); err != nil {
			return fmt.Errorf("moving state out of partition %d of %s: %w", id, m.snapshots, err)
		}
	}
	return m.check(ctx)
}

// PrepareDrain lets the service process the backlog of the old partitions. It returns all state to
// them and releases them, and leaves the new partitions held.
func (m *moving) openOld(ctx context.Context) error {
	if err := m.holdAll(ctx); err != nil {
		return err
	}
	if err := m.grow(ctx); err != nil {
		return err
	}
	if err := m.moveBack(ctx); err != nil {
		return err
	}
	return m.release(ctx, m.v.from)
}

// moveBack undoes an interrupted move by running it in reverse. Otherwise the draining service would
// process the keys already moved with empty state.
func (m *moving) moveBack(ctx context.Context) error {
	v, back := m.v, *m.v
	back.from, back.to, back.moves, back.faults = v.to, v.from, make(map[string]movedState), nil
	m.v = &back
	defer func() { m.v = v }()
	for id := range back.state.Partitions {
		if err := m.surveyStates(ctx, m.v, id); err != nil {
			return err
		}
	}
	if len(back.faults) > 0 {
		return errors.New(strings.Join(back.faults, "; "))
	}
	return m.moveAll(ctx)
}

// NewMover fences the service's producers by initializing the transactional ID of every input
// partition. The group must have no members. The caller must call Close.
func (s *session) newMoving(ctx context.Context) (*moving, error) {
	input, err := s.topic(ctx, s.input)
	if err != nil {
		return nil, err
	}
	opts, err := s.clientOptions()
	if err != nil {
		return nil, err
	}
	m := &moving{session: s, v: &survey{input: input}, owner: strconv.FormatUint(rand.Uint64(), 36)}
	if m.version, err = wire.TransactionVersion(ctx, s.cl); err != nil {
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
		Snapshots:             func() wire.Topic { return wire.Topic{Name: s.snapshots, ID: m.v.state.ID} },
		TransactionTimeout:    s.transactionTimeout,
		RecordPartitioner:     kgo.ManualPartitioner(),
		Compressor:            snappy,
		ProducerBatchMaxBytes: func(string) int32 { return 1000012 },
		ProduceRequestTimeout: 10 * time.Second,
		UnknownTopicRetries:   4,
	}}
	for id := range input.Partitions {
		m.own = append(m.own, &tenure{partition: id})
	}
	slices.SortFunc(m.own, func(a, b *tenure) int { return cmp.Compare(a.partition, b.partition) })
	for _, t := range m.own {
		if err := m.again(ctx, t, func() error { return m.take(ctx, t) }); err != nil {
			m.close()
			return nil, err
		}
	}
	return m, nil
}

// Close closes the producers without releasing held partitions. It may be called more than once.
func (m *moving) close() {
	for _, t := range m.own {
		t.drop()
	}
}

// transact calls write in a transaction and commits it, with retries. write must be idempotent,
// because an attempt that returned an error may have committed.
func (m *moving) transact(ctx context.Context, t *tenure, do func() error) error {
	return m.again(ctx, t, func() error {
		// Below transaction.version 2 a late request could end the next transaction.
		if t.producer != nil && t.producer.HasUnansweredRequest() {
			t.drop()
		}
		if t.producer == nil {
			if err := m.take(ctx, t); err != nil {
				return err
			}
		}
		if err := do(); err != nil {
			return err
		}
		return t.producer.End(ctx)
	})
}

// retry calls attempt up to maxAttempts times, and closes the claim's producer after each failure.
// It stops at a permanent error, or when the producer is fenced, since another process then owns the
// partition.
func (m *moving) again(ctx context.Context, t *tenure, try func() error) error {
	pause := 10 * time.Millisecond
	for n := 1; ; n++ {
		err := try()
		if err == nil {
			return nil
		}
		t.drop()
		if errors.Is(err, kerr.ProducerFenced) || errors.Is(err, kerr.InvalidProducerEpoch) {
			err = fmt.Errorf("%w (%w)", errTakenOver, err)
		}
		if n == tries || errors.Is(err, errTakenOver) || !mayPass(err) {
			return fmt.Errorf("partition %d of %s: %w", t.partition, m.input, err)
		}
		select {
		case <-time.After(pause):
			pause = wait.Backoff(pause, time.Second)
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
func (m *moving) take(ctx context.Context, t *tenure) (err error) {
	if t.held {
		if err := m.stillHeld(ctx, t); err != nil {
			return err
		}
	}
	t.producer, err = m.clients.New(ctx, format.TransactionalID(m.prefix, t.partition), t.partition, m.version)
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

func (t *tenure) drop() {
	if t.producer != nil {
		t.producer.Close()
		t.producer = nil
	}
}

func (m *moving) inputTopic() wire.Topic { return wire.Topic{Name: m.input, ID: m.v.input.ID} }

// verifyHold returns errTakenOver unless this run made the partition's last commit.
func (m *moving) stillHeld(ctx context.Context, t *tenure) error {
	last, err := wire.NewCommittedOffsets(m.cl, m.group, m.inputTopic()).Latest(ctx, t.partition)
	if err == nil && !m.isOwn(last) {
		err = errTakenOver
	}
	return err
}

func (m *moving) isOwn(c wire.Commit) bool {
	meta, _ := format.ParseMetadata(c.Metadata)
	return meta.Owner == m.owner
}

// commitOffset adds the partition's offset to the transaction. It uses generation -1, because the
// Mover is not a member of the group.
func (m *moving) commit(ctx context.Context, t *tenure, metadata string) error {
	return t.producer.CommitOffsets(ctx, wire.Member{Group: m.group, Generation: -1},
		[]wire.Offsets{{Topic: m.inputTopic(), Partitions: map[int32]wire.Commit{t.partition: {Offset: t.at.Offset, Epoch: t.at.Epoch, Metadata: metadata}}}})
}

func (m *moving) metadata(t *tenure, transaction string) format.Metadata {
	return format.Metadata{Owner: m.owner, Transaction: transaction, Input: format.TopicID(m.v.input.ID), Snapshots: format.TopicID(m.v.state.ID), StreamTime: t.streamTime}
}

// holdAll commits a hold on every partition, which makes takeovers fail. It returns errTakenOver if
// another process has committed since the plan was made.
func (m *moving) holdAll(ctx context.Context) error {
	for _, t := range m.own {
		l := &m.v.logs[t.partition]
		t.at = wire.Commit{Offset: l.resume(), Epoch: l.committed.Epoch}
		t.streamTime = l.streamTime()
		err := m.transact(ctx, t, func() error {
			last, err := wire.StableOffset(ctx, m.cl, m.group, m.inputTopic(), t.partition)
			if err != nil {
				return err
			}
			if last != l.committed && !m.isOwn(last) {
				return errTakenOver
			}
			return m.commit(ctx, t, m.metadata(t, "1").Hold(m.v.had(t.partition)))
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
func (m *moving) grow(ctx context.Context) error {
	if len(m.v.state.Partitions) < len(m.own) {
		r, err := m.adm.UpdatePartitions(ctx, len(m.own), m.snapshots)
		if err == nil {
			err = r.Error()
		}
		if err != nil && !errors.Is(err, kerr.InvalidPartitions) { // InvalidPartitions: the topic already has them
			return fmt.Errorf("adding partitions to %s: %w", m.snapshots, err)
		}
	}
	for {
		t, err := m.topic(ctx, m.snapshots)
		led := 0
		for _, p := range t.Partitions {
			if p.Leader >= 0 && p.Err == nil {
				led++
			}
		}
		if err == nil && led == len(m.own) {
			m.v.state = t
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
func (m *moving) moveFrom(ctx context.Context, partition int32) error {
	var states []*kgo.Record
	var failed error
	size := 0
	send := func() bool {
		if len(states) > 0 {
			failed = m.moveStates(ctx, m.own[partition], states)
		}
		states, size = nil, 0
		return failed == nil
	}
	err := m.readSettled(ctx, m.v.state, partition, 0, func(r *kgo.Record) bool {
		if state, moves := m.v.moves[string(r.Key)]; !moves || state.partition != partition || state.offset != r.Offset {
			return true
		}
		states = append(states, apart(r))
		size += recordSize(r)
		return len(states) < statesPerTransaction && size < stateBytes || send()
	})
	if err == nil && failed == nil {
		send()
	}
	return errors.Join(err, failed)
}

// cloneSnapshot deep-copies the fields that are moved. Retaining r itself would keep its whole fetch
// response in memory.
func apart(r *kgo.Record) *kgo.Record {
	headers := slices.Clone(r.Headers)
	for i := range headers {
		headers[i].Value = bytes.Clone(headers[i].Value)
	}
	return &kgo.Record{Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value), Headers: headers, Timestamp: r.Timestamp}
}

// moveBatch moves snapshots in one transaction. The copies are acknowledged before the tombstones
// are sent, so no state is lost even if the transaction is ended prematurely.
func (m *moving) moveStates(ctx context.Context, from *tenure, states []*kgo.Record) error {
	return m.transact(ctx, from, func() error {
		arrivals, tombstones := m.records(from.partition, states)
		for _, records := range [][]*kgo.Record{arrivals, tombstones} {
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
func (m *moving) records(from int32, states []*kgo.Record) (arrivals, tombstones []*kgo.Record) {
	now := time.Now().UnixMilli()
	for _, r := range states {
		user, source, _ := format.SplitHeaders(r.Headers)
		user = slices.DeleteFunc(user, func(h kgo.RecordHeader) bool { return h.Key == "flow.sources" }) // offsets of former secondary inputs, valid only in the old partition
		home := m.v.home(string(r.Key))
		if folded, was := m.v.logs[home].tombstones[string(r.Key)]; was { // a returning key gets its source offset back, as its records may be redelivered
			user = format.NewHeaders(1).Of(user, folded)
		}
		at := time.UnixMilli(max(now, r.Timestamp.UnixMilli()+1)) // the service's clock may be ahead of this one
		arrivals = append(arrivals, &kgo.Record{Topic: m.snapshots, Partition: home, Key: r.Key, Value: r.Value, Headers: user, Timestamp: at})
		tombstones = append(tombstones, &kgo.Record{Topic: m.snapshots, Partition: from, Key: r.Key, Headers: format.NewHeaders(1).Of(nil, source), Timestamp: at.Add(-time.Millisecond)})
	}
	for r := range lastOfEach(arrivals) {
		r.Headers = m.committable(r)
	}
	for r := range lastOfEach(tombstones) {
		r.Headers = m.committable(r)
	}
	return arrivals, tombstones
}

// withResumeHeaders returns r's headers plus the committable offset and stream time of its
// partition.
func (m *moving) committable(r *kgo.Record) []kgo.RecordHeader {
	t := m.own[r.Partition]
	return format.AppendStreamTime(format.AppendCommittable(slices.Clip(r.Headers), t.at.Offset, format.TopicID(m.v.input.ID)), format.Primary, t.streamTime)
}

// lastPerPartition yields the last record for each partition.
func lastOfEach(records []*kgo.Record) iter.Seq[*kgo.Record] {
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
func (m *moving) check(ctx context.Context) error {
	found := 0
	for id := range m.v.state.Partitions {
		live := make(map[string]bool)
		err := m.readSettled(ctx, m.v.state, id, 0, func(r *kgo.Record) bool {
			switch _, moved := m.v.moves[string(r.Key)]; {
			case r.Value == nil:
				delete(live, string(r.Key))
			case moved || m.v.home(string(r.Key)) != id:
				live[string(r.Key)] = true
			}
			return true
		})
		if err != nil {
			return err
		}
		for key := range live {
			if m.v.home(key) != id {
				return fmt.Errorf("verifying the move: key %s is still in partition %d of %s, but belongs in %d", m.keyFormat.show([]byte(key)), id, m.snapshots, m.v.home(key))
			}
		}
		found += len(live)
	}
	if found != len(m.v.moves) {
		return fmt.Errorf("verifying the move: moved %d keys, but found %d", len(m.v.moves), found)
	}
	return nil
}

// holdForNextExpansion renews the holds with the partition count just reached. The partitions cannot
// be released yet, because they may have records of keys whose state arrives with the next move.
func (m *moving) holdOn(ctx context.Context) error {
	for _, t := range m.own[:m.v.to] {
		if err := m.transact(ctx, t, func() error { return m.commit(ctx, t, m.metadata(t, "2").Hold(m.v.to)) }); err != nil {
			return err
		}
	}
	return nil
}

// release replaces the holds on the first count partitions with ordinary commits, so that the
// service can take them over.
func (m *moving) release(ctx context.Context, before int) error {
	for _, t := range m.own[:before] {
		start, end, err := m.span(ctx, m.snapshots, t.partition)
		if err != nil {
			return err
		}
		meta := m.metadata(t, "2")
		if start < end || m.v.logs[t.partition].held { // recording the end of a log that was already empty would make a takeover report lost snapshots
			meta.End = end
		}
		if err := m.transact(ctx, t, func() error { return m.commit(ctx, t, meta.String()) }); err != nil {
			return err
		}
	}
	return nil
}
