package jobstep

import (
	"context"
	"time"
)

// TurnSize is the number of a sender's partitions, besides partition 0, that repeat their time together although it is still
// readable. They take turns, so a sender with no more partitions than that has no use for [Links].
const TurnSize = 4

// Links is what a job's member knows about its links.
type Links interface {
	// ReadableSince returns the time from which on a link's records reach its current receivers, and are so near its end
	// that the next ones can read them back. It does not block, and is safe for concurrent use.
	ReadableSince(link string) time.Time
}

type linksKey struct{}

// WithLinks returns a context that passes links to a step's handler.
func WithLinks(ctx context.Context, links Links) context.Context {
	return context.WithValue(ctx, linksKey{}, links)
}

// LinksOf returns the argument of WithLinks, or nil.
func LinksOf(ctx context.Context) Links {
	links, _ := ctx.Value(linksKey{}).(Links)
	return links
}
