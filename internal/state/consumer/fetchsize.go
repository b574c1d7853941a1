package consumer

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// A partition gets one fetch per round trip, so the fetch size limits its throughput. The Poller raises
// that size as far as the memory of the decoded records allows.
const (
	minFetchBytes     = 16 << 10
	defaultFetchBytes = 1 << 20 // kgo's default, and Kafka's default limit for a batch
	maxFetchBytes     = 8 << 20
	// maxFetchMemory is the most that one fetch for a partition takes from the budget.
	maxFetchMemory = 16 << 20
	// assumedExpansion applies until records have been measured. It is that of small records.
	assumedExpansion = 8
	// batchHeaderBytes is the size of a record batch without its records.
	batchHeaderBytes = 61
)

// fetchLimits is what the budget and the options allow a module's next fetches.
type fetchLimits struct {
	inputs                    int // how many are expected to return records; positive
	inputMemory, moduleMemory int // see budget.Budget.FetchShare
	responseBytes             int // kgo.FetchMaxBytes
	minBytes                  int // kgo.FetchMinBytes; a smaller fetch would take kgo.FetchMaxWait despite a backlog
}

// sizes returns the bytes to request for each partition and from each broker. expansion is the memory that a fetched byte
// takes once it is decoded, or 0 if that is unknown.
//
// A partition's size stays above batchBytes, because a response has at most one batch that exceeds it. The size of the
// response then makes the partitions take turns. A raised size does not fill responseBytes, because
// kgo.BrokerMaxReadBytes may leave no room beyond it.
func (l fetchLimits) sizes(expansion float64, batchBytes int) (partition, response int) {
	onWire := func(memory int) int { return int(float64(memory) / cmp.Or(expansion, assumedExpansion)) }
	maxPartition := defaultFetchBytes
	if expansion > 0 {
		maxPartition = max(maxPartition, min(maxFetchBytes, l.responseBytes/2/l.inputs))
	}
	minPartition := max(min(batchBytes+batchBytes/8, defaultFetchBytes), min(minFetchBytes, onWire(minFetchBytes*assumedExpansion)), l.minBytes, 1)
	partition = min(max(onWire(min(l.inputMemory, maxFetchMemory)), minPartition), maxPartition, l.responseBytes)
	response = max(onWire(l.moduleMemory), partition)
	if partition > minPartition { // the partitions' sizes keep the budget, so leave room for those without a backlog
		response += response / 2
	}
	if partition > defaultFetchBytes {
		response = min(response, l.responseBytes/4*3)
	}
	return partition, min(response, l.responseBytes)
}

// decodingLimit returns the memory at which to stop decoding fetches that asked for partitionBytes. See sizes for expansion.
func (l fetchLimits) decodingLimit(expansion float64, partitionBytes int) int64 {
	perInput := int64(float64(partitionBytes) * cmp.Or(expansion, assumedExpansion))
	expected := int64(l.inputs) * perInput
	if expansion == 0 {
		// The minimum sizes of many inputs add up to more than the module's share. If the assumed expansion is far too low,
		// the first input in the response would take all of that.
		expected = min(expected, max(int64(l.moduleMemory), perInput))
	}

	return 2 * max(expected, int64(min(l.moduleMemory, maxFetchMemory)))
}

// fetchSizer measures how much fetched records expand, and sets the client's fetch size. Only the
// Poller's goroutine uses the fields that are not atomic, except for client.
type fetchSizer struct {
	client clientSizes

	fetchedBytes, decodedBytes    atomic.Int64 // bytes on the wire and in memory since the last sample
	largestBatch                  atomic.Int64 // on the wire, since the last sample
	partitionBytes, responseBytes atomic.Int32 // the sizes that resize has set
	minBytes                      atomic.Int32 // see fetchLimits

	// A size is a prediction, which fails if the records compress better. So decoding stops once the records that
	// wait for a poll exceed decodingLimit, and the rest is fetched again with a corrected size.
	unpolled      unpolledMemory
	decodingLimit atomic.Int64 // 0 if the user has chosen the size

	expansion         float64 // see fetchLimits.sizes; rises at once and falls slowly, because partitions differ
	batchBytes        int     // the size of a large batch; rises and falls in the same way
	inputMemory       int     // see fetchLimits
	maxPartitionBytes int     // the largest size that was set; 0 if the user has chosen the size
}

// OnFetchBatchRead implements kgo.HookFetchBatchRead. It measures each batch on the wire and in memory, for
// resize. If the records that wait for a poll exceed their memory limit, it shrinks the next fetch immediately.
func (p *Poller) OnFetchBatchRead(broker kgo.BrokerMetadata, _ string, _ int32, m kgo.FetchBatchMetrics) {
	memory := int64(m.UncompressedBytes + m.NumRecords*offsets.RecordOverhead)
	size := int64(m.CompressedBytes + batchHeaderBytes)
	p.sizer.fetchedBytes.Add(size)
	if size > p.sizer.largestBatch.Load() { // a lost update is made up by a later batch
		p.sizer.largestBatch.Store(size)
	}
	p.sizer.decodedBytes.Add(memory)
	wireSincePoll := p.sizer.unpolled.add(broker.NodeID, size, memory)
	if p.sizer.overLimit() {
		// kgo sends its next fetch during the poll, before the Poller can resize it.
		fitting := max(wireSincePoll/2, 2*int64(p.sizer.minBytes.Load()), 1)
		response := int32(min(fitting, int64(p.sizer.responseBytes.Load())))
		p.sizer.client.set(response, min(defaultFetchBytes, p.sizer.partitionBytes.Load(), response))
	}
}

// countHeaders adds the memory that OnFetchBatchRead cannot see.
func (s *fetchSizer) countHeaders(fetches kgo.Fetches) {
	headers := 0
	fetches.EachPartition(func(p kgo.FetchTopicPartition) {
		for _, r := range p.Records {
			headers += len(r.Headers)
		}
	})
	s.decodedBytes.Add(int64(headers) * wire.HeaderMemory)
}

func (s *fetchSizer) overLimit() bool {
	limit := s.decodingLimit.Load()
	return limit > 0 && s.unpolled.total.Load() > limit
}

// LimitDecoding returns the decompressor for the Poller's client, which wraps the given one.
func (p *Poller) LimitDecoding(d kgo.Decompressor) kgo.Decompressor {
	return limitedDecompressor{d, &p.sizer}
}

// errDecodingLimit ends the decoding of a response. kgo returns it together with a partition's earlier
// records, and fetches the failed batch again after a backoff.
var errDecodingLimit = errors.New("too many fetched records are waiting for a poll")

// limitedDecompressor fails while the sizer is over its limit. kgo has no other way to stop decoding.
type limitedDecompressor struct {
	kgo.Decompressor
	sizer *fetchSizer
}

func (d limitedDecompressor) Decompress(src []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	if d.sizer.overLimit() {
		return nil, errDecodingLimit
	}
	return d.Decompressor.Decompress(src, codec)
}

// resize sets the size of the next fetches, and the memory at which their decoding stops. It first updates two
// estimates: the memory that a fetched byte takes once decoded (expansion), and the size of a large batch. Both
// rise immediately but fall slowly, because partitions differ.
func (s *fetchSizer) resize(limits fetchLimits) {
	if s.decodedBytes.Load() >= defaultFetchBytes/2 { // a few records say little
		sample := float64(s.decodedBytes.Swap(0)) / float64(max(s.fetchedBytes.Swap(0), 1))
		s.expansion = max(sample, 0.9*s.expansion, 1)
		s.batchBytes = max(int(s.largestBatch.Swap(0)), s.batchBytes/10*9)
	}
	partition, response := limits.sizes(s.expansion, max(s.batchBytes, int(s.largestBatch.Load())))
	s.inputMemory = limits.inputMemory
	s.minBytes.Store(int32(limits.minBytes))
	s.partitionBytes.Store(int32(partition))
	s.responseBytes.Store(int32(response))
	s.maxPartitionBytes = max(s.maxPartitionBytes, partition)
	s.decodingLimit.Store(limits.decodingLimit(s.expansion, partition))
	s.client.set(int32(response), int32(partition))
}

// pollBytes returns the memory of the records that a handler gets from one Poll. It corresponds at most to a fetch of the
// default size, so that larger fetches do not lengthen the time between a handler's polls. It also follows the budget,
// because a flow may exceed its limit by one poll.
func (s *fetchSizer) pollBytes() int {
	switch share := max(s.inputMemory/2, minFetchBytes); {
	case s.maxPartitionBytes == 0:
		return math.MaxInt
	case s.maxPartitionBytes <= defaultFetchBytes:
		return share
	default:
		return min(share, int(s.expansion*defaultFetchBytes))
	}
}

// splitBatch divides a batch into parts with equal numbers of records and about partBytes each. They share no slice, which would
// keep the records of finished parts alive.
func splitBatch(b offsets.Batch, partBytes int) []offsets.Batch {
	n := min(max(int(math.Round(float64(b.Bytes)/float64(partBytes))), 1), len(b.Records))
	if n == 1 {
		return []offsets.Batch{b}
	}
	parts := make([]offsets.Batch, 0, n)
	for ; n > 0; n-- {
		records, bytes := len(b.Records)/n, b.Bytes/n
		parts = append(parts, offsets.Batch{Records: slices.Clone(b.Records[:records]), Bytes: bytes})
		b.Records, b.Bytes = b.Records[records:], b.Bytes-bytes
	}
	return parts
}

// OnBrokerWrite implements kgo.HookBrokerWrite. kgo fetches from a broker only when it no longer holds the previous response.
// If that response had only aborted records and no marker, kgo has dropped it without a poll.
func (p *Poller) OnBrokerWrite(broker kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if kmsg.Key(key) == kmsg.Fetch {
		p.sizer.unpolled.fetchSent(broker.NodeID)
	}
}
