package commit

import "time"

// When partitions of a member commit together, and how long they wait for each other, is decided
// here, without Kafka, clock or goroutine.

const (
	// shareFrom is how many partitions must have something to commit at the same time.
	shareFrom = 6
	// shareBytes is what a partition commits with others at most: they would wait for it.
	shareBytes = 256 << 10
	// maxShares keeps the offsets of one transaction well below what a coordinator takes at once,
	// which is about 6,800 in a batch of 1 MB.
	maxShares = 2000
	// maxSharedBytes bounds what is sent in one transaction.
	maxSharedBytes = 16 << 20
	// apartFor is how long a partition goes alone whose leader held up the others.
	apartFor = 30 * time.Second
	// SlowLeaderTimeout is how long the others wait for a leader after the first has written all.
	SlowLeaderTimeout = time.Second
	// sharedPatience bounds what coordinators and leaders take together. Where all are slow, it would
	// only be worse alone: each partition has its own transaction then.
	sharedPatience = 5 * time.Second
	// SharedTimeout bounds a shared transaction. A member of the first release that takes a
	// partition over waits for so long if the owner crashed: it knows nothing of them.
	SharedTimeout = 10 * time.Second
	// partingPatience bounds the end of what is still open when the member ends.
	partingPatience = time.Second
)

// Sharing mirrors the root package's type of the same name.
type Sharing int

// The values equal those of the root package.
const (
	ShareWhenBusy Sharing = iota
	ShareAlways
	ShareNever
)

// applies decides whether a partition is to commit so many bytes together with others, where as many
// partitions have something to commit.
func (c Sharing) applies(crowd float64, bytes int) bool {
	switch c {
	case ShareAlways:
		return true
	case ShareNever:
		return false
	}
	return crowd >= shareFrom && bytes <= shareBytes
}

// pace is what the last shared transactions were like.
type pace struct {
	shares int           // in the last one
	took   time.Duration // lately
}

func (p *pace) note(shares int, took time.Duration) {
	p.shares = shares
	if p.took == 0 {
		p.took = took
	}
	p.took += (took - p.took) / 8
}

// pause is how long a transaction waits at most for as many shares as the last one had. Callers who
// were just answered write again within that time.
func (p *pace) pause() time.Duration { return min(p.took/2, 10*time.Millisecond) }
