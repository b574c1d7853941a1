package admin

import (
	"context"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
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

// tail holds all records that were written to a link from a time on.
type tail struct {
	since  time.Time
	starts map[int32]kadm.ListedOffset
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

// Check begins a new tail for each link that has outgrown its own or lost a part of it, and forgets the links whose lookup
// fails. senders has the partition count of each link's sender.
func (t *Tails) Check(ctx context.Context, cl *kgo.Client, senders map[string]int) {
	var links []string
	for link := range senders {
		links = append(links, link)
	}
	if len(links) == 0 { // kadm would list all topics
		return
	}
	ctx, cancel := context.WithTimeout(ctx, tailTimeout)
	defer cancel()
	ends, endsErr := kadm.NewClient(cl).ListEndOffsets(ctx, links...)
	now := time.Now()
	starts, startsErr := kadm.NewClient(cl).ListStartOffsets(ctx, links...)
	t.mu.Lock()
	defer t.mu.Unlock()
	next := make(map[string]tail)
	for link, partitions := range senders {
		length := min(int64(partitions)*tailOffsets, keptOffsets/2)
		for _, candidate := range []tail{t.byTopic[link], {now, ends[link]}} {
			if endsErr == nil && startsErr == nil && candidate.fits(starts[link], ends[link], length) {
				next[link] = candidate
				break
			}
		}
	}
	t.byTopic = next
}

// fits reports whether the tail is known to be complete, and at most length offsets long, in each partition of a link.
func (t tail) fits(logStarts, logEnds map[int32]kadm.ListedOffset, length int64) bool {
	for p, end := range logEnds {
		first, start := t.starts[p].Offset, logStarts[p]
		if end.Err != nil || start.Err != nil || first < start.Offset || first > end.Offset || end.Offset-first > length {
			return false
		}
	}
	return len(logEnds) > 0 && len(t.starts) == len(logEnds) && len(logStarts) == len(logEnds)
}
