// Package cursor reads one partition with exact positions.
//
// A consumer sees only records, so it cannot tell how far it has read where
// the log holds none to show: a commit marker, an aborted batch, a gap that
// compaction left. A Cursor issues plain fetches and reports the offset after
// everything that the broker returned, shown or not, beside the broker's own
// bounds of the log.
package cursor

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/wire"
)

// Cursor fetches one partition, read_committed unless Raw, from its leader. It is not
// safe for concurrent use. Its client should consume nothing: a broker answers
// the requests of one connection in order, so a consumer's long poll on it
// would hold each fetch up.
type Cursor struct {
	cl        *kgo.Client
	topic     wire.Topic
	partition int32
	maxBytes  int32
	readable  int32 // the most that kgo takes
	leader    int32
	epoch     int32 // of the leader
	known     bool
	pinned    bool  // the caller sets the leader
	lacks     int64 // the position at which the leader had nothing, when it was last asked
	refused   bool  // what kgo has in its cache may be outdated
	inflate   kgo.Decompressor
	unchecked bool // the brokers make no use of checksums
	raw       bool
	buffers   *buffers // nil: none is used again
	hooks     []kgo.HookFetchBatchRead

	rest  *response // of the last answer, not decoded yet
	tally tally

	aheadCtx context.Context // nil: no reading ahead
	ahead    *request
	underWay sync.WaitGroup // those sent ahead, wanted or not
}

// request is a fetch that was sent ahead.
type request struct {
	position int64
	done     chan struct{}
	answer   *response
	err      error
}

// response is a leader's answer, and who gave it.
type response struct {
	*kmsg.FetchResponseTopicPartition
	leader, epoch int32
	position      int64 // what was asked for, then how far it was decoded
}

// New returns a cursor that asks for about maxBytes a fetch, and decompresses as its
// client does (kgo.WithDecompressor).
func New(cl *kgo.Client, topic wire.Topic, partition, maxBytes int32) *Cursor {
	c := &Cursor{cl: cl, topic: topic, partition: partition, maxBytes: maxBytes, epoch: -1, lacks: -1, inflate: standard}
	if d, _ := cl.OptValue(kgo.WithDecompressor).(kgo.Decompressor); d != nil && reflect.TypeOf(d) != reflect.TypeOf(standard) {
		c.inflate = d
	}
	// kgo cuts the connection over an answer that is larger, and some of it is not batches.
	c.readable, _ = cl.OptValue(kgo.BrokerMaxReadBytes).(int32)
	c.readable -= c.readable / 8
	c.unchecked, _ = cl.OptValue(kgo.DisableFetchCRCValidation).(bool)
	hooks, _ := cl.OptValue(kgo.WithHooks).([]kgo.Hook)
	for _, h := range hooks {
		if h, ok := h.(kgo.HookFetchBatchRead); ok {
			c.hooks = append(c.hooks, h)
		}
	}
	return c
}

// standard is kgo's own, without the limit of kgo.MaxDecompressBatchBytes: that is against
// strangers' input, and would keep acknowledged snapshots from being read.
var standard = kgo.DefaultDecompressor()

// Raw makes Fetch return everything that is in the log up to the high watermark:
// records of open and aborted transactions too, and control records, from which
// the fate of the others follows. It returns the cursor.
func (c *Cursor) Raw() *Cursor {
	c.raw = true
	return c
}

// Reuse makes Fetch decode into memory that Batch.Release has given back: the
// records, and with bytes what their slices are of too, if it was compressed. What a
// decompressor of the user's returns is never used again, since only he knows whose
// it is. It returns the cursor.
func (c *Cursor) Reuse(bytes bool) *Cursor {
	c.buffers = new(buffers)
	if bytes && c.inflate == standard {
		c.inflate = newInflater(c.buffers)
	}
	return c
}

// SetMaxBytes makes the next requests ask for about this many bytes.
func (c *Cursor) SetMaxBytes(maxBytes int32) { c.maxBytes = maxBytes }

// ReadAhead makes Fetch ask for what follows before it returns, so that the
// broker works while the caller does. ctx must outlive the Fetches. The function
// returned ends what is under way, and waits for it.
func (c *Cursor) ReadAhead(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	c.aheadCtx = ctx
	return func() {
		cancel()
		c.underWay.Wait()
	}
}

// Batch is a part of what the leader returned.
type Batch struct {
	Records []*kgo.Record // committed ones, unless Raw; their bytes are the caller's
	Next    int64         // the position after everything in the part
	Bytes   int           // as they came over the wire
	Empty   bool          // the log has nothing readable at or after the position
	Gap     bool          // some offset below Next has no record, marker or aborted record
	Last    Fingerprint   // the last record batch below Next, if the part has one

	HighWatermark    int64
	LastStableOffset int64
	LogStart         int64

	Leader int32 // broker id
	Epoch  int32 // leader epoch, -1: the brokers do not tell

	release func()
}

// Release ends the use of the records, if the cursor is to Reuse them. It may be
// called by any goroutine, once; without it they are garbage like any other.
func (b Batch) Release() {
	if b.release != nil {
		b.release()
	}
}

// ErrThrottled is returned when the broker answered without looking, as it
// does to enforce a quota. Nothing is wrong; ask again.
var ErrThrottled = errors.New("the broker throttled the fetch to enforce a quota")

// ErrRecreated means that the topic was deleted and created again since the
// cursor's topic id was looked up: what was read belongs to a log that is gone.
var ErrRecreated = errors.New("the topic was deleted and recreated during the read")

// Fetch returns what follows position, without waiting for more to be written.
// It decodes an answer of the leader part by part, so that what a batch inflates
// to is in memory for one part at a time, and asks again when it has
// returned all of it. After an error the leader is looked up again next time.
//
// Batch.Next passes only offsets that were read or are proven to hold no record. An empty response
// without such proof is ErrEmptyResponse.
func (c *Cursor) Fetch(ctx context.Context, position int64) (Batch, error) {
	b, err := c.fetch(ctx, position)
	if err != nil {
		c.rest = nil
		c.forget(err)
		return Batch{}, err
	}
	return b, nil
}

// forget makes the next request look the leader up, since this one failed.
func (c *Cursor) forget(err error) {
	if !errors.Is(err, ErrThrottled) {
		c.known, c.refused = false, true
	}
}

func (c *Cursor) fetch(ctx context.Context, position int64) (Batch, error) {
	rp := c.rest
	c.rest = nil
	if rp == nil || rp.position != position {
		var err error
		if rp, err = c.next(ctx, position); err != nil {
			return Batch{}, err
		}
		if after := lastOffset(rp.RecordBatches) + 1; c.aheadCtx != nil && after > position && after < rp.LastStableOffset {
			c.ahead = c.send(after)
		}
	}
	part, rest := split(rp.RecordBatches)
	b := Batch{
		Bytes:            len(part),
		Empty:            len(part) == 0,
		HighWatermark:    rp.HighWatermark,
		LastStableOffset: rp.LastStableOffset,
		LogStart:         rp.LogStartOffset,
		Leader:           rp.leader,
		Epoch:            rp.epoch,
	}
	if b.Empty { // Asked again for what it does not have, it may lead no more without having heard of it.
		c.known, c.lacks = c.known && c.lacks != position, position
	}
	end := rp.LastStableOffset
	if c.raw {
		end = rp.HighWatermark
	}
	if b.Empty && position < end {
		if position < rp.LogStartOffset {
			return Batch{}, kerr.OffsetOutOfRange
		}
		var err error
		b.Next, err = c.skipEmpty(ctx, rp, end)
		b.Gap, b.Empty = true, b.Next == end
		return b, err
	}
	rp.RecordBatches = part
	opts := c.decoding(position, kgo.ReadCommitted())
	if c.raw {
		opts.IsolationLevel, opts.KeepControlRecords = kgo.ReadUncommitted(), true
	}
	if c.buffers != nil {
		opts.Pools = []kgo.Pool{c.buffers}
	}
	var read func(kgo.FetchBatchMetrics)
	if len(c.hooks) > 0 {
		read = func(m kgo.FetchBatchMetrics) {
			for _, h := range c.hooks {
				h.OnFetchBatchRead(kgo.BrokerMetadata{NodeID: rp.leader}, c.topic.Name, c.partition, m)
			}
		}
	}
	fp, next := kgo.ProcessFetchPartition(opts, rp.FetchResponseTopicPartition, c.inflate, read)
	if c.buffers != nil {
		b.release = c.buffers.settle()
	}
	if fp.Err != nil {
		return Batch{}, fmt.Errorf("the batch after offset %d cannot be read: %w", position, fp.Err)
	}
	b.Records, b.Next = fp.Records, max(next, position)
	b.Last, b.Gap = coverage(part, position, b.Next)
	if len(rest) > 0 && b.Next > lastOffset(part) { // else kgo has taken a batch for cut off: it is asked for again
		rp.AbortedTransactions = stillAborted(rp.AbortedTransactions, part)
		rp.RecordBatches, rp.position = rest, b.Next
		c.rest = rp
	}
	return b, nil
}

func (c *Cursor) decoding(position int64, level kgo.IsolationLevel) kgo.ProcessFetchPartitionOpts {
	return kgo.ProcessFetchPartitionOpts{Offset: position, IsolationLevel: level, Topic: c.topic.Name, Partition: c.partition, DisableCRCValidation: c.unchecked}
}

// next returns what was asked for ahead, if it was for this position, or asks
// now.
func (c *Cursor) next(ctx context.Context, position int64) (*response, error) {
	if ahead := c.ahead; ahead != nil {
		c.ahead = nil
		if ahead.position == position {
			select {
			case <-ahead.done:
				return ahead.answer, ahead.err
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
	}
	if !c.known && !c.pinned {
		if err := c.locate(ctx); err != nil {
			return nil, err
		}
	}
	return ask(ctx, c.cl, c.leader, c.fetchRequest(position))
}

// send asks for a position in the background.
func (c *Cursor) send(position int64) *request {
	r := &request{position: position, done: make(chan struct{})}
	req, leader := c.fetchRequest(position), c.leader
	c.underWay.Go(func() {
		defer close(r.done)
		r.answer, r.err = ask(c.aheadCtx, c.cl, leader, req)
	})
	return r
}

// fetchRequest carries the leader epoch that the cursor knows, and a leader of
// another one refuses it.
//
// Its limit is the partition's. The one for the whole answer is out of reach, which costs
// nothing; kfake leaves the list of aborted transactions out of an answer that reaches it.
func (c *Cursor) fetchRequest(position int64) *kmsg.FetchRequest {
	r := kmsg.NewPtrFetchRequest()
	r.MinBytes, r.MaxBytes, r.IsolationLevel, r.SessionEpoch = 1, math.MaxInt32, 1, -1
	if c.raw {
		r.IsolationLevel = 0
	}
	t := kmsg.NewFetchRequestTopic()
	t.Topic, t.TopicID = c.topic.Name, c.topic.ID
	p := kmsg.NewFetchRequestTopicPartition()
	p.Partition, p.FetchOffset, p.PartitionMaxBytes, p.CurrentLeaderEpoch = c.partition, position, min(c.maxBytes, c.readable), c.epoch
	t.Partitions = append(t.Partitions, p)
	r.Topics = append(r.Topics, t)
	return r
}

// ask sends one fetch of one partition. What is done about an answer:
//
//   - No topics: the broker enforces a quota. kgo keeps to the throttle time by itself, on the
//     same connection (KIP-219); ErrThrottled.
//   - PreferredReadReplica: the broker has read nothing, whatever the bounds beside it say
//     (KIP-392). It is asked again in a way that has no such answer. The replica may be
//     behind, or fail, and the leader's bounds are what a recovery counts on.
//   - An error, whatever its code: returned, and the leader is looked up next. CurrentLeader
//     would save that; one look-up after a move is nothing.
//   - Other partitions than the one asked for: left alone.
//   - Batches that do not reach the position: no progress, which is for the caller to notice.
//   - AbortedTransactions, in any order: kgo's decoding leaves out their records.
//   - DivergingEpoch, SnapshotID, the session: only for who asks for them.
func ask(ctx context.Context, cl *kgo.Client, leader int32, r *kmsg.FetchRequest) (*response, error) {
	rp, err := roundTrip(ctx, cl, leader, r, addressed(r))
	if err == nil && rp.PreferredReadReplica >= 0 {
		rp, err = roundTrip(ctx, cl, leader, r, unredirected{r})
	}
	if err != nil {
		return nil, err
	}
	asked := r.Topics[0].Partitions[0]
	return &response{rp, leader, asked.CurrentLeaderEpoch, asked.FetchOffset}, nil
}

// addressed returns r in a version that fits its topic, which may have no ID.
func addressed(r *kmsg.FetchRequest) kmsg.Request {
	if r.Topics[0].TopicID == ([16]byte{}) {
		return named{r}
	}
	return r
}

// named is a fetch of the last version that goes by the topic's name. Brokers whose inter.broker.protocol.version was
// left below 2.8 give topics no ids, and say all the same that they speak newer ones.
type named struct{ *kmsg.FetchRequest }

func (named) MaxVersion() int16 { return 12 }

// unredirected is a fetch of the last version that the leader always answers itself. Even
// without a rack in the request, newer ones may be sent elsewhere by a replica.selector.class
// of the operator's. It names the topic; the request before it had the topic's id checked.
type unredirected struct{ *kmsg.FetchRequest }

func (unredirected) MaxVersion() int16 { return 10 }

// roundTrip sends r, in the form of as, and finds its partition in the answer.
func roundTrip(ctx context.Context, cl *kgo.Client, leader int32, r *kmsg.FetchRequest, as kmsg.Request) (*kmsg.FetchResponseTopicPartition, error) {
	partitions, err := exchange(ctx, cl, leader, r, as)
	if err != nil {
		return nil, err
	}
	asked := &r.Topics[0]
	for _, rp := range partitions {
		if rp.Partition == asked.Partitions[0].Partition {
			return rp, kerr.ErrorForCode(rp.ErrorCode)
		}
	}
	return nil, fmt.Errorf("the Fetch response omits partition %d of %s", asked.Partitions[0].Partition, asked.Topic)
}

// exchange sends r, in the form of as, and returns the partitions of its topic in the response.
func exchange(ctx context.Context, cl *kgo.Client, leader int32, r *kmsg.FetchRequest, as kmsg.Request) (partitions []*kmsg.FetchResponseTopicPartition, err error) {
	kresp, err := cl.Broker(int(leader)).Request(ctx, as)
	if err != nil {
		return nil, err
	}
	resp := kresp.(*kmsg.FetchResponse)
	if err := kerr.ErrorForCode(resp.ErrorCode); err != nil {
		return nil, err
	}
	if len(resp.Topics) == 0 {
		return nil, ErrThrottled
	}
	asked := &r.Topics[0]
	for i := range resp.Topics {
		t := &resp.Topics[i]
		if resp.Version < 13 && t.Topic != asked.Topic || resp.Version >= 13 && t.TopicID != asked.TopicID {
			continue
		}
		for j := range t.Partitions {
			partitions = append(partitions, &t.Partitions[j])
		}
	}
	return partitions, nil
}

// TxnStatus is what became of a record that was produced in a transaction.
type TxnStatus int

const (
	Open      TxnStatus = iota // its transaction is not over
	Committed                  // read_committed readers see it
	Aborted                    // it is there, and they do not
	Gone                       // it is not there any more
)

// TxnStatus looks at the record of an offset.
func (c *Cursor) TxnStatus(ctx context.Context, offset int64) (TxnStatus, error) {
	rp, err := c.next(ctx, offset)
	if err != nil {
		c.forget(err)
		return Open, err
	}
	if rp.LastStableOffset <= offset {
		return Open, nil
	}
	// Below the last stable offset a read_committed fetch holds the aborted
	// records too, beside the list of what was aborted.
	for _, seen := range []struct {
		level kgo.IsolationLevel
		fate  TxnStatus
	}{{kgo.ReadCommitted(), Committed}, {kgo.ReadUncommitted(), Aborted}} {
		fp, _ := kgo.ProcessFetchPartition(c.decoding(offset, seen.level), rp.FetchResponseTopicPartition, c.inflate, nil)
		if fp.Err != nil {
			return Open, fmt.Errorf("the batch at offset %d cannot be read: %w", offset, fp.Err)
		}
		if len(fp.Records) > 0 && fp.Records[0].Offset == offset {
			return seen.fate, nil
		}
	}
	if lastOffset(rp.RecordBatches) < offset {
		if _, err := c.skipEmpty(ctx, rp, rp.LastStableOffset); err != nil {
			return Open, err
		}
	}
	return Gone, nil
}

// locate finds the partition's leader: in kgo's cache, and past it after an error.
func (c *Cursor) locate(ctx context.Context) error {
	maxAge := time.Duration(0) // as the client's options say
	if c.refused {
		maxAge = 1
	}
	t, _, err := wire.Describe(ctx, c.cl, c.topic.Name, maxAge)
	if err != nil {
		return err
	}
	if none := [16]byte{}; t.TopicID != none && c.topic.ID != none && t.TopicID != c.topic.ID {
		return ErrRecreated
	}
	for _, p := range t.Partitions {
		if p.Partition != c.partition {
			continue
		}
		if p.Leader < 0 {
			return kerr.LeaderNotAvailable
		}
		c.topic.ID = t.TopicID // for a cursor that was made with the name alone
		// Leaders refuse an epoch that is newer than theirs, so one that was followed by another is not gone back to.
		// Without topic ids it may be another topic, whose epochs begin anew.
		if c.leader = p.Leader; p.LeaderEpoch > c.epoch || t.TopicID == ([16]byte{}) {
			c.epoch = p.LeaderEpoch
		}
		c.known, c.refused = true, false
		return nil
	}
	return kerr.UnknownTopicOrPartition
}
