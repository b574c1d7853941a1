package cursor

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Want is one partition of a Poll.
type Want struct {
	Cursor   *Cursor
	Position int64
	MaxBytes int32 // the first batch of the whole response may exceed it
}

// Polled is the undecoded result of a Poll for one partition.
type Polled struct {
	Err  error
	Next int64 // the position that decoding is expected to reach
	More bool  // the partition has stable offsets from Next on

	Bytes        int // before decompression
	LargestBatch int // in bytes; 0 if there is none
	// CrowdedOut means that the partition has records, but returned none after an earlier partition did. Its next
	// batch probably exceeds Want.MaxBytes. The first partition of a Poll is never crowded out.
	CrowdedOut bool

	response *response
}

// Usable reports whether Fetch can decode the result. Otherwise the partition needs another request.
func (p Polled) Usable() bool { return p.response != nil }

// Poll fetches from one or more partitions in a single request, which the broker holds for up to maxWait if it has
// no records. The cursors must share client and topic, and be pinned to the same leader. Poll may run concurrently
// with their Fetch.
func Poll(ctx context.Context, wants []Want, maxWait time.Duration) ([]Polled, error) {
	first := wants[0].Cursor
	r := first.fetchRequest(0)
	r.MaxWaitMillis = int32(maxWait.Milliseconds())
	t := &r.Topics[0]
	t.Partitions = make([]kmsg.FetchRequestTopicPartition, len(wants))
	index := make(map[int32]int, len(wants)) // from a partition to its place in wants
	polled := make([]Polled, len(wants))
	for i, w := range wants {
		p := &t.Partitions[i]
		p.Default()
		p.Partition = w.Cursor.partition
		p.FetchOffset = w.Position
		p.CurrentLeaderEpoch = w.Cursor.epoch
		p.PartitionMaxBytes = max(1, w.MaxBytes)

		index[p.Partition] = i
		polled[i].Next = w.Position
	}

	partitions, err := fetchPartitions(ctx, first.cl, first.leader, r, versionForTopic(r))
	if err != nil {
		return nil, err
	}

	hasBatches := false // an earlier partition of the response has returned some
	for _, rp := range partitions {
		i, ok := index[rp.Partition]
		if !ok {
			continue
		}
		w := wants[i]
		p := &polled[i]
		p.Err = kerr.ErrorForCode(rp.ErrorCode)
		if p.Err != nil {
			continue
		}

		p.Bytes = len(rp.RecordBatches)
		for h := range headers(rp.RecordBatches) {
			p.Next = max(p.Next, h.last+1)
			p.LargestBatch = max(p.LargestBatch, h.size)
		}
		p.More = p.Next < rp.LastStableOffset

		advanced := p.Next > w.Position
		redirected := rp.PreferredReadReplica >= 0 // the broker read nothing, whatever bounds it reports
		caughtUp := !p.More && !redirected
		switch {
		case advanced || caughtUp:
			p.response = &response{FetchResponseTopicPartition: rp, leader: first.leader, epoch: w.Cursor.epoch, position: w.Position}
		case !redirected:
			// The partition has records but got none, so earlier partitions may have used up the response.
			p.CrowdedOut = hasBatches && i > 0
		}
		hasBatches = hasBatches || advanced
	}
	return polled, nil
}
