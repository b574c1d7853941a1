package cursor

import (
	"encoding/binary"
	"iter"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// This file inspects record batches by their headers, without decoding their records.

// partBytes is the approximate decompressed size of a part: the batches of a response that are
// decoded together.
const partBytes = 512 << 10

// assumedCompressionRatio estimates the decompressed size of a batch when a response is split into
// parts.
const inflation = 8

// header is the fixed-size header of a record batch.
type header struct {
	size         int // bytes in the whole batch
	first        int64
	last         int64
	producer     int64
	maxTimestamp int64
	epoch        int32
	records      int32
	crc          uint32
	attributes   uint16
	compressed   bool
	control      bool
}

// readHeader parses the header of the first batch in data. ok is false if the batch is incomplete or
// has a format from before Apache Kafka 0.11.
func readHeader(in []byte) (h header, ok bool) {
	const (
		lengthAt     = 8
		epochAt      = 12
		magicAt      = 16
		crcAt        = 17
		attributesAt = 21
		lastDeltaAt  = 23
		maxTimeAt    = 35
		producerAt   = 43
		recordsAt    = 57
		headerSize   = 61
	)
	if len(in) < headerSize || in[magicAt] != 2 {
		return header{}, false
	}
	h.size = int(int32(binary.BigEndian.Uint32(in[lengthAt:]))) + lengthAt + 4
	if h.size < headerSize || h.size > len(in) {
		return header{}, false
	}
	attributes := binary.BigEndian.Uint16(in[attributesAt:])
	h.first = int64(binary.BigEndian.Uint64(in))
	h.last = h.first + int64(int32(binary.BigEndian.Uint32(in[lastDeltaAt:])))
	h.producer = int64(binary.BigEndian.Uint64(in[producerAt:]))
	h.maxTimestamp = int64(binary.BigEndian.Uint64(in[maxTimeAt:]))
	h.epoch = int32(binary.BigEndian.Uint32(in[epochAt:]))
	h.records = int32(binary.BigEndian.Uint32(in[recordsAt:]))
	h.crc, h.attributes = binary.BigEndian.Uint32(in[crcAt:]), attributes
	h.compressed = attributes&0b111 != 0
	h.control = attributes&0b10_0000 != 0
	return h, true
}

// headers iterates over the complete batches at the start of data.
func headers(in []byte) iter.Seq[header] {
	return func(yield func(header) bool) {
		for h, ok := readHeader(in); ok && yield(h); h, ok = readHeader(in) {
			in = in[h.size:]
		}
	}
}

// split returns the next part to decode, with at least one batch if data has any. rest is empty or
// begins with a complete batch. Old message formats are not split.
func split(in []byte) (part, rest []byte) {
	end, weight := 0, 0
	for weight < partBytes {
		h, ok := readHeader(in[end:])
		if !ok {
			if end == 0 {
				return in, nil
			}
			return in[:end], nil
		}
		end += h.size
		weight += h.size
		if h.compressed {
			weight += (inflation - 1) * h.size
		}
	}
	if _, ok := readHeader(in[end:]); !ok {
		return in[:end], nil
	}
	return in[:end], in[end:]
}

// lastOffset returns the last offset of the complete batches in data, or -1. It only predicts where
// the next fetch starts; decoding determines the actual position.
func lastOffset(in []byte) int64 {
	last := int64(-1)
	for h := range headers(in) {
		last = h.last
	}
	return last
}

// stillAborted removes, in place, the aborted transactions that end in part. A producer's
// transactions are sequential, so its first control batch after the start of an aborted transaction
// is the abort marker.
func stillAborted(aborted []kmsg.FetchResponseTopicPartitionAbortedTransaction, part []byte) []kmsg.FetchResponseTopicPartitionAbortedTransaction {
	for h, ok := readHeader(part); ok && len(aborted) > 0; h, ok = readHeader(part) {
		if h.control {
			kept := aborted[:0]
			for _, a := range aborted {
				if a.ProducerID != h.producer || a.FirstOffset > h.first {
					kept = append(kept, a)
				}
			}
			aborted = kept
		}
		part = part[h.size:]
	}
	return aborted
}
