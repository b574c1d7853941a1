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

// maxRequest limits the size of a Produce request with several batches, unless
// kgo.BrokerMaxWriteBytes is lower. Brokers accept 100 MiB by default.
const maxRequest = 16 << 20

// Upper bounds of a Produce request's framing, in bytes. requestOverhead excludes the client ID and
// the transactional ID. batchOverhead applies per batch and includes a topic name of up to 249
// bytes.
const (
	requestOverhead = 64
	batchOverhead   = 280
)

// partitionKeyContext is a record context that carries the key to partition by. It is retrieved with
// Value rather than a type assertion, because tracing may wrap the record's context.
type partitionKeyContext struct {
	context.Context
	key []byte
}

// partitionKeyLookup is the context key under which a partitionKeyContext returns itself.
type partitionKeyLookup struct{}

func (p *partitionKeyContext) Value(key any) any {
	if key == (partitionKeyLookup{}) {
		return p
	}
	return p.Context.Value(key)
}

// PlaceBy makes Produce choose r's partition by key instead of r.Key. It replaces r.Context.
func PlaceBy(r *kgo.Record, key []byte) {
	parent := r.Context
	if parent == nil {
		parent = context.Background()
	}
	r.Context = &partitionKeyContext{parent, key}
}

// maxWrite returns the bytes that kgo.BrokerMaxWriteBytes leaves for a request's content. kgo does
// not write larger requests.
func (c *client) maxWrite() int {
	maxBytes, _ := c.kafka.OptValue(kgo.BrokerMaxWriteBytes).(int32)
	id, _ := c.kafka.OptValue(kgo.ClientID).(string)
	return int(maxBytes) - len(id) - requestOverhead
}

// Produce sends records in the current transaction, waits for all responses and sets the offsets of
// the written records. It calls the user's partitioner and hooks as kgo does.
//
// The result is empty on success. Otherwise it has a *RecordError for each record that can never be
// written, a *TopicError for a topic that cannot be written to, and other errors, which may be
// transient. With isolateRecords, each record is sent in its own batch; see ErrSomeRefused.
//
// From transaction.version 2 on, a batch is sent as soon as it is full, so brokers append the first
// records of a large transaction while the last are being built. See leaderStreams for the order of
// requests.
func (p *Producer) Produce(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) (failed []error) {
	now := time.Now()
	batches := batcher{p: p, openBatches: make(map[topicPartition]*batch), isolateRecords: isolateRecords}
	sendCtx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	out := leaderStreams{p: p, ctx: sendCtx, cancel: cancel, queues: make(map[int32]chan []*batch), joining: make(chan struct{}, 1)}
	for r := range records {
		routing := r // the record that the partitioner sees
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
				break // the topic lookup failed, and repeating it per record would be slow
			}
			continue // collect the errors of the remaining records too
		}
		if full != nil && len(failed) == 0 && p.client.version >= 2 { // older versions need AddPartitionsToTxn first
			out.send(full)
		}
	}
	var unsentErr error // why the unsent batches are dropped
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

// slowPartitions returns the partitions whose leader took more than four times as long as the median
// leader, and more than 50 ms.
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

// callHooks invokes call for each of the user's hooks that implements H.
func callHooks[H any](p *Producer, call func(H)) {
	for _, hook := range p.clients.Hooks {
		if h, ok := hook.(H); ok {
			call(h)
		}
	}
}

// leaders returns a topic's partition leaders. New topics, leader changes and ACLs take time to
// reach all brokers, so an unknown or unauthorized topic is retried for topicTimeout. After that it
// returns a *TopicError, and later calls do so after a single lookup.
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
			// Do not wrap the broker's error: callers would treat it as permanent.
			return nil, fmt.Errorf("%w: %v", context.Cause(ctx), err)
		}
	}
}

// topicTimeout returns how long to wait for an unknown or unauthorized topic. As in kgo, that is
// UnknownTopicRetries metadata refreshes, or forever if it is negative. A refresh counts as at least
// 250 ms, because brokers need time to learn of a topic. The cap of half the transaction timeout
// leaves time to commit the other writes.
func (p *Producer) topicTimeout() time.Duration {
	retries := p.clients.UnknownTopicRetries
	if retries < 0 {
		return math.MaxInt64
	}
	refresh, _ := p.client.kafka.OptValue(kgo.MetadataMinAge).(time.Duration)
	return min(time.Duration(retries)*max(refresh, 250*time.Millisecond), p.clients.TransactionTimeout/2)
}

// addPartitionsToTxn adds the batches' partitions to the transaction, as required below
// transaction.version 2. If the coordinator does not know a partition, its metadata is stale or the
// topic was deleted. The error is then transient, and the next lookup shows which.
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
		// The error does not name the topic, so try each one separately.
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

// AppendTo encodes the request and signals that kgo is writing it. kgo writes a broker's requests
// one at a time, so any request issued after the signal follows this one. If kgo fails to write this
// request, the broker rejects the following batches for the gap in their sequence numbers.
func (r *request) AppendTo(b []byte) []byte {
	r.markWritten()
	return r.ProduceRequest.AppendTo(b)
}

func (r *request) markWritten() { r.once.Do(func() { close(r.written) }) }

// fits reports whether the request has room for b and no batch for b's partition yet.
func (r *request) fits(b *batch, maxBytes int) bool {
	for _, other := range r.batches {
		if other.topic.Name == b.topic.Name && other.partition == b.partition {
			return false
		}
	}
	return r.size+b.size+batchOverhead <= maxBytes
}

// pack groups one leader's batches into requests, in order. Only a request with a single batch can
// exceed maxBytes.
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

// leaderStreams sends the batches of one Produce call, in order, with one goroutine per leader.
//
// From transaction.version 2 on, a leader adds its partitions to the transaction when it receives
// their first records. The coordinator serves one leader at a time, and the others retry after 20
// ms, which is longer than most transactions take. So the leaders' first requests are sent one after
// another (see join).
type leaderStreams struct {
	p              *Producer
	ctx            context.Context
	queues         map[int32]chan []*batch
	leaders        sync.WaitGroup
	joining        chan struct{} // semaphore, held during a leader's first request or a resend
	startSlowTimer sync.Once     // run by the first leader to finish
	cancel         context.CancelCauseFunc
	slowTimer      *time.Timer // calls cancel after slowLeaderTimeout
}

// joinTimeout limits how long a leader's first request waits for those of other leaders.
const joinTimeout = 100 * time.Millisecond

// busyRetryDelay is the delay before a resend after CONCURRENT_TRANSACTIONS. Brokers use the same
// delay.
const busyRetryDelay = 20 * time.Millisecond

// errSlowLeader cancels the requests that are still in flight when slowLeaderTimeout expires.
var errSlowLeader = errors.New("produce canceled: the partition leader was much slower than the other leaders")

// send queues batches for their leaders. A batch whose partition has no leader fails at once.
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

// wait blocks until every queued batch has a result. send must not be called afterwards.
func (s *leaderStreams) wait() {
	for _, queue := range s.queues {
		close(queue)
	}
	s.leaders.Wait()
	if s.slowTimer != nil {
		s.slowTimer.Stop()
	}
}

// join acquires the joining semaphore and returns the function that releases it. After joinTimeout
// it proceeds without the semaphore, so that an unresponsive leader does not block the others.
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

// run pipelines the requests for one leader. Each is encoded while earlier ones are in flight, and
// issued as soon as kgo writes its predecessor.
func (s *leaderStreams) run(leader int32, queue <-chan []*batch) {
	var inFlight sync.WaitGroup
	var previous *request
	var all []*batch
	var checkErr error
	for batches := range queue {
		if checkErr == nil && s.p.client.version >= 2 { // otherwise addPartitionsToTxn has checked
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
				defer r.markWritten() // in case kgo failed before writing it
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

// resend repeats the batches that failed with CONCURRENT_TRANSACTIONS until the leader accepts them,
// another error occurs or the context ends.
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
				break // later requests would have a sequence gap
			}
		}
	}
}

// encode builds r's ProduceRequest from its batches.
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

// sendRequest sends a Produce request, waits for the response and stores the result in each batch.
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
