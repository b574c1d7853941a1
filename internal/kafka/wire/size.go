package wire

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
)

// HeaderSize returns a lower bound of the encoded size of record headers, in bytes.
func HeaderSize(hs []kgo.RecordHeader) int {
	n := 0
	for i := range hs {
		n += len(hs[i].Key) + len(hs[i].Value) + 2 // each of the two lengths takes at least a byte
	}
	return n
}

// HeaderMemory is the size of a kgo.RecordHeader without its bytes.
const HeaderMemory = 40

// RecordMemory returns the memory of a record's key, value and headers.
func RecordMemory(r *kgo.Record) int {
	n := len(r.Key) + len(r.Value)
	for i := range r.Headers {
		n += HeaderMemory + len(r.Headers[i].Key) + len(r.Headers[i].Value)
	}
	return n
}

// CloneHeaders returns a copy of headers that shares no bytes with them.
func CloneHeaders(headers []kgo.RecordHeader) []kgo.RecordHeader {
	headers = slices.Clone(headers)
	for i := range headers {
		headers[i].Value = slices.Clone(headers[i].Value)
	}
	return headers
}
