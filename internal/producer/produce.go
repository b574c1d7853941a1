package producer

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// maxRequest is how large a produce request grows by batches of further partitions, if
// kgo.BrokerMaxWriteBytes is not lower; brokers take 100 MiB.
const maxRequest = 16 << 20

// What a request has besides batches: headOverhead for itself, the ids of client and
// transaction aside, and batchOverhead for each batch, whose topic's name has up to 249 bytes.
const (
	requestOverhead = 64
	batchOverhead   = 280
)

// partitionKeyContext is the context of a record whose partition another key chooses. It is found by Value, since
// who traces a record makes another context of its own.
type partitionKeyContext struct {
	context.Context
	key []byte
}

type partitionKeyLookup struct{}

func (p *partitionKeyContext) Value(key any) any {
	if key == (partitionKeyLookup{}) {
		return p
	}
	return p.Context.Value(key)
}

// PlaceBy has a record's partition chosen by another key than its own.
func PlaceBy(r *kgo.Record, key []byte) {
	parent := r.Context
	if parent == nil {
		parent = context.Background()
	}
	r.Context = &partitionKeyContext{parent, key}
}

// maxWrite is what kgo.BrokerMaxWriteBytes leaves of a request. kgo does not write a larger one.
func (c *client) maxWrite() int {
	maxBytes, _ := c.kafka.OptValue(kgo.BrokerMaxWriteBytes).(int32)
	id, _ := c.kafka.OptValue(kgo.ClientID).(string)
	return int(maxBytes) - len(id) - requestOverhead
}

// Produce sends the records in the transaction and waits for all of them. It fills in their
// offsets, and returns why some failed: a *RecordError for each that is refused for its own sake, a
// *TopicError for what is refused for the topic's, and others, which may pass. Singly, each record
// has a batch for itself: see ErrSomeRefused. Produce calls the user's partitioner and hooks as kgo
// does.
//
//	for each record
//	  put it into the last batch of the partition that it is for
//	  send the one before, if that is full now
//	send the other batches
//	for each leader, side by side from its first answer on
//	  a request with the next batch of each of its partitions
//	  the one after it as soon as kgo writes this one
//	  at the end, those again that came too early
//
// So a broker is busy with the first records of a large transaction while the last ones
// are being made.
func (p *Producer) Produce(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) (failed []error) {
	now := time.Now()
	batches := batcher{p: p, openBatches: make(map[topicPartition]*batch), isolateRecords: isolateRecords}
	sendCtx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	out := leaderStreams{p: p, ctx: sendCtx, cancel: cancel, queues: make(map[int32]chan []*batch), joining: make(chan struct{}, 1)}
	for r := range records {
		routing := r // it is put where one with this key belongs
		if r.Context == nil {
			r.Context = ctx
		} else if keyCtx, ok := r.Context.Value(partitionKeyLookup{}).(*partitionKeyContext); ok {
			rekeyed := *r
			rekeyed.Key, routing = keyCtx.key, &rekeyed
			if r.Context == keyCtx {
				r.Context = keyCtx.Context
			}
		}
		if r.Timestamp.IsZero() {
			r.Timestamp = now
		}
		r.Timestamp = r.Timestamp.Truncate(time.Millisecond)
		callHooks(p, func(h kgo.HookProduceRecordBuffered) { h.OnProduceRecordBuffered(r) })
		full, err := batches.add(ctx, r, routing)
		if err != nil {
			callHooks(p, func(h kgo.HookProduceRecordUnbuffered) { h.OnProduceRecordUnbuffered(r, err) })
			failed = append(failed, err)
			if batches.topic == nil {
				break // each look-up takes time
			}
			continue // there may be more
		}
		if full != nil && len(failed) == 0 && p.client.version >= 2 { // else the partitions are registered first
			out.send(full)
		}
	}
	var unsentErr error // why the rest is not sent
	if len(failed) > 0 {
		unsentErr = failed[0]
	}
	for tp, b := range batches.openBatches {
		p.sequences[tp] = b.nextSequence()
	}
	unsent := slices.DeleteFunc(slices.Clone(batches.batches), func(b *batch) bool { return b.sent })
	if unsentErr == nil && p.client.version < 2 && len(unsent) > 0 {
		if unsentErr = p.addPartitionsToTxn(ctx, unsent); unsentErr != nil {
			failed = append(failed, unsentErr)
		}
	}
	if unsentErr == nil {
		out.send(unsent...)
	}
	out.wait()
	p.watch(batches.batches)
	if p.slowLeaderTimeout > 0 {
		p.slow = slowPartitions(batches.batches)
	}

	for _, b := range batches.batches {
		switch {
		case !b.sent:
			b.err = unsentErr
		case len(b.rejected) > 0:
			for _, r := range b.rejected {
				failed = append(failed, r)
			}
		case b.err != nil:
			failed = append(failed, b.err)
			p.clients.Topics.Forget(b.topic)
		}
		for _, r := range b.records {
			callHooks(p, func(h kgo.HookProduceRecordUnbuffered) { h.OnProduceRecordUnbuffered(r, b.err) })
		}
	}
	if len(failed) == 0 {
		p.clients.clearDenials(batches.batches)
	}
	return failed
}

// slowPartitions finds the partitions whose leaders took far longer than the others.
func slowPartitions(batches []*batch) map[topicPartition]bool {
	slowest := make(map[int32]time.Duration)
	for _, b := range batches {
		slowest[b.leader] = max(slowest[b.leader], b.took)
	}
	sorted := slices.Sorted(maps.Values(slowest))
	if len(sorted) < 2 {
		return nil
	}
	limit := max(4*sorted[(len(sorted)-1)/2], 50*time.Millisecond)
	if sorted[len(sorted)-1] <= limit {
		return nil
	}
	slow := make(map[topicPartition]bool)
	for _, b := range batches {
		slow[topicPartition{b.topic.Name, b.partition}] = slowest[b.leader] > limit
	}
	return slow
}

func callHooks[H any](p *Producer, call func(H)) {
	for _, hook := range p.clients.Hooks {
		if h, ok := hook.(H); ok {
			call(h)
		}
	}
}

// leaders looks a topic up. One that was just made, or whose leader has moved, is not known
// everywhere at once, and a right to it may come late as well: they are waited for as kgo does, for
// UnknownTopicRetries refreshes of its metadata. Then further records for it are refused after one
// look-up.
func (p *Producer) leaders(ctx context.Context, topic string) (*wire.Leaders, error) {
	for pause := 10 * time.Millisecond; ; pause = wait.Backoff(pause, time.Second) {
		l, err := p.clients.Topics.Leaders(ctx, topic)
		switch {
		case errors.Is(err, kerr.UnknownTopicOrPartition):
			if p.clients.Topics.UnknownFor(topic) >= p.topicTimeout() {
				return nil, &TopicError{topic, err}
			}
		case errors.Is(err, kerr.TopicAuthorizationFailed):
			var topicErr *TopicError
			if err = p.recordDenial(topic, err); errors.As(err, &topicErr) {
				return nil, err
			}
		default:
			return l, err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			// Not the broker's error, which would be a verdict on the record.
			return nil, fmt.Errorf("%w: %v", context.Cause(ctx), err)
		}
	}
}

// topicTimeout is for how long a topic may be unknown, or not to be written to. It leaves time to
// commit what else is in the transaction. However often the client refreshes its metadata, brokers
// need some time to hear of a topic.
func (p *Producer) topicTimeout() time.Duration {
	retries := p.clients.UnknownTopicRetries
	if retries < 0 {
		return math.MaxInt64
	}
	refresh, _ := p.client.kafka.OptValue(kgo.MetadataMinAge).(time.Duration)
	return min(time.Duration(retries)*max(refresh, 250*time.Millisecond), p.clients.TransactionTimeout/2)
}

// addPartitionsToTxn adds the batches' partitions to the transaction. A coordinator that does not know a
// partition is behind, or the topic is gone; as after Produce, the next look-up tells.
func (p *Producer) addPartitionsToTxn(ctx context.Context, batches []*batch) error {
	if err := p.checkAll(ctx, batches); err != nil {
		return err
	}
	byTopic := make(map[string][]int32)
	registered := make(map[topicPartition]bool)
	for _, b := range batches {
		if tp := (topicPartition{b.topic.Name, b.partition}); !registered[tp] {
			registered[tp] = true
			byTopic[tp.topic] = append(byTopic[tp.topic], tp.partition)
		}
	}
	err := wire.AddPartitionsToTxn(ctx, p.client, p.id, byTopic)
	if errors.Is(err, kerr.TopicAuthorizationFailed) {
		// It is not said of which.
		for topic, partitions := range byTopic {
			if err = wire.AddPartitionsToTxn(ctx, p.client, p.id, map[string][]int32{topic: partitions}); errors.Is(err, kerr.TopicAuthorizationFailed) {
				return p.recordDenial(topic, err)
			}
			if err != nil {
				break
			}
		}
	}
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		for _, b := range batches {
			p.clients.Topics.Forget(b.topic)
		}
		err = fmt.Errorf("AddPartitionsToTxn: a partition is unknown to the transaction coordinator: %w", kerr.NotLeaderForPartition)
	}
	return err
}

// request is one produce request, with at most one batch for a partition.
type request struct {
	*kmsg.ProduceRequest
	batches []*batch
	size    int
	once    sync.Once
	written chan struct{}
}

// AppendTo is called by kgo when it writes the request. It writes what a broker is sent
// one after another, in the order of asking, so that what is asked for from now on
// comes later. Of nil, which is what cannot be encoded, kgo writes nothing and makes an
// error; the broker then refuses what follows, whose sequence numbers have a gap.
func (r *request) AppendTo(b []byte) []byte {
	r.markWritten()
	return r.ProduceRequest.AppendTo(b)
}

func (r *request) markWritten() { r.once.Do(func() { close(r.written) }) }

func (r *request) fits(b *batch, maxBytes int) bool {
	for _, other := range r.batches {
		if other.topic.Name == b.topic.Name && other.partition == b.partition {
			return false
		}
	}
	return r.size+b.size+batchOverhead <= maxBytes
}

// pack makes requests of one leader's batches, in order, and of most bytes if they have
// several.
func pack(batches []*batch, maxBytes int) (requests []*request) {
	for _, b := range batches {
		if n := len(requests); n == 0 || !requests[n-1].fits(b, maxBytes) {
			requests = append(requests, &request{written: make(chan struct{})})
		}
		r := requests[len(requests)-1]
		r.batches = append(r.batches, b)
		r.size += b.size + batchOverhead
	}
	return requests
}

// leaderStreams bring each leader its batches in the order of sending.
//
// From transaction.version 2 on, a broker that gets the first records of a transaction for its
// partitions adds these to the transaction. The coordinator does that for one broker at a time, and
// another one asks again after 20 ms, which is longer than most transactions take. So a
// leader gets its first request when that of the one before is answered, or has not been for a while.
type leaderStreams struct {
	p              *Producer
	ctx            context.Context
	queues         map[int32]chan []*batch
	leaders        sync.WaitGroup
	joining        chan struct{} // has room for one leader's first request
	startSlowTimer sync.Once     // of the leaders that have written all
	cancel         context.CancelCauseFunc
	slowTimer      *time.Timer // calls it
}

const joinTimeout = 100 * time.Millisecond

// busyRetryDelay is the pace at which a busy coordinator is asked again, as brokers do themselves.
const busyRetryDelay = 20 * time.Millisecond

// errSlowLeader is why the records of other leaders were given up.
var errSlowLeader = errors.New("produce canceled: the partition leader was much slower than the other leaders")

func (s *leaderStreams) send(batches ...*batch) {
	byLeader := make(map[int32][]*batch)
	for _, b := range batches {
		b.sent = true
		if leader := b.topic.ByPartition[b.partition]; leader >= 0 {
			byLeader[leader] = append(byLeader[leader], b)
		} else {
			b.err = fmt.Errorf("partition %d of %s: %w", b.partition, b.topic.Name, kerr.LeaderNotAvailable)
		}
	}
	for leader, batches := range byLeader {
		queue := s.queues[leader]
		if queue == nil {
			queue = make(chan []*batch, 16)
			s.queues[leader] = queue
			s.leaders.Go(func() { s.run(leader, queue) })
		}
		queue <- batches
	}
}

func (s *leaderStreams) wait() {
	for _, queue := range s.queues {
		close(queue)
	}
	s.leaders.Wait()
	if s.slowTimer != nil {
		s.slowTimer.Stop()
	}
}

// join waits for a leader's turn, but not long for one that does not answer. It returns what ends it.
func (s *leaderStreams) join() func() {
	t := time.NewTimer(joinTimeout)
	defer t.Stop()
	select {
	case s.joining <- struct{}{}:
		return func() { <-s.joining }
	case <-t.C:
		return func() {}
	}
}

// run sends one leader its requests. Each is encoded while the ones before it are under
// way.
func (s *leaderStreams) run(leader int32, queue <-chan []*batch) {
	var inFlight sync.WaitGroup
	var previous *request
	var all []*batch
	var checkErr error
	for batches := range queue {
		if checkErr == nil && s.p.client.version >= 2 { // else register has checked
			checkErr = s.p.check(s.ctx, leader, batches)
		}
		if checkErr != nil {
			for _, b := range batches {
				b.err = checkErr
			}
			continue
		}
		all = append(all, batches...)
		for _, r := range pack(batches, min(maxRequest, s.p.maxRequest)) {
			s.p.encode(r)
			first := previous == nil
			if !first {
				<-previous.written
			}
			previous = r
			inFlight.Go(func() {
				defer r.markWritten() // if kgo never came to it
				if first && s.p.client.version >= 2 {
					defer s.join()()
				}
				s.p.sendRequest(s.ctx, leader, r)
			})
		}
	}
	inFlight.Wait()
	s.resend(leader, all)
	if s.p.slowLeaderTimeout > 0 {
		s.startSlowTimer.Do(func() { s.slowTimer = time.AfterFunc(s.p.slowLeaderTimeout, func() { s.cancel(errSlowLeader) }) })
	}
}

// resend sends one leader what came too early, until it takes all of it.
func (s *leaderStreams) resend(leader int32, batches []*batch) {
	for pending := batchesToResend(batches); len(pending) > 0; pending = batchesToResend(pending) {
		select {
		case <-time.After(busyRetryDelay):
		case <-s.ctx.Done():
			for _, b := range pending {
				b.err = fmt.Errorf("%w: %v", context.Cause(s.ctx), b.err)
			}
			return
		}
		for _, r := range pack(pending, min(maxRequest, s.p.maxRequest)) {
			s.p.encode(r)
			release := s.join()
			s.p.sendRequest(s.ctx, leader, r)
			release()
			if slices.ContainsFunc(r.batches, func(b *batch) bool { return b.err != nil }) {
				break // what follows has to wait for it
			}
		}
	}
}

func (p *Producer) encode(r *request) {
	r.ProduceRequest = kmsg.NewPtrProduceRequest()
	r.TransactionID, r.Acks, r.TimeoutMillis = &p.id.TransactionalID, -1, int32(p.clients.ProduceRequestTimeout.Milliseconds())
	for _, b := range r.batches {
		if n := len(r.Topics); n == 0 || r.Topics[n-1].Topic != b.topic.Name {
			t := kmsg.NewProduceRequestTopic()
			t.Topic, t.TopicID = b.topic.Name, b.topic.ID
			r.Topics = append(r.Topics, t)
		}
		rp := kmsg.NewProduceRequestTopicPartition()
		rp.Partition, rp.Records = b.partition, b.encode(p.id, p.clients.Compressor)
		t := &r.Topics[len(r.Topics)-1]
		t.Partitions = append(t.Partitions, rp)
	}
}

// sendRequest sends a request and notes what became of each batch.
func (p *Producer) sendRequest(ctx context.Context, leader int32, r *request) {
	start := time.Now()
	raw, err := p.client.send(ctx, p.client.kafka.Broker(int(leader)), r)
	for _, b := range r.batches {
		b.leader = leader
		b.took += time.Since(start)
	}
	if err != nil {
		p.client.kafka.ForceMetadataRefresh() // the broker may have moved
		for _, b := range r.batches {
			b.err = err
		}
		return
	}
	resp := raw.(*kmsg.ProduceResponse)
	for _, b := range r.batches {
		b.release()
		b.handleResponse(p, leader, resp)
	}
}
