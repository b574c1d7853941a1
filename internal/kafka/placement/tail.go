package placement

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const (
	tailOffsets    = 2048 // the default of Tail.Offsets
	minTailOffsets = 16   // minimum offsets to read per partition
	tailFetchBytes = 256 << 10
	tailReaders    = 16
	tailAttempts   = 4 // fetches of a partition that may make no progress
)

// Tail reads the keys of a topic's newest records, except those of collections. A named state's value counts for its record key. It is not safe for concurrent use.
type Tail struct {
	// Tombstones makes a snapshot without a state remove its key from the result.
	Tombstones bool
	// OnlyCommitted leaves out the records of aborted and open transactions.
	OnlyCommitted bool
	// Offsets is how many offsets to read across all partitions.
	Offsets int

	client *kgo.Client
	list   wire.Lister
	topic  wire.Topic
	next   []int64 // first unread offset of each partition
}

// NewTail returns a Tail. The client must not consume.
func NewTail(client *kgo.Client, topic wire.Topic, partitions int) *Tail {
	return &Tail{Offsets: tailOffsets, client: client, list: wire.NewLister(client), topic: topic, next: make([]int64, partitions)}
}

// Read returns the keys of each partition, without the records that an earlier call read. Uncommitted records are
// included by default, since they show a key's partition as well. After an error, the other partitions' keys are still returned.
func (t *Tail) Read(ctx context.Context) ([]map[string]bool, error) {
	keys, errs := make([]map[string]bool, len(t.next)), make([]error, len(t.next))
	slots := make(chan struct{}, tailReaders)
	var readers sync.WaitGroup
	for id := range int32(len(t.next)) {
		readers.Go(func() {
			end, _, err := t.list(ctx, t.topic.Name, id, wire.LogEnd, t.OnlyCommitted)
			if err == nil && end > t.next[id] {
				slots <- struct{}{}
				keys[id], err = t.read(ctx, id, end)
				<-slots
			}
			if err != nil {
				errs[id] = fmt.Errorf("reading partition %d of %s: %w", id, t.topic.Name, err)
			}
		})
	}
	readers.Wait()
	return keys, cmp.Or(errs...)
}

// read returns the keys of the last records before end in partition id. It skips the records that an earlier
// call has read, and advances t.next if it succeeds.
func (t *Tail) read(ctx context.Context, id int32, end int64) (map[string]bool, error) {
	start, _, err := t.list(ctx, t.topic.Name, id, wire.LogStart, false)
	if err != nil {
		return nil, err
	}

	keys := make(map[string]bool)
	c := cursor.New(t.client, t.topic, id, tailFetchBytes)
	if !t.OnlyCommitted {
		c = c.Raw()
	}

	length := int64(max(minTailOffsets, t.Offsets/len(t.next)))
	position := max(start, t.next[id], end-length)
	stalls := 0
	retry := cursor.Retry{Pause: 20 * time.Millisecond, If: func(err error) bool {
		stalls++
		return stalls < tailAttempts && !errdefs.IsRejection(err) && ctx.Err() == nil
	}}
	err = c.Read(ctx, position, end, retry, func(b cursor.Batch) bool {
		for _, r := range b.Records {
			switch {
			case r.Attrs.IsControl():
			case format.HasKeyPrefix(r.Key) && !format.IsNamedKey(r.Key): // the records of collections do not have the user's keys
			case t.Tombstones && !format.HasState(r.Value, r.Headers):
				delete(keys, string(r.Key))
			default:
				keys[string(r.Key)] = true
			}
		}
		position = b.Next
		return true
	})
	if err != nil {
		return nil, err
	}

	t.next[id] = position
	owners := make(map[string]bool, len(keys))
	for key := range keys {
		owners[string(format.OwnerOf([]byte(key)))] = true
	}
	return owners, nil
}
