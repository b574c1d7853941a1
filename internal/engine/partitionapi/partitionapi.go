// Package partitionapi defines the interface through which flows and transforms use a partition. The root package implements
// it for Kafka, and package memlog for a TestDriver.
package partitionapi

import (
	"context"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/commit/flowmeta"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// Of returns the flow's side of an ownership. It is safe for concurrent use.
func Of(p *persistence.Partition) Partition { return sealed.Open(p) }

// Partition is one ownership. Methods without a comment are those of [persistence.Partition].
type Partition interface {
	ID() int32
	Topic() string
	Revoked() <-chan struct{}
	// IsEnding reports whether Revoked is closed, or will be because the member is stopping. That may have caused a call's failure.
	IsEnding() bool
	// Metadata returns the engine's part of the commit metadata, with the values that the takeover has inherited.
	Metadata() *flowmeta.Fields

	input
	state
	eventTime
	member
	monitoring
}

type input interface {
	// Inputs returns all inputs, the primary input first. The caller must not modify the slice.
	Inputs() []consumer.Input
	Resume() int64
	// Poll is like persistence.Partition.Poll, but does not track the records or set their contexts.
	Poll(ctx context.Context) ([]*kgo.Record, error)
	// MergeBy makes Poll merge the inputs by the given time, in Unix milliseconds, instead of by the record
	// timestamp. Call it before the first Poll.
	MergeBy(timeOf func(*kgo.Record) int64)
	// TieOrder returns the argument of persistence.MergeTieOrder. It must not be modified.
	TieOrder() []string
	// Pace makes Poll return at most maxRecords at a time, and ask pause about each input before it does. While an input
	// is paused, Poll asks again after WakePoll and several times a second. pause must not block. Call Pace before the
	// first Poll.
	Pace(maxRecords int, pause func(topic string, now time.Time) ownerctx.PollPause)
	// WakePoll makes a blocked Poll ask again which inputs are paused. It does not block.
	WakePoll()
	// InputEnd asks an input's leader for the high watermark, or for the last stable offset.
	InputEnd(ctx context.Context, topic string, stable bool) (int64, error)
	// NoteEnd asks an input's leader for the high watermark. isProcessed reports, without blocking, whether the
	// committable offset has reached it.
	NoteEnd(ctx context.Context, topic string) (isProcessed func() bool, err error)
	// NextEventOffset returns the first offset of an input, from the given one on, that may hold an unprocessed event. It skips the
	// transaction markers and aborted records that were fetched, and does not block.
	NextEventOffset(input int, from int64) int64
	// FetchedEnd returns the high watermark of an input's last fetch that had records, or 0. It does not block.
	FetchedEnd(input int) int64
	// KnownLag returns how many offsets of the inputs are unprocessed, up to the high watermarks of the last fetches. It is unknown
	// until a fetch has returned records. KnownLag does not block.
	KnownLag() (offsets int64, isKnown bool)
	// AwaitPartitionCount blocks until Placement counts all partitions that existed when the polled records were written.
	AwaitPartitionCount(ctx context.Context) error
	// ReadBack visits the committed records of an input from offset from to before offset to, the newest first, while
	// visit returns true. It retries only throttled fetches, and ends when the release of the partition begins.
	ReadBack(ctx context.Context, topic string, from, to int64, visit func(*kgo.Record) bool) error
	// ReadFrom visits the committed records of an input from an offset to its end, while visit returns true. It retries only
	// throttled fetches.
	ReadFrom(ctx context.Context, topic string, from int64, visit func(*kgo.Record) bool) error
	// Bounded returns the ownership's part of a bounded run, or nil. endless is set if a module runs without bounds.
	Bounded() (run *bounded.Partition, endless bool)
}

type state interface {
	// Recover is like persistence.Partition.Recover, but also delivers the records of collections.
	Recover(ctx context.Context, each func(persistence.Snapshot) error, forget func()) (persistence.RecoveryInfo, error)
	// HasStore reports whether the module has a local store.
	HasStore() bool
	// OpenCopy does everything that Recover does, with the same errors, except for delivering the rows. It requires
	// HasStore. The ownership releases the Lease.
	OpenCopy(ctx context.Context) (*localcopy.Lease, error)
	// HasEarlierCommit reports whether the takeover found a commit of this library. It does not for a new group, or if
	// the offset has expired or a tool has set it.
	HasEarlierCommit() bool
	// EnableCollections switches the partition to snapshot format 2, from the next transaction on. Writes may
	// then have a format.KindHeader. It does not block.
	EnableCollections()
	// MaxSnapshotBytes returns the size above which a snapshot is certain to be refused.
	MaxSnapshotBytes() int
	// TransactionSize returns the size that a batch should not exceed, which follows the time that transactions take. It is nil
	// without a module.
	TransactionSize() *txnsize.Limit
	Apply(ctx context.Context, b persistence.Batch) error
	Advance(r *kgo.Record) error
}

type eventTime interface {
	// SetStreamTime declares that the stream time of r's input is t once r and all earlier records are processed. Stream time
	// never moves backwards. Every commit of an offset past r stores the time, in milliseconds, so call SetStreamTime before
	// Advance or Apply. The call does not block, and fails only for a record of another partition.
	SetStreamTime(r *kgo.Record, t time.Time) error
	// StreamTime returns an input's stream time at its committable offset, as this owner or a previous owner has declared it.
	// Call it after Recover, which restores the time from the snapshots if the last commit did not include it. The result is
	// zero if no time is known, after a Rebuild, and for a topic that is not an input. StreamTime does not block.
	StreamTime(topic string) time.Time
	// PastUntil returns extension.PastUntil, which is zero outside of tests.
	PastUntil() time.Time
	// SentUntil returns the value of extension.SentUntil, which is 0 outside of tests.
	SentUntil() int64
	// IsDrained reports whether fencectl repartition has locked added partitions of a job's step, so that it can drain the others.
	IsDrained() bool
}

type member interface {
	// Placement returns the module's placement, or nil without a module.
	Placement() *placement.Locator
	// Client returns the module's client, or nil without a module.
	Client() *kgo.Client
	// OpenAccount returns a part of the member's memory budget, which lasts until the ownership ends, or nil without a module.
	OpenAccount() *budget.Account
	// OpenLoan is like OpenAccount, for a buffer that can shrink on demand.
	OpenLoan() *budget.Loan
	// JoinRound returns when to commit changes that nobody waits for; see CommitRound. It does not block.
	JoinRound(now time.Time) time.Time
	// HasTransactionInterval reports whether the user has set persistence.TransactionInterval.
	HasTransactionInterval() bool
	// Assigned returns the number of partitions that the member owns or is taking over.
	Assigned() int
	// Retry repeats try, which sends requests before the first Poll, as a takeover does. It fails at once for a permanent error (see
	// errdefs.Classify), and otherwise after RecoveryStallTimeout. If the cause is an outage, the ownership has then ended.
	Retry(ctx context.Context, operation string, try func(context.Context) error) error
	// FindRecord reports whether a partition of any topic has a committed record that matches. It passes each record to match once,
	// and fails as Retry does if it makes no progress. A missing topic has no records.
	FindRecord(ctx context.Context, topic string, partition int32, match func(*kgo.Record) bool) (bool, error)
}

type monitoring interface {
	Logger() *slog.Logger
	// Watch extends persistence.HandlerTimeout to background work. oldest returns the start time and a description of the oldest
	// item in progress, such as "folding event 12", or the zero time. stuck, which may be nil, is called once for each item that
	// exceeds the timeout. An item is identified by its start time and description.
	//
	// Another goroutine calls both functions sequentially, but not while the partition is being released. They must not block.
	// Call Watch at most once, before the first Poll.
	Watch(oldest func() (since time.Time, description string), stuck func(since time.Time))
	// ReportWaits registers a function that returns what the flow is waiting for, apart from the call that it
	// reports through Watch. Another goroutine calls it every few seconds, and it must not block.
	// Call ReportWaits once, before the first Poll.
	ReportWaits(waits func() stall.Flow)
	// ReportEventTime registers the source of PartitionHealth.EventTime, which must not block.
	ReportEventTime(health func() *persistence.EventTimeHealth)
	// ReportTimerWait sets PartitionHealth.TimerWait.
	ReportTimerWait(reason string)
	// ReportBacklog registers the source of PartitionHealth.Queued and Lag.Correction.
	ReportBacklog(ownerctx.Backlog)
	// HandlerAllowance is how long the application's code may take before the time counts toward a stall.
	HandlerAllowance() time.Duration
	// Failing returns the tracker that applies the dead-letter limit. A nil tracker counts nothing.
	Failing() *failing.Tracker
	// CheckSession fails if the member may have lost the partition without noticing.
	CheckSession() error
	// Keys returns the check for keys in two partitions, or nil without a module.
	Keys() *placement.Keys
	// Meter returns the meter of the processed events, or nil without a module.
	Meter() *consumer.Meter
}

// IsProcessed reports whether an input is processed up to its present end.
func IsProcessed(ctx context.Context, p Partition, topic string) (bool, error) {
	isProcessed, err := p.NoteEnd(ctx, topic)
	return err == nil && isProcessed(), err
}
