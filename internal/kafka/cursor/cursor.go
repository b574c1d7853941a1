// Package cursor reads one partition with exact positions.
//
// A kgo consumer returns only records, so its caller cannot tell how far it has read past commit
// markers, aborted batches or compacted offsets. A Cursor sends its own fetch requests, and reports
// the offset after everything that the broker returned, together with the log's bounds. It never
// skips an offset without proof that the offset holds no record to return.
package cursor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Cursor fetches one partition, read_committed unless Raw, from its leader. It is not
// safe for concurrent use. Its client should consume nothing: a broker answers
// the requests of one connection in order, so a consumer's long poll on it
// would hold each fetch up.
type Cursor struct {
	cl        *kgo.Client
	topic     wire.Topic // lookUpLeader adds the ID if the caller has given only the name
	partition int32
	maxBytes  int32 // the fetch size that the caller wants
	readLimit int32 // the largest fetch size that fits kgo.BrokerMaxReadBytes and maxResponseBytes

	throttling *wire.Throttling // lowers the fetch size under a quota

	// Where fetches go. lookUpLeader or Pin sets the leader and its epoch.
	leader        int32 // the broker ID
	epoch         int32 // the leader epoch; -1 if unknown
	leaderKnown   bool  // false if the next fetch must look the leader up first
	pinned        bool  // the caller sets the leader, so there are no lookups
	lastEmptyAt   int64 // the position of the last empty response, or -1; a second one there causes a lookup
	metadataStale bool  // a request failed, so the next leader lookup bypasses kgo's cache

	// How responses are decoded.
	decompressor kgo.Decompressor         // the user's, or else the default without kgo's limit on a batch
	skipCRC      bool                     // kgo.DisableFetchCRCValidation is set
	raw          bool                     // set by Raw: return uncommitted records and control records too
	buffers      *buffers                 // recycles the memory of released batches; nil unless Reuse was called
	hooks        []kgo.HookFetchBatchRead // the client's hooks, which are called for each decoded batch

	undecoded *response // the undecoded remainder of the last response, or nil
	tally     tally     // the sizes of the log's batches, added up over several fetches to prove that the log has no more

	// Reading ahead. The goroutine of a request writes only its own prefetch.
	aheadCtx   context.Context // the context of the requests; nil unless ReadAhead was called
	prefetched *prefetch       // the request for the next response, or nil
	inFlight   sync.WaitGroup  // counts the read-ahead requests, including abandoned ones
}

// prefetch is a read-ahead request. Its result is valid once done is closed.
type prefetch struct {
	position int64
	done     chan struct{}
	response *response
	err      error
}

// response is one partition of a fetch response, with the leader that sent it.
type response struct {
	*kmsg.FetchResponseTopicPartition
	leader, epoch int32
	position      int64 // the next offset to decode; initially the fetch offset
}

// New returns a cursor that requests about maxBytes per fetch. It uses the client's decompressor,
// CRC setting and batch hooks.
func New(cl *kgo.Client, topic wire.Topic, partition, maxBytes int32) *Cursor {
	c := &Cursor{
		cl:           cl,
		topic:        topic,
		partition:    partition,
		maxBytes:     maxBytes,
		throttling:   wire.ThrottlingOf(cl),
		epoch:        -1,
		lastEmptyAt:  -1,
		decompressor: defaultDecompressor,
	}

	d, _ := cl.OptValue(kgo.WithDecompressor).(kgo.Decompressor)
	isCustom := d != nil && reflect.TypeOf(d) != reflect.TypeOf(defaultDecompressor)
	if isCustom {
		c.decompressor = d
	}

	// kgo closes the connection if a response exceeds BrokerMaxReadBytes. Leave room for the response's
	// other fields.
	c.readLimit, _ = cl.OptValue(kgo.BrokerMaxReadBytes).(int32)
	c.readLimit = min(c.readLimit, maxResponseBytes)
	c.readLimit -= c.readLimit / 8

	c.skipCRC, _ = cl.OptValue(kgo.DisableFetchCRCValidation).(bool)
	hooks, _ := cl.OptValue(kgo.WithHooks).([]kgo.Hook)
	for _, h := range hooks {
		if h, ok := h.(kgo.HookFetchBatchRead); ok {
			c.hooks = append(c.hooks, h)
		}
	}
	return c
}

// defaultDecompressor is kgo's decompressor without the kgo.MaxDecompressBatchBytes limit. That
// limit guards against untrusted input, and could make acknowledged snapshots unreadable.
var defaultDecompressor = kgo.DefaultDecompressor()

// Raw makes Fetch return everything up to the high watermark, including control records and the
// records of open and aborted transactions. It returns c.
func (c *Cursor) Raw() *Cursor {
	c.raw = true
	return c
}

// Reuse makes Fetch recycle the kgo.Record structs of released batches, and their
// decompression buffers. The output of a user's decompressor is never recycled, because the cursor
// does not own it. It returns c.
func (c *Cursor) Reuse() *Cursor {
	c.buffers = new(buffers)
	if c.decompressor == defaultDecompressor {
		c.decompressor = newPooledDecompressor(c.buffers)
	}
	return c
}

func (c *Cursor) SetMaxBytes(maxBytes int32) { c.maxBytes = maxBytes }

// ReadAhead makes Fetch send the next request before it returns, so that the broker and the caller
// work concurrently. ctx must outlive all calls of Fetch. stop cancels the requests in flight and
// waits for them.
func (c *Cursor) ReadAhead(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	c.aheadCtx = ctx
	return func() {
		cancel()
		c.inFlight.Wait()
	}
}

// Batch is one decoded part of a fetch response. It may span several Kafka record batches.
type Batch struct {
	Records []*kgo.Record // only committed records, unless Raw; the caller owns them until Release
	Next    int64         // the position after everything in the part
	Bytes   int           // size before decompression
	Empty   bool          // the log has nothing readable at or after the position
	Gap     bool          // some offset below Next has no record, marker or aborted record
	Last    Fingerprint   // the last record batch below Next, if the part has one

	HighWatermark    int64
	LastStableOffset int64
	LogStart         int64

	Leader int32 // broker ID
	Epoch  int32 // leader epoch; -1 if the brokers do not report it

	release func()
}

// Release returns the records' memory to a cursor that was set to Reuse it. Call it at most once,
// from any goroutine. A batch that is not released is garbage collected.
func (b Batch) Release() {
	if b.release != nil {
		b.release()
	}
}

// ErrThrottled means that the broker returned no data in order to enforce a quota. The fetch can be
// retried.
var ErrThrottled = errors.New("the broker throttled the fetch to enforce a quota")

// ErrRecreated means that the topic's ID has changed, so the records read so far belong to a deleted
// log.
var ErrRecreated = errdefs.Mark(errdefs.Permanent, errors.New("the topic was deleted and recreated during the read"))

// Fetch returns the records from position on, without waiting for new ones. To bound memory, each
// call decodes one part of a response, and a new response is fetched when that one is used up. After
// an error, the next call looks up the leader again.
//
// Batch.Next passes only offsets that were read or are proven to hold no record. An empty response
// without such proof is ErrEmptyResponse.
func (c *Cursor) Fetch(ctx context.Context, position int64) (Batch, error) {
	b, err := c.fetch(ctx, position)
	if err != nil {
		c.undecoded = nil
		c.invalidateLeader(err)
		return Batch{}, err
	}
	return b, nil
}

func (c *Cursor) invalidateLeader(err error) {
	if !errors.Is(err, ErrThrottled) {
		c.leaderKnown = false
		c.metadataStale = true
	}
}

// fetch decodes the next records from position on. It decodes a large response in several parts, one per call,
// and keeps the undecoded rest in c.undecoded.
func (c *Cursor) fetch(ctx context.Context, position int64) (Batch, error) {
	rp, err := c.responseAt(ctx, position)
	if err != nil {
		return Batch{}, err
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
	if b.Empty {
		// After two empty responses at one position, check the leader: it may not know that it was replaced.
		if c.lastEmptyAt == position {
			c.leaderKnown = false
		}
		c.lastEmptyAt = position
	}

	// An empty response below the readable end does not prove that those offsets have no records; see empty.go.
	end := rp.LastStableOffset
	if c.raw {
		end = rp.HighWatermark
	}
	if b.Empty && position < end {
		if position < rp.LogStartOffset {
			return Batch{}, kerr.OffsetOutOfRange
		}
		b.Next, err = c.skipEmpty(ctx, rp, end)
		b.Gap = true
		b.Empty = b.Next == end
		return b, err
	}

	rp.RecordBatches = part
	fp, next := c.decode(rp, position)
	if c.buffers != nil {
		b.release = c.buffers.finishPart()
	}
	if fp.Err != nil {
		return Batch{}, errdefs.Mark(errdefs.Suspect, fmt.Errorf("the batch after offset %d cannot be read: %w", position, errdefs.WithoutSeekAdvice(fp.Err)))
	}
	b.Records = fp.Records
	b.Next = max(next, position)
	b.Last, b.Gap = lastBatchAndGap(part, position, b.Next)

	// Keep the rest for the next call. If kgo stopped within the part, it treated a batch as incomplete, and that
	// batch must be fetched again.
	if len(rest) > 0 && b.Next > lastOffset(part) {
		rp.AbortedTransactions = dropEndedAborts(rp.AbortedTransactions, part)
		rp.RecordBatches = rest
		rp.position = b.Next
		c.undecoded = rp
	}
	return b, nil
}

// responseAt returns the rest of the last response if that continues at position, and otherwise a new response.
// With ReadAhead, it then requests the one after that.
func (c *Cursor) responseAt(ctx context.Context, position int64) (*response, error) {
	rest := c.undecoded
	c.undecoded = nil
	if rest != nil && rest.position == position {
		return rest, nil
	}

	rp, err := c.nextResponse(ctx, position)
	if err != nil {
		return nil, err
	}

	after := lastOffset(rp.RecordBatches) + 1
	hasMore := after > position && after < rp.LastStableOffset
	if c.aheadCtx != nil && hasMore {
		c.prefetched = c.startPrefetch(after)
	}
	return rp, nil
}

// decode returns a response's records from position on, and the offset after them. It calls the client's batch hooks.
func (c *Cursor) decode(rp *response, position int64) (kgo.FetchPartition, int64) {
	opts := c.decodeOptions(position, kgo.ReadCommitted())
	if c.raw {
		opts.IsolationLevel = kgo.ReadUncommitted()
		opts.KeepControlRecords = true
	}
	if c.buffers != nil {
		opts.Pools = []kgo.Pool{c.buffers}
	}

	var onBatch func(kgo.FetchBatchMetrics)
	if len(c.hooks) > 0 {
		onBatch = func(m kgo.FetchBatchMetrics) {
			for _, h := range c.hooks {
				h.OnFetchBatchRead(kgo.BrokerMetadata{NodeID: rp.leader}, c.topic.Name, c.partition, m)
			}
		}
	}
	return kgo.ProcessFetchPartition(opts, rp.FetchResponseTopicPartition, c.decompressor, onBatch)
}

func (c *Cursor) decodeOptions(position int64, level kgo.IsolationLevel) kgo.ProcessFetchPartitionOpts {
	return kgo.ProcessFetchPartitionOpts{
		Offset:               position,
		IsolationLevel:       level,
		Topic:                c.topic.Name,
		Partition:            c.partition,
		DisableCRCValidation: c.skipCRC,
	}
}

// nextResponse returns the read-ahead response if it is for position, and otherwise sends a fetch.
func (c *Cursor) nextResponse(ctx context.Context, position int64) (*response, error) {
	if ahead := c.prefetched; ahead != nil {
		c.prefetched = nil
		if ahead.position == position {
			select {
			case <-ahead.done:
				return ahead.response, ahead.err
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
	}

	if !c.leaderKnown && !c.pinned {
		if err := c.lookUpLeader(ctx); err != nil {
			return nil, err
		}
	}
	return sendFetch(ctx, c.cl, c.leader, c.fetchRequest(position))
}

// startPrefetch fetches from position in the background.
func (c *Cursor) startPrefetch(position int64) *prefetch {
	r := &prefetch{position: position, done: make(chan struct{})}

	// The cursor's leader and epoch may change while the request is in flight.
	req := c.fetchRequest(position)
	leader := c.leader
	c.inFlight.Go(func() {
		defer close(r.done)
		r.response, r.err = sendFetch(c.aheadCtx, c.cl, leader, req)
	})
	return r
}

// maxResponseBytes is the limit in a fetch request without a quota. It is the default of Kafka's consumers, and some brokers do not allow
// much more. A broker still returns a first batch that is larger.
const maxResponseBytes = 50 << 20

// Isolation levels of a fetch request.
const (
	readUncommitted = 0
	readCommitted   = 1
)

// fetchRequest builds a request with the cursor's leader epoch, so that a broker at another epoch
// rejects it.
//
// The partition's limit decides the size of the response, because it does not exceed the request's limit.
func (c *Cursor) fetchRequest(position int64) *kmsg.FetchRequest {
	limit := min(maxResponseBytes, c.throttling.FetchLimit(c.leader))

	p := kmsg.NewFetchRequestTopicPartition()
	p.Partition = c.partition
	p.FetchOffset = position
	p.PartitionMaxBytes = min(c.maxBytes, c.readLimit, limit)
	p.CurrentLeaderEpoch = c.epoch

	t := kmsg.NewFetchRequestTopic()
	t.Topic = c.topic.Name
	t.TopicID = c.topic.ID
	t.Partitions = append(t.Partitions, p)

	r := kmsg.NewPtrFetchRequest()
	r.MinBytes = 1
	r.MaxBytes = limit
	r.SessionEpoch = -1 // no fetch session
	r.IsolationLevel = readCommitted
	if c.raw {
		r.IsolationLevel = readUncommitted
	}
	r.Topics = append(r.Topics, t)
	return r
}

// sendFetch sends a fetch for one partition. The response is handled as follows:
//
//   - No topics: ErrThrottled. kgo itself waits out the throttle time on that connection (KIP-219).
//   - PreferredReadReplica (KIP-392): the broker read nothing, whatever bounds it reports. The fetch
//     is repeated as a leaderOnlyFetch, because a replica may lag or fail, and recovery relies on
//     the leader's bounds.
//   - Any error code: returned. CurrentLeader is ignored, since one lookup per leader change is
//     cheap.
//   - Other partitions: ignored.
//   - Batches that end below the position: returned; the caller detects the lack of progress.
//   - AbortedTransactions, in any order: kgo drops their records when it decodes.
//   - DivergingEpoch, SnapshotID and fetch sessions: never requested.
func sendFetch(ctx context.Context, cl *kgo.Client, leader int32, r *kmsg.FetchRequest) (*response, error) {
	rp, err := fetchPartition(ctx, cl, leader, r, versionForTopic(r))
	if err == nil && rp.PreferredReadReplica >= 0 {
		rp, err = fetchPartition(ctx, cl, leader, r, leaderOnlyFetch{r})
	}
	if err != nil {
		return nil, err
	}

	requested := r.Topics[0].Partitions[0]
	return &response{
		FetchResponseTopicPartition: rp,
		leader:                      leader,
		epoch:                       requested.CurrentLeaderEpoch,
		position:                    requested.FetchOffset,
	}, nil
}

// versionForTopic returns r, as a fetchByName if its topic has no ID.
func versionForTopic(r *kmsg.FetchRequest) kmsg.Request {
	if r.Topics[0].TopicID == ([16]byte{}) {
		return fetchByName{r}
	}
	return r
}

// fetchByName caps a fetch at the last version that identifies topics by name. Brokers with an
// inter.broker.protocol.version below 2.8 assign no topic IDs, but still advertise newer versions.
type fetchByName struct{ *kmsg.FetchRequest }

const lastVersionByName = 12

func (fetchByName) MaxVersion() int16 { return lastVersionByName }

// leaderOnlyFetch caps a fetch at the last version that the leader always serves itself. A custom
// replica.selector.class can redirect newer versions even if they name no rack. This version has no
// topic ID, but the redirected request before it has verified the ID.
type leaderOnlyFetch struct{ *kmsg.FetchRequest }

func (leaderOnlyFetch) MaxVersion() int16 { return 10 }

// fetchPartition is like fetchPartitions for a request with one partition. It also returns that
// partition's error.
func fetchPartition(
	ctx context.Context, cl *kgo.Client, leader int32, r *kmsg.FetchRequest, versioned kmsg.Request,
) (*kmsg.FetchResponseTopicPartition, error) {
	partitions, err := fetchPartitions(ctx, cl, leader, r, versioned)
	if err != nil {
		return nil, err
	}

	requested := &r.Topics[0]
	for _, rp := range partitions {
		if rp.Partition == requested.Partitions[0].Partition {
			return rp, kerr.ErrorForCode(rp.ErrorCode)
		}
	}
	return nil, fmt.Errorf("the Fetch response omits partition %d of %s", requested.Partitions[0].Partition, requested.Topic)
}

// wasBehindFailedRequest reports whether kgo has failed a request only because an earlier one has ended the connection, as a
// canceled fetch of another caller does. That error is not exported, and is the retriable one without a cause in the network.
func wasBehindFailedRequest(err error) bool {
	_, isNetworkError := errors.AsType[net.Error](err)
	return kgo.IsRetryableBrokerErr(err) && !isNetworkError && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF)
}

// fetchPartitions sends versioned, which is r or a version-capped wrapper of it, and returns the
// response's partitions of r's topic.
func fetchPartitions(
	ctx context.Context, cl *kgo.Client, leader int32, r *kmsg.FetchRequest, versioned kmsg.Request,
) (partitions []*kmsg.FetchResponseTopicPartition, err error) {
	kresp, err := cl.Broker(int(leader)).Request(ctx, versioned)
	if wasBehindFailedRequest(err) && ctx.Err() == nil {
		kresp, err = cl.Broker(int(leader)).Request(ctx, versioned)
	}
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

	requested := &r.Topics[0]
	for i := range resp.Topics {
		t := &resp.Topics[i]
		matches := t.TopicID == requested.TopicID
		if resp.Version <= lastVersionByName {
			matches = t.Topic == requested.Topic
		}
		if !matches {
			continue
		}
		for j := range t.Partitions {
			partitions = append(partitions, &t.Partitions[j])
		}
	}
	return partitions, nil
}

// Pin sets the leader and its epoch. From then on the cursor does not look them up itself.
func (c *Cursor) Pin(leader, epoch int32) {
	c.leader = leader
	c.epoch = epoch
	c.pinned = true
	c.undecoded = nil
}

// MaxPollBytes returns the limit for the sum of Want.MaxBytes. It leaves room for one large batch within
// kgo.BrokerMaxReadBytes.
func (c *Cursor) MaxPollBytes() int32 { return c.readLimit / 2 }

// Use makes the next Fetch decode a result of Poll, if that is usable, instead of sending a request.
func (c *Cursor) Use(p Polled) { c.undecoded = p.response }

// Buffered reports whether a part of the last response is still to be returned by Fetch.
func (c *Cursor) Buffered() bool { return c.undecoded != nil }

// BatchAt returns the batch that spans an offset, or the zero Fingerprint if compaction removed it. The cursor must be
// pinned. Errors are those of Fetch.
func (c *Cursor) BatchAt(ctx context.Context, offset int64) (Fingerprint, error) {
	rp, err := c.fetchUncommitted(ctx, offset, 1)
	if err != nil {
		return Fingerprint{}, err
	}
	for h := range headers(rp.RecordBatches) {
		if h.first > offset {
			return Fingerprint{}, nil
		}
		if h.last >= offset {
			return h.fingerprint(), nil
		}
	}

	// No batch reaches the offset. That counts as compaction only if skipEmpty can prove it.
	if offset >= rp.HighWatermark {
		return Fingerprint{}, fmt.Errorf("offset %d is not below the leader's high watermark %d", offset, rp.HighWatermark)
	}
	_, err = c.skipEmpty(ctx, rp, rp.HighWatermark)
	return Fingerprint{}, err
}

// TxnStatus is the outcome of the transaction that produced a record.
type TxnStatus int

const (
	Open      TxnStatus = iota // the record is not below the last stable offset yet
	Committed                  // read_committed consumers see the record
	Aborted                    // the record is in the log, but hidden from read_committed consumers
	Gone                       // the record is no longer in the log
)

// AnyProducer is the ProducerID with which TxnStatus and FindMarker accept any record at an offset.
const AnyProducer = -1

// isProduced reports whether a fetched record is the one that was produced. After a truncation, another record can have its offset.
func isProduced(fetched, produced *kgo.Record) bool {
	sameProducer := fetched.ProducerID == produced.ProducerID && fetched.ProducerEpoch == produced.ProducerEpoch
	return fetched.Offset == produced.Offset && (sameProducer || produced.ProducerID == AnyProducer)
}

// TxnStatus fetches a produced record of the cursor's partition, and returns the outcome of its transaction.
func (c *Cursor) TxnStatus(ctx context.Context, produced *kgo.Record) (TxnStatus, error) {
	offset := produced.Offset
	rp, err := c.nextResponse(ctx, offset)
	if err != nil {
		c.invalidateLeader(err)
		return Open, err
	}
	if rp.LastStableOffset <= offset {
		return Open, nil
	}

	// A read_committed response also contains the aborted records, which the client filters out. So it
	// can be decoded at both isolation levels.
	views := []struct {
		level  kgo.IsolationLevel
		status TxnStatus
	}{
		{kgo.ReadCommitted(), Committed},
		{kgo.ReadUncommitted(), Aborted},
	}
	for _, view := range views {
		fp, _ := kgo.ProcessFetchPartition(c.decodeOptions(offset, view.level), rp.FetchResponseTopicPartition, c.decompressor, nil)
		if fp.Err != nil {
			return Open, errdefs.Mark(errdefs.Suspect, fmt.Errorf("the batch at offset %d cannot be read: %w", offset, errdefs.WithoutSeekAdvice(fp.Err)))
		}
		if len(fp.Records) > 0 && isProduced(fp.Records[0], produced) {
			return view.status, nil
		}
	}

	// A batch that reaches the offset proves that the record is gone. An empty response needs another proof.
	if lastOffset(rp.RecordBatches) < offset {
		if _, err := c.skipEmpty(ctx, rp, rp.LastStableOffset); err != nil {
			return Open, err
		}
	}
	return Gone, nil
}

// lookUpLeader finds the partition's leader. It uses kgo's metadata cache unless a request has
// failed.
func (c *Cursor) lookUpLeader(ctx context.Context) error {
	maxAge := time.Duration(0) // the client's own limit
	if c.metadataStale {
		maxAge = time.Nanosecond
	}
	t, _, err := wire.Describe(ctx, c.cl, c.topic.Name, maxAge)
	if err != nil {
		return err
	}

	var noID [16]byte
	hasOtherID := t.TopicID != noID && c.topic.ID != noID && t.TopicID != c.topic.ID
	if hasOtherID {
		return ErrRecreated
	}

	for _, p := range t.Partitions {
		if p.Partition != c.partition {
			continue
		}
		if p.Leader < 0 {
			return kerr.LeaderNotAvailable
		}

		c.topic.ID = t.TopicID // the cursor may have been created with only the topic's name
		c.leader = p.Leader
		c.leaderKnown = true
		c.metadataStale = false

		// Never lower the epoch: a former leader then rejects the fetch, even if stale metadata names it.
		// Without topic IDs a lower epoch is accepted, because the topic may have been recreated.
		if p.LeaderEpoch > c.epoch || t.TopicID == noID {
			c.epoch = p.LeaderEpoch
		}
		return nil
	}
	return kerr.UnknownTopicOrPartition
}
