package admin

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const (
	// TailInterval is how often [Tails.Check] must be called. A sender then repeats its time well within watermarkTimeout.
	TailInterval = 20 * time.Second
	tailTimeout  = 10 * time.Second
	// tailOffsets is the length of a tail for each of the sender's partitions. An announcement takes two offsets, so the
	// repetitions that a new tail causes fill a quarter of it.
	tailOffsets = 8
)

// Tails tracks the last offsets of links, which a receiver can read back quickly. The zero value is ready for concurrent use.
type Tails struct {
	mu      sync.Mutex
	byTopic map[string]tail
}

type Link struct {
	Senders int    // the sender's partition count
	Group   string // the receiver's group
	Bounded bool   // its senders stop at the end of a bounded run, so it is not purged by age
	Expires bool   // it has a limited retention, so the cluster need not allow a purge
	Untimed bool   // it carries rows, so its senders repeat no time, and nobody looks for one
}

// tailLength returns the most offsets that a tail has in a partition. A purge keeps at least as many.
func (l Link) tailLength() int64 { return min(int64(l.Senders)*tailOffsets, format.RecallOffsets/2) }

// tail holds all records that were written to a link from a time on.
type tail struct {
	since  time.Time
	starts map[int32]kadm.ListedOffset
	owners map[int32]string // the receiver's ownerships at the last check
}

// ReadableSince returns the time from which on all records of a link were in its tail at the last check. If that is not known, it
// returns the current time. It does not block.
func (t *Tails) ReadableSince(link string) time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	if known, ok := t.byTopic[link]; ok {
		return known.since
	}
	return time.Now()
}

// Check updates the tail of each link: the most recent records, which a receiver can read back quickly. It
// begins a new, empty tail if the old tail has grown too long or has lost records. It also does so after a
// takeover in the receiver's group, because the new owner's attempt to read back can time out. If the lookup
// of a link fails, Check forgets the link's tail.
func (t *Tails) Check(ctx context.Context, cl *kgo.Client, byTopic map[string]Link) {
	var links, groups []string
	for topic, link := range byTopic {
		links = append(links, topic)
		if !slices.Contains(groups, link.Group) {
			groups = append(groups, link.Group)
		}
	}
	if len(links) == 0 { // kadm would list all topics
		return
	}

	ctx, cancel := context.WithTimeout(ctx, tailTimeout)
	defer cancel()
	commits := wire.FetchManyOffsets(ctx, cl, groups...)
	ends, endsErr := kadm.NewClient(cl).ListEndOffsets(ctx, links...)
	now := time.Now() // after the ends, so that no record from then on is before them
	starts, startsErr := kadm.NewClient(cl).ListStartOffsets(ctx, links...)

	t.mu.Lock()
	defer t.mu.Unlock()
	next := make(map[string]tail)
	for topic, link := range byTopic {
		group, found := commits[link.Group]
		if errors.Is(group.Err, kerr.GroupIDNotFound) { // no receiver has joined yet
			group.Err = nil
		}
		if !found || cmp.Or(group.Err, group.Fetched.Error(), endsErr, startsErr) != nil {
			continue
		}

		owners := make(map[int32]string)
		for p, commit := range group.Fetched[topic] {
			metadata, _ := format.ParseMetadata(commit.Metadata)
			owners[p] = metadata.Owner
		}

		// The previous tail stays if it still qualifies. Otherwise an empty one begins at the present ends.
		for _, candidate := range []tail{t.byTopic[topic], {since: now, starts: ends[topic]}} {
			if candidate.isCompleteWithin(starts[topic], ends[topic], link.tailLength()) && candidate.keepsOwners(owners) {
				next[topic] = tail{candidate.since, candidate.starts, owners}
				break
			}
		}
	}
	t.byTopic = next
}

// keepsOwners reports whether no ownership was replaced. A partition's first owner reads it from the start.
func (t tail) keepsOwners(owners map[int32]string) bool {
	for p, before := range t.owners {
		if owners[p] != before {
			return false
		}
	}
	return true
}

// isCompleteWithin reports whether the tail is known to be complete, and at most length offsets long, in each partition of a link.
func (t tail) isCompleteWithin(logStarts, logEnds map[int32]kadm.ListedOffset, length int64) bool {
	for p, end := range logEnds {
		first, start := t.starts[p].Offset, logStarts[p]
		hasLostRecords := first < start.Offset || first > end.Offset
		if end.Err != nil || start.Err != nil || hasLostRecords || end.Offset-first > length {
			return false
		}
	}
	return len(logEnds) > 0 && len(t.starts) == len(logEnds) && len(logStarts) == len(logEnds)
}
