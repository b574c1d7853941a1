package redrive

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
)

// digest is the hash of a value, or zero for a tombstone.
type digest [sha256.Size]byte

func digestOf(value []byte) digest {
	if value == nil {
		return digest{}
	}
	return sha256.Sum256(value)
}

// compactedTopic has the newest committed record of each key in each partition of a topic that may be compacted.
// It covers all partitions, because a key moves when partitions are added.
type compactedTopic struct {
	client *cluster.Client
	name   string

	mu             sync.Mutex // checkAppended can outlast an interrupted write
	partitions     []*partitionKeys
	expectedCopies map[string][]position // by key, the originals of the current transaction's copies
	originals      map[position]position // the original of each copy that this run has appended
}

type partitionKeys struct {
	newest map[string]keyVersion
	next   int64 // the first offset that newest does not cover
}

type keyVersion struct {
	offset, timestamp int64
	value             digest
}

func newCompactedTopic(client *cluster.Client, topic string) *compactedTopic {
	return &compactedTopic{client: client, name: topic, expectedCopies: make(map[string][]position), originals: make(map[position]position)}
}

func (p *partitionKeys) add(r *kgo.Record) (more bool) {
	p.newest[string(r.Key)] = keyVersion{r.Offset, r.Timestamp.UnixMilli(), digestOf(r.Value)}
	p.next = r.Offset + 1
	return true
}

// eachPartition calls read for each partition that the topic has now.
func (x *compactedTopic) eachPartition(ctx context.Context, read func(t kadm.TopicDetail, id int32, p *partitionKeys) error) error {
	t, err := x.client.Topic(kadm.WithAuthorizedOps(ctx), x.name) // bypasses the cache
	if err != nil {
		return err
	}
	for len(x.partitions) < len(t.Partitions) {
		x.partitions = append(x.partitions, &partitionKeys{newest: make(map[string]keyVersion)})
	}

	for id, p := range x.partitions {
		if err := read(t, int32(id), p); err != nil {
			return err
		}
	}
	return nil
}

// readCommitted indexes the records up to the first open transaction of each partition.
func (x *compactedTopic) readCommitted(ctx context.Context) error {
	x.mu.Lock()
	defer x.mu.Unlock()

	return x.eachPartition(ctx, func(t kadm.TopicDetail, id int32, p *partitionKeys) error {
		return x.client.ReadCommittedFrom(ctx, t, id, p.next, p.add)
	})
}

// beginTransaction forgets the expected copies, and indexes all records that exist now. It waits for open transactions.
func (x *compactedTopic) beginTransaction(ctx context.Context) error {
	x.mu.Lock()
	defer x.mu.Unlock()

	clear(x.expectedCopies)
	return x.eachPartition(ctx, func(t kadm.TopicDetail, id int32, p *partitionKeys) error {
		_, end, err := x.client.OffsetRange(ctx, x.name, id)
		if err != nil || end == p.next {
			return err
		}
		if err := x.client.ReadStable(ctx, t, id, p.next, p.add); err != nil {
			return err
		}

		p.next = max(p.next, end) // passes aborted records, which checkAppended would otherwise find again
		return nil
	})
}

// expectCopy notes that the current transaction writes a copy of l.
func (x *compactedTopic) expectCopy(l DeadLetter) {
	x.mu.Lock()
	defer x.mu.Unlock()

	key := string(l.Key)
	x.expectedCopies[key] = append(x.expectedCopies[key], position{l.Original, l.OriginalOffset})
}

// checkAppended returns errKeyWritten if the expected copies are not the only new records of their keys. Uncommitted records count too.
func (x *compactedTopic) checkAppended(ctx context.Context) error {
	x.mu.Lock()
	defer x.mu.Unlock()

	appended := make(map[string][]position)
	err := x.eachPartition(ctx, func(t kadm.TopicDetail, id int32, p *partitionKeys) error {
		return x.client.ReadUncommittedFrom(ctx, t, id, p.next, func(r *kgo.Record) {
			key := string(r.Key)
			if !r.Attrs.IsControl() && len(x.expectedCopies[key]) > 0 {
				appended[key] = append(appended[key], positionOf(r))
			}
		})
	})
	if err != nil {
		return err
	}

	for key, originals := range x.expectedCopies {
		if len(appended[key]) != len(originals) {
			return errKeyWritten
		}
		for i, copied := range appended[key] {
			x.originals[copied] = originals[i]
		}
	}
	return nil
}

// conflictWith says why l may not be the newest record of its key, as a predicate for that key. It returns "" if l is the newest.
func (x *compactedTopic) conflictWith(l DeadLetter) string {
	x.mu.Lock()
	defer x.mu.Unlock()

	for _, original := range x.expectedCopies[string(l.Key)] {
		if !l.isAtOrAfter(original) {
			return "has another dead letter that may be newer"
		}
	}

	hasKey := false
	for id, p := range x.partitions {
		newest, found := p.newest[string(l.Key)]
		if !found {
			continue
		}
		hasKey = true

		at := position{TopicPartition{x.name, int32(id)}, newest.offset}
		original, isOwnCopy := x.originals[at]
		switch {
		case isOwnCopy && l.isAtOrAfter(original): // this run has replayed an older letter of the key
		case at.TopicPartition != l.Original: // offsets do not order partitions, and timestamps come from the producers' clocks
			return fmt.Sprintf("has a record that may be newer, at offset %d of partition %d", at.offset, id)
		case !l.isCopyOf(newest):
			return fmt.Sprintf("has changed at offset %d", at.offset)
		}
	}

	isDeleted := !hasKey && l.Original.Topic == x.name // a tombstone may have expired
	if isDeleted && l.Value != nil {
		return "has been deleted"
	}
	return ""
}
