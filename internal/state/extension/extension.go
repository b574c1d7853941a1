// Package extension has the types that the library's other packages exchange with a module, and its users do not. Settings are the
// options that are not public; pass them with partitionapi.Option.
package extension

import (
	"context"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/clientset"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/group/spread"
	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// Settings are all optional. The functions must be safe for concurrent use, and are not called before Module.Run.
type Settings struct {
	// Positions ends each transaction with a record of the input offsets, which replaces the group's if those expire.
	Positions *reconcile.PositionRules

	// CheckSent is called by a takeover that would continue although snapshots are lost. It fails if the partition would
	// send events to its links again. The takeover repeats it after a failed request.
	CheckSent func(ctx context.Context, partition int32) error

	// IsPartOfJob leaves it to the job's member to log that it is ready, and that it has stopped. It also sets
	// format.Metadata.JobFormat2 in the module's commits.
	IsPartOfJob bool

	// DescribeSplitKey is placement.Splits.Describe.
	DescribeSplitKey func(key []byte) (warning string, shown []byte)

	// InitialPartitions returns the number of partitions to which kgo.ConsumeStartOffset applies. The others were added
	// later, and are read from their start.
	InitialPartitions func() int32

	// LatestStart returns the highest offset at which a partition may be read for the first time, whatever kgo.ConsumeStartOffset says.
	LatestStart func(topic string, partition int32) (offset int64, isLimited bool)

	// UsedPartitions returns how many of a topic's first partitions the module may own or write, or 0 for all. The others are
	// ignored. If it is set, the snapshot topic may also have more partitions than the inputs.
	UsedPartitions func(topic string) int32

	// CountPartitions lets the input grow. The module calls it after a fetch, and before it delivers the records. It
	// retries until ctx ends, and any other error fails the module.
	CountPartitions func(ctx context.Context) (int, error)

	// DefersCounts lets the module deliver live records without a count. Its flow then asks for one before it announces a time.
	// It is only for a module without state, whose records are valid under any count.
	DefersCounts bool

	// MaxRecordBytes returns the size that a topic is known to take, or 0. It raises kgo.ProducerBatchMaxBytes.
	MaxRecordBytes func(topic string) int32

	// IsLink reports whether a topic is a link of the job. The size of its records counts after compression.
	IsLink func(topic string) bool

	// Barrier keeps the events of some inputs unpolled until the rows of others have been polled.
	Barrier *barrier.Barrier

	// IsAwaited commits each advance of an offset at once, because a barrier waits for it. It requires a flow.
	IsAwaited bool

	// Pace returns the pace of the module's rounds of commits, given the option TransactionInterval.
	Pace func(option time.Duration, isSet bool) commit.Pace

	// HasReachedCluster makes the start wait for the brokers even if none answers, because the job has reached them before.
	HasReachedCluster bool

	// Spread balances the module's group together with the others of its job.
	Spread spread.Step

	// Clients is shared with other modules, which must have the same Kafka options.
	Clients *clientset.Shared

	// Cluster keeps the module in the same cluster as the other modules of a job's member.
	Cluster *wire.ClusterGuard

	// Repeats is shared with the other modules of a job's member, so that together they log a warning once.
	Repeats *repeats.Filter

	// CheckProduced is called after the brokers have acknowledged a transaction's records, and before it commits. An error
	// aborts the transaction and fails its writes. It requires ShareNever.
	CheckProduced func(ctx context.Context, partition int32) error

	// WrapProcess replaces the function of a loop with calls, so that package persistencetest can hold its calls.
	// method is the name of that method.
	WrapProcess func(fn func(*kgo.Record) error, method string) func(*kgo.Record) error

	// WrapTick is WrapProcess for the function of each call of Module.OnTick. index counts those calls from 0.
	WrapTick func(fn func(*kgo.Record) error, index int) func(*kgo.Record) error

	// WrapExpiry is WrapProcess for the expiries of each named state.
	WrapExpiry func(fn func(r *kgo.Record, id string) error, state string) func(r *kgo.Record, id string) error

	// TickClock replaces the wall clock of the ticks and deadlines, so that all runs of persistencetest.Check have the same ticks.
	TickClock *TickClock
}

// TickClock is the type of Settings.TickClock.
type TickClock struct {
	// Await blocks until the clock has reached from, and returns its time. ok is false if ctx ends first.
	Await     func(ctx context.Context, from time.Time) (now time.Time, ok bool)
	PastUntil time.Time // replaces the option of that name
}

// PastUntil is a date up to which no event counts as being in the future, whatever the member's clock says. Package persistencetest
// sets it, because a test's later events are ahead of the virtual clock. It is not in Settings, which a job replaces with its own.
type PastUntil time.Time

// SentUntil returns the highest timestamp that a test has sent, in Unix milliseconds. An event up to it moves event time, even if it is ahead
// of the virtual clock. Unlike PastUntil, it changes neither the ticks nor which events are valid.
type SentUntil func() int64

// TickObserver receives the *persistence.Module when it starts a loop with ticks or deadlines. Package persistencetest sets it for every member,
// so it is not in Settings either.
type TickObserver func(module any)

// Resolved has the values that some public options resolve to; see partitionapi.Resolve.
type Resolved struct {
	Logger          *slog.Logger
	HasStore        bool
	OutageTimeout   time.Duration        // 0 without that option
	OnMismatch      []reconcile.Override // in the order of the options
	HasKafkaOptions bool

	// These fields are nil if persistence.New would reject the options.
	Partitioner kgo.Partitioner // of output records
	Kafka       []kgo.Opt       // for an additional client, which never joins the group
}

// Position is the offset at which processing of one input partition resumes. A sink stores it with its results.
type Position struct {
	Topic   string
	TopicID string // as Kafka's tools print it; empty if unknown
	Offset  int64  // the next offset to process
	// LeaderEpoch is the leader epoch of the record before Offset, or a later epoch. It is -1 if it is unknown.
	LeaderEpoch int32

	// Initial is set only in the argument of the loader of RunFrom. It means that the group has no committed offset for
	// this input, so Offset follows from kgo.ConsumeStartOffset.
	Initial bool
}
