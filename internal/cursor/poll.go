package cursor

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Pin sets the leader and its epoch. From then on the cursor does not look them up itself.
func (c *Cursor) Pin(leader, epoch int32) {
	c.leader, c.epoch, c.pinned, c.rest = leader, epoch, true, nil
}

// Want is one partition of a Poll.
type Want struct {
	Cursor   *Cursor
	Position int64
}

// Polled is the undecoded result of a Poll for one partition.
type Polled struct {
	Err  error
	Next int64 // the position that decoding is expected to reach
	More bool  // the partition has stable offsets from Next on

	response *response // nil: the partition needs a fetch of its own
}

// Poll fetches about maxBytes from one or more partitions in a single request, which the broker holds for up to maxWait
// if it has no records. The cursors must share client and topic, and be pinned to the same leader. Poll may run
// concurrently with their Fetch.
func Poll(ctx context.Context, wants []Want, maxWait time.Duration, maxBytes int32) ([]Polled, error) {
	first := wants[0].Cursor
	r := first.fetchRequest(0)
	r.MaxWaitMillis = int32(maxWait.Milliseconds())
	t := &r.Topics[0]
	t.Partitions = make([]kmsg.FetchRequestTopicPartition, len(wants))
	index := make(map[int32]int, len(wants))
	polled := make([]Polled, len(wants))
	for i, w := range wants {
		p := &t.Partitions[i]
		p.Default()
		p.Partition, p.FetchOffset, p.CurrentLeaderEpoch = w.Cursor.partition, w.Position, w.Cursor.epoch
		p.PartitionMaxBytes = max(1, min(maxBytes, first.readLimit/2)/int32(len(wants))) // the first batch may exceed it
		index[p.Partition], polled[i].Next = i, w.Position
	}
	partitions, err := fetchPartitions(ctx, first.cl, first.leader, r, versionForTopic(r))
	if err != nil {
		return nil, err
	}
	for _, rp := range partitions {
		i, ok := index[rp.Partition]
		if !ok {
			continue
		}
		p, w := &polled[i], wants[i]
		if p.Err = kerr.ErrorForCode(rp.ErrorCode); p.Err != nil {
			continue
		}
		p.Next = max(p.Next, lastOffset(rp.RecordBatches)+1)
		p.More = p.Next < rp.LastStableOffset
		// No progress despite records: the next batch is above the partition's limit, or the leader redirected.
		if p.Next > w.Position || !p.More && rp.PreferredReadReplica < 0 {
			p.response = &response{rp, first.leader, w.Cursor.epoch, w.Position}
		}
	}
	return polled, nil
}

// Use makes the next Fetch decode a result of Poll, if that is usable, instead of sending a request.
func (c *Cursor) Use(p Polled) { c.rest = p.response }

// Buffered reports whether a part of the last response is still to be returned by Fetch.
func (c *Cursor) Buffered() bool { return c.rest != nil }
