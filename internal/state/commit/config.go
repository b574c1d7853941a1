package commit

import (
	"context"
	"iter"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit/flowmeta"
	"github.com/kafkafence/persistence/internal/state/commit/tombstones"
)

// Broker is a GroupCommit's access to Kafka and to the group membership. The functions are called
// one at a time by the goroutine that commits, except Member and CheckOwned, which must be safe for
// concurrent use.
type Broker struct {
	// Member returns the consumer's current member ID and generation.
	Member func() wire.Member
	// CheckOwned returns nil while the ownership may write, and afterwards the reason why it ended.
	CheckOwned func() error
	// Txn runs transactions on the partition's own producer.
	Txn
	// ReplaceProducer creates a new producer. Its InitProducerID aborts or completes any transaction
	// that the old one left open.
	ReplaceProducer func(ctx context.Context, reason error) error
	// StableCommit fetches the group's committed offset for the primary input. It fails with
	// UNSTABLE_OFFSET_COMMIT while a transactional commit is pending. A former coordinator can return an outdated commit.
	StableCommit func(ctx context.Context) (wire.Commit, error)
	// LatestCommit is like StableCommit but ignores pending commits.
	LatestCommit func(ctx context.Context) (wire.Commit, error)
	// TxnStatus reads the log to find out whether the transaction that produced r committed.
	TxnStatus func(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error)
	// KnowsAssignment reports whether the member has received its assignment for the current generation.
	KnowsAssignment func() bool
	// HasUnansweredRequest reports whether, since the previous call, a transactional request got no
	// response and could still reach the broker.
	HasUnansweredRequest func() bool
	// EndIfCoordinatorLost ends the ownership if the group coordinator was unreachable after the given time.
	EndIfCoordinatorLost func(since time.Time)
	// Interrupt ends the ownership because of a transient fault, so that the partition is taken over again. It returns
	// an error that wraps cause and matches the reason why the ownership has ended.
	Interrupt func(cause error) error
	// RefreshAtEnd reports whether an ownership that ends now should commit an unchanged offset.
	RefreshAtEnd func() bool
}

// stopReason returns why the group commit can no longer write. It never returns nil.
func (b *Broker) stopReason(ctx context.Context) error {
	if err := b.CheckOwned(); err != nil {
		return err
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	return errdefs.ErrClosed
}

// Txn runs a partition's transactions one at a time, either on its own producer or as a participant
// in a shared transaction. After an error, the underlying producer must be replaced.
type Txn struct {
	// CommitOffsets opens the transaction and adds one offset per input to it, primary input first.
	CommitOffsets func(ctx context.Context, m wire.Member, commits []wire.Commit) error
	// CommitOffsetsWhile is like CommitOffsets, but may call produce while it waits for the response. It may be nil.
	CommitOffsetsWhile func(ctx context.Context, m wire.Member, commits []wire.Commit, produce func()) error
	// LastCommits may follow CommitOffsets. It fetches the group's commit for each input, ignoring pending ones. Unlike that of
	// Broker.LatestCommit, its result cannot be outdated. It is nil in a shared transaction.
	LastCommits func(ctx context.Context, m wire.Member) ([]wire.Commit, error)
	// Abort aborts the transaction. The producer must then be replaced. It is needed only with CommitOffsetsWhile,
	// LastCommits or Config.CheckProduced.
	Abort func(ctx context.Context) error
	// Produce sends the records, waits for their acknowledgements and sets their offsets. See
	// producer.Producer.Produce for isolateRecords and the errors.
	Produce func(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) []error
	// AmendOffsets replaces the commits that CommitOffsets has added. It may be called after Produce, and in a shared
	// transaction only once. On the partition's own producer, a rejection of oversized metadata leaves the transaction usable.
	AmendOffsets func(ctx context.Context, m wire.Member, commits []wire.Commit) error
	// End commits the transaction.
	End func(ctx context.Context) error
	// Leave is called after every attempt. If End was not reached, it keeps a shared transaction from
	// committing.
	Leave func()
}

// GrowthCheck is a topics.GrowthCheck for one transaction.
type GrowthCheck interface {
	Start()
	Wait(context.Context) error
}

// Config contains the values that the takeover determines. They do not change afterwards.
type Config struct {
	// Topic and Partition identify the owned partition of the primary input.
	Topic     string
	Partition int32
	Secondary []wire.Topic // secondary inputs

	Queue   *Queue
	Offsets Trackers
	Broker  Broker
	Shared  *SharedCommitter // nil disables shared transactions
	Hooks   Hooks
	Log     *slog.Logger
	Outage  *outage.Tracker // learns the result of each attempt

	// The fence; see fence.go.
	Owner        string        // identifies this ownership in the commit metadata
	Inherited    wire.Commit   // the group's commit at the takeover
	Member       wire.Member   // the membership before the inherited commit was fetched
	FenceWait    time.Duration // wait for a new generation after a rejected one; see OwnershipWait
	EndOwnership func(error)   // ends the ownership and fails the queued writes

	InheritedSecondary []wire.Commit // the secondary inputs' commits at the takeover

	// Batching and retries.
	MaxRecords   int            // limit on the records in one transaction
	MaxBytes     int            // limit on the bytes in one transaction
	Size         *txnsize.Limit // lowers MaxBytes while transactions are slow; may be nil
	Linger       time.Duration  // wait for more writes before a transaction that is not shared
	Timeout      time.Duration  // how long a batch is retried (TransactionTimeout)
	IsAtomic     bool           // the submitted batches are those of an atomic loop, and are paced like a flow's
	ReuseRecords bool           // no user code sees the produced records, so their memory may be reused

	// CheckProduced is extension.Settings.CheckProduced. It may be nil.
	CheckProduced func(ctx context.Context, partition int32) error

	// NewGrowthCheck is nil unless added partitions can move keys away from their state. OnGrowth gets the error if they have.
	NewGrowthCheck func(usesTime bool) GrowthCheck
	OnGrowth       func(error)

	// The snapshot log.
	SnapshotTopic          string
	LogStart               int64 // start offset at the takeover
	LogEnd                 int64 // end offset at the takeover, or format.Unknown without snapshots
	NeededFrom             int64 // format.Metadata.Start, or format.Unknown without state
	InputsFrom             int64 // see format.Metadata
	MarkersTakeNoOffset    bool  // the takeover has found that transaction markers take no offset
	MarkersMayTakeNoOffset bool  // markers may take no offset: the log is empty, or the last commit suggests it
	Rebuild                bool  // the first writes are the tombstones of a rebuild
	StoresPosition         bool  // each transaction ends with a position record; see format.PositionKey
	RepeatsOffset          bool  // see format.Metadata.Offset
	JobFormat2             bool  // see format.Metadata

	Tombstones         *tombstones.Set // the inherited ones; the GroupCommit takes ownership. It is nil without snapshots
	TombstoneRetention time.Duration   // the snapshot topic's delete.retention.ms
	HasRecovered       func() bool     // reports whether the handler has begun to poll; required with Tombstones

	// CurrentLogStart returns the snapshot log's start offset as of the last Produce response or later. It may be nil.
	CurrentLogStart func(context.Context) (int64, error)

	// Values for the commit metadata.
	InputID           string   // topic ID of the primary input
	SnapshotID        string   // topic ID of the snapshot topic
	FormerInputs      []string // topics that are no longer inputs
	History           string   // identifies the state since its last rebuild
	Partitions        int      // the partition count by which the states are placed, or 0
	InitialPartitions int      // see format.Metadata
	Draining          bool     // see format.Metadata
	DrainEnd          int64
	Since             int64  // start of the ownership, in Unix seconds
	Address           string // address that the member advertises for queries, if any
	Format            int    // the snapshot format at the takeover; see GroupCommit.SetFormat

	// Progress has each input's progress list at the takeover. It is nil unless an atomic loop drives the module, and is not modified.
	Progress []format.Progress
	// ProgressRoom is format.Metadata.ProgressRoom of the commit that Progress comes from.
	ProgressRoom int

	// FlowFields has the part of each commit's metadata that belongs to the engine.
	FlowFields *flowmeta.Fields
	// Keys returns format.Metadata.Keys for each commit. It may be nil, and must not block.
	Keys func() format.KeyUse
	// RecoversKeys returns format.Metadata.RecoversKeys for each commit. It may be nil, and must not block.
	RecoversKeys func() bool
	// Bounded returns format.Metadata.Bounded for each commit. It is nil unless the run is bounded, and must not block.
	Bounded func() *format.BoundedRun
}
