package inspect

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Placement is what a checkpoint says about the placement of the states. It is zero if the checkpoint has no partition count.
type Placement struct {
	Partitions int
	InputID    string
}

// Checkpoints finds the partition count by which the states are placed, for a group whose offsets were reset or have expired.
// It is safe for concurrent use.
//
// A checkpoint stores a count only if the states are placed by it, or are being moved to it. So the highest count in the last
// records of the snapshot partitions is the current one. Say both topics have grown from 2 to 4 partitions:
//
//	                                      last records of partitions 0 to 3   result
//	nothing else has happened             2      2   empty   empty            2
//	partition 0 has stored no count       none   2   empty   empty            2
//	the service has run with Accept       4      2   4       empty            4
//	fencectl repartition has moved keys   4      2   4       empty            4
type Checkpoints struct {
	client *kgo.Client

	// Only the holder of turn uses the other fields. Concurrent takeovers thus share one read of all partitions. Its result stays
	// valid, because a member without Accept ends if the count is too low, and a repartition needs an empty group.
	turn    chan struct{}
	present int // the count of the topic for which highest was read, or 0
	highest Placement
}

// NewCheckpoints does no I/O. The client must not consume.
func NewCheckpoints(client *kgo.Client) *Checkpoints {
	return &Checkpoints{client: client, turn: make(chan struct{}, 1)}
}

// Highest returns the Placement with the highest count, given the snapshot topic and its present count.
func (c *Checkpoints) Highest(ctx context.Context, topic string, present int) (Placement, error) {
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return Placement{}, context.Cause(ctx)
	}

	if c.present != present {
		highest, err := c.readAll(ctx, topic, present)
		if err != nil {
			return Placement{}, err
		}
		c.present = present
		c.highest = highest
	}
	return c.highest, nil
}

func (c *Checkpoints) readAll(ctx context.Context, topic string, present int) (highest Placement, _ error) {
	ends := make([]int64, present)
	err := wire.ListEnds(ctx, c.client, map[string]int32{topic: int32(present)}, func(_ string, id int32, end int64) { ends[id] = end })
	if err != nil {
		return Placement{}, err
	}

	for id, end := range ends {
		last, err := c.readLast(ctx, topic, int32(id), end)
		if err != nil || last.Partitions >= present {
			return last, err
		}
		if last.Partitions > highest.Partitions {
			highest = last
		}
	}
	return highest, nil
}

// readLast returns the Placement of a partition's last committed record below end. It sends no request if end is 0.
func (c *Checkpoints) readLast(ctx context.Context, topic string, partition int32, end int64) (last Placement, _ error) {
	if end == 0 {
		return Placement{}, nil
	}

	err := cursor.ReadBack(ctx, c.client, topic, partition, 0, end, func(r *kgo.Record) bool {
		if last.Partitions = format.PartitionsOf(r.Headers); last.Partitions > 0 {
			last.InputID, _ = format.InputsOf(r.Headers)
		}
		return false
	})
	return last, err
}
