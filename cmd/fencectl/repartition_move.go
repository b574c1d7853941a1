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

// The move, in an order that matters:
//
//	take      for each partition, the epoch of its transactional id, as a takeover does:
//	          what its last owner had open is over, and the owner fenced
//	survey    what there is to move, and whether something is in the way
//	hold      each partition, if nobody has committed since: commit the group's offset
//	          again with metadata that no takeover accepts. Whoever had the partition finds
//	          another's commit, and his ownership is over; whoever takes it over refuses it
//	grow      the snapshot topic
//	move      in each transaction some states, and tombstones where they were
//	check     that each key is where its events go, and nowhere else
//	release   each partition, by a commit as a service makes it; before another growth, hold it again
//
// A transaction that has failed is sent again, by a new producer: nobody else writes
// here, so it does no harm if the first one was committed after all. A producer that is
// fenced is not replaced, since a member has the partition then.

// A transaction's states: enough to be quick, few enough to fit in memory.
var statesPerTransaction = 1000 // tests have fewer

const stateBytes = 4 << 20

// tries is how often a transaction is sent, and a run then ends.
const tries = 10

// moving is one run.
type moving struct {
	*session
	v       *survey
	clients *producer.Clients
	version int16  // transaction.version
	owner   string // names the run in its commits
	own     []*tenure
}

// tenure is a partition in the run's hands.
type tenure struct {
	partition int32
	producer  *producer.Producer // nil: to be made
	at        wire.Commit
	held      bool

	streamTime int64 // at that offset, in milliseconds; 0: none
}

var errTakenOver = errors.New("another process took over the partition; stop all instances of the service")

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

// openOld lets the service have the old partitions, with all states, and holds the others.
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

// moveBack undoes what a run that was not through has moved: the service would take these keys for
// new ones. It is a move from more partitions to fewer.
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

// newMoving takes the partitions' transactional ids.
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

func (m *moving) close() {
	for _, t := range m.own {
		t.drop()
	}
}

// transact runs a transaction until it has committed. do may be called again.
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

// again tries until it works, each time with a new producer.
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

// take makes the partition's producer, unless somebody else has committed since it is held. Nothing
// that an owner has open for the partition is open then, nor can be committed.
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
		return nil // which the survey reports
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

// stillHeld looks whether the last commit is the run's own.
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

// commit puts the partition's offset into the transaction. The group is empty: no generation
// is asked for.
func (m *moving) commit(ctx context.Context, t *tenure, metadata string) error {
	return t.producer.CommitOffsets(ctx, wire.Member{Group: m.group, Generation: -1},
		[]wire.Offsets{{Topic: m.inputTopic(), Partitions: map[int32]wire.Commit{t.partition: {Offset: t.at.Offset, Epoch: t.at.Epoch, Metadata: metadata}}}})
}

func (m *moving) metadata(t *tenure, transaction string) format.Metadata {
	return format.Metadata{Owner: m.owner, Transaction: transaction, Input: format.TopicID(m.v.input.ID), Snapshots: format.TopicID(m.v.state.ID), StreamTime: t.streamTime}
}

// holdAll keeps everybody from taking a partition over.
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

// grow gives the snapshot topic the input's partitions, and waits until they have leaders.
func (m *moving) grow(ctx context.Context) error {
	if len(m.v.state.Partitions) < len(m.own) {
		r, err := m.adm.UpdatePartitions(ctx, len(m.own), m.snapshots)
		if err == nil {
			err = r.Error()
		}
		if err != nil && !errors.Is(err, kerr.InvalidPartitions) { // which says that it has them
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
			_, _, err = wire.Describe(ctx, m.cl, m.snapshots, 1) // so that the client knows them too
			return err
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("waiting for the new partitions of %s: %w", m.snapshots, errors.Join(context.Cause(ctx), err))
		}
	}
}

// moveFrom moves the states out of a partition.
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

// apart copies what is moved of a state. The record's own bytes keep all in memory that was fetched with them.
func apart(r *kgo.Record) *kgo.Record {
	headers := slices.Clone(r.Headers)
	for i := range headers {
		headers[i].Value = bytes.Clone(headers[i].Value)
	}
	return &kgo.Record{Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value), Headers: headers, Timestamp: r.Timestamp}
}

// moveStates moves some states in one transaction. They are written before the tombstones,
// so that even half of it, whatever ends it early, leaves none out.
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

// records are what a transaction writes. As in a service's, the last one for each partition
// says where that goes on, should the group's offset be gone. The states are the newer ones, for
// those who look for a key in all partitions, as a flow.View does.
func (m *moving) records(from int32, states []*kgo.Record) (arrivals, tombstones []*kgo.Record) {
	now := time.Now().UnixMilli()
	for _, r := range states {
		user, source, _ := format.SplitHeaders(r.Headers)
		user = slices.DeleteFunc(user, func(h kgo.RecordHeader) bool { return h.Key == "flow.sources" }) // of inputs that were taken away: offsets of this partition
		home := m.v.home(string(r.Key))
		if folded, was := m.v.logs[home].tombstones[string(r.Key)]; was { // it comes back, and so may events that it has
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

func (m *moving) committable(r *kgo.Record) []kgo.RecordHeader {
	t := m.own[r.Partition]
	return format.AppendStreamTime(format.AppendCommittable(slices.Clip(r.Headers), t.at.Offset, format.TopicID(m.v.input.ID)), format.Primary, t.streamTime)
}

// lastOfEach yields the last record for each partition.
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

// check reads all snapshots again.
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

// holdOn holds the partitions for the next growth: a member that had them now would find events
// of keys whose states are still elsewhere.
func (m *moving) holdOn(ctx context.Context) error {
	for _, t := range m.own[:m.v.to] {
		if err := m.transact(ctx, t, func() error { return m.commit(ctx, t, m.metadata(t, "2").Hold(m.v.to)) }); err != nil {
			return err
		}
	}
	return nil
}

// release lets partitions up to a number be taken over.
func (m *moving) release(ctx context.Context, before int) error {
	for _, t := range m.own[:before] {
		start, end, err := m.span(ctx, m.snapshots, t.partition)
		if err != nil {
			return err
		}
		meta := m.metadata(t, "2")
		if start < end || m.v.logs[t.partition].held { // else it was empty when the last owner committed, and is not missed
			meta.End = end
		}
		if err := m.transact(ctx, t, func() error { return m.commit(ctx, t, meta.String()) }); err != nil {
			return err
		}
	}
	return nil
}
