package ownerctx

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/stall"
)

// This file connects package flow to the parts of an ownership that are not public API. The root
// package puts a Hooks into each handler's context; see Handle.

// Hold says whether Poll keeps the records of an input back. The zero value does not.
type Hold struct {
	Wait *stall.Wait // the reason; nil if the input is not held
	// Overtake lets later records of other inputs pass. Without it, held records are returned when they are next in the
	// merge before a record that is not held.
	Overtake bool
}

// Hooks belongs to one ownership. Its functions are safe for concurrent use.
type Hooks struct {
	// EnableCollections switches the partition to snapshot format 2, from the next transaction on. Writes may
	// then have a format.KindHeader. It does not block.
	EnableCollections func()
	// RaiseWatermark stores a watermark in all later commits; see format.Metadata.Watermark. Calls must not overlap.
	RaiseWatermark func(millis int64)
	// Grace returns the fields Grace and Watermark of format.Metadata, which a takeover inherits.
	Grace func() (grace *format.Grace, watermark int64)
	// SetGrace stores a grace period in all later commits. Calls must not overlap.
	SetGrace func(format.Grace)
	// MergeBy makes Poll merge the inputs by the given time, in Unix milliseconds, instead of by the record
	// timestamp. Call it before the first Poll.
	MergeBy func(timeOf func(*kgo.Record) int64)
	// Pace makes Poll return at most maxRecords at a time, and ask hold about each input before it does. While records
	// are held, Poll asks again after WakePoll and several times a second. hold must not block. Call Pace before the
	// first Poll.
	Pace func(maxRecords int, hold func(topic string, now time.Time) Hold)
	// WakePoll makes a blocked Poll ask again which inputs are held. It does not block.
	WakePoll func()
	// Assigned returns the number of partitions that the member owns or is taking over.
	Assigned func() int
	// Client returns the module's client.
	Client func() *kgo.Client
	// TieOrder is the argument of persistence.MergeTieOrder. It must not be modified.
	TieOrder []string
	// ReportWaits registers a function that returns what the flow is waiting for, apart from the call that it
	// reports through Partition.Watch. Another goroutine calls it every few seconds, and it must not block.
	// Call ReportWaits once, before the first Poll.
	ReportWaits func(waits func() stall.Flow)
	// HandlerAllowance is how long the application's code may take before the time counts toward a stall.
	HandlerAllowance time.Duration
	// HasEarlierCommit reports whether the takeover found a commit of this library. It does not for a new group, or if
	// the offset has expired or a tool has set it.
	HasEarlierCommit func() bool
	// IsProcessed asks an input's leader for the high watermark, and reports whether the committable offset has
	// reached it.
	IsProcessed func(ctx context.Context, topic string) (bool, error)
	// ReadBack visits the committed records of an input from offset from to before offset to, the newest first, while
	// visit returns true. It does not retry, and ends when the release of the partition begins.
	ReadBack func(ctx context.Context, topic string, from, to int64, visit func(*kgo.Record) bool) error
	// FindRecord reports whether a partition of any topic has a committed record that matches. It retries
	// transient errors for up to RecoveryStallTimeout. A missing topic has no records.
	FindRecord func(ctx context.Context, topic string, partition int32, match func(*kgo.Record) bool) (bool, error)
}
