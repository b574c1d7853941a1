package persistence

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// This file has the ways to read state from outside a loop. For an interactive query, Get and Page read this member's states,
// Placement maps a key to its partition, and Locate finds that partition's owner. A Table follows the snapshot topic instead.

// Get returns the committed state of a record key, for a caller outside the loop, such as an HTTP handler. It waits for the
// partition's recovery until ctx is canceled, but not for a call or a commit. The caller owns the returned bytes. The fields
// LogOffset and Timestamp are not set. Inside the loop, use [Module.Recover], which also sees the writes that have not committed.
//
// Get looks in the partition that [InputPartitioner] computes for key. A state with any other name, such as "seen/17" or "total",
// is in the partition of the record that has written it, so read it with [Partition.Get].
//
// If this member does not own the partition, the error matches [ErrNotOwned], and [Module.Locate] finds the owner. Package
// flow/answers forwards HTTP requests to that member. If the key's partition is not known, the error matches [ErrPartitioner].
// Get also fails under [Module.Run], where the handler or the flow has the states.
//
// A member that has lost its partition without noticing yet, as after a long pause of its process, returns the state of its last commit.
func (m *Module) Get(ctx context.Context, key []byte) (state Snapshot, found bool, err error) {
	id, err := m.partitionOfKey(key)
	if err == errNotRunning {
		err = notOwnedError{err}
	}
	if err != nil {
		return Snapshot{}, false, fmt.Errorf("persistence: Get: the partition of key %.64q is not known: %w", key, err)
	}

	p, err := m.Partition(id)
	if err != nil {
		return Snapshot{}, false, err
	}
	return p.Get(ctx, key)
}

// Get is like [Module.Get], for any state of this partition. [Module.Partition] returns the handle.
func (p *Partition) Get(ctx context.Context, key []byte) (state Snapshot, found bool, err error) {
	state, _, err = p.get(ctx, key)
	return state, state.Value != nil, err
}

// get also reports whether the state is known to be that of a record key.
func (p *Partition) get(ctx context.Context, key []byte) (state Snapshot, isOwnState bool, err error) {
	if p.m.cfg.stateless {
		return Snapshot{}, false, fmt.Errorf("persistence: Get: %w", ErrStateless)
	}

	s := pollloop.Snapshot{Key: bytes.Clone(key), SourceOffset: offsets.NoPosition}
	isOwnState, err = p.tracker.Get(ctx, &s)
	if err != nil {
		return Snapshot{}, false, fmt.Errorf("persistence: Get: %v: %w", p, err)
	}
	state.copyFrom(&s)
	return state, isOwnState, nil
}

// GetOwnState is for package answers, which need not search the other partitions for the state of a record key.
func (p partitionHooks) GetOwnState(ctx context.Context, key []byte) (state Snapshot, isOwnState bool, err error) {
	return p.get(ctx, key)
}

// Page returns up to n committed states of this partition, in the order of their keys' bytes. Their keys begin with prefix and
// are above after; both may be nil. A page has fewer than n states only if it is the last. For the next page, pass the last key
// as after. Transactions commit meanwhile, so neither a page nor a series of pages is a consistent snapshot.
//
// Page blocks and fails as [Module.Get] does, and the caller owns the result. It costs about one lookup for each result. Without
// a [LocalStore], the ownership's first page builds an index of the partition's keys, and holds up its commits meanwhile.
// Inside the loop, use [Module.Scan].
func (p *Partition) Page(ctx context.Context, prefix, after []byte, n int) ([]Snapshot, error) {
	switch {
	case p.m.cfg.stateless:
		return nil, fmt.Errorf("persistence: Page: %w", ErrStateless)
	case n < 1:
		return nil, fmt.Errorf("persistence: Page: the size is %d, but must be at least 1", n)
	}

	found, err := p.tracker.Page(ctx, string(prefix), string(after), n)
	if err != nil {
		return nil, fmt.Errorf("persistence: Page: %v: %w", p, err)
	}
	page := make([]Snapshot, len(found))
	for i := range found {
		page[i].copyFrom(&found[i])
	}
	return page, nil
}

// Murmur2 is the default partitioner of the Java client and franz-go.
func Murmur2(key []byte, partitions int) int { return placement.Murmur2(key, partitions) }

// CRC32 is the default partitioner of librdkafka and the clients built on it.
func CRC32(key []byte, partitions int) int { return placement.CRC32(key, partitions) }

// FNV1a is the default partitioner of Sarama and goka.
func FNV1a(key []byte, partitions int) int { return placement.FNV1a(key, partitions) }

// AnyPartition tells InputPartitioner that a key does not determine its partition. Keys are not checked, and queries
// search all partitions. It returns -1.
func AnyPartition([]byte, int) int { return placement.Unknown }

// ErrPartitioner means that a key may not be in the partition that [InputPartitioner] computes. To
// find the key, query all members that [Module.Locations] returns.
var ErrPartitioner = placement.ErrPartitioner

// Location identifies the member that owns a partition. After a crash, it identifies the crashed
// member until the next takeover.
type Location struct {
	Topic     string
	Partition int32
	Here      bool      // this member is the owner
	Address   string    // the owner's Address; empty if it has none or there is no owner
	Since     time.Time // time of the takeover, by the owner's clock; zero if unknown or if Here is set
}

// Locate returns the owner of the partition that [InputPartitioner] computes for key. If the partition is not
// assigned to this member, Locate queries the group coordinator, and blocks until the coordinator responds or
// ctx is canceled. A rebalance can make the result stale at any time, so the member that receives a forwarded
// query must check that it still owns the partition.
//
// Locate returns [ErrPartitioner] if the key does not determine a partition, or if
// Health.Partitioner reports a mismatch. It also fails before Run has looked up the topics.
func (m *Module) Locate(ctx context.Context, key []byte) (Location, error) {
	id, err := m.partitionOfKey(key)
	if err != nil {
		return Location{Topic: m.topics.Primary().Name, Partition: placement.Unknown}, fmt.Errorf("persistence: the partition of key %q is not known: %w", key, err)
	}
	return m.locate(ctx, id)
}

var errNotRunning = errors.New("the module is not running")

// partitionOfKey returns the partition that has the records of a key, or why that is not known.
func (m *Module) partitionOfKey(key []byte) (int32, error) {
	if m.placement.Partitions() == 0 {
		return placement.Unknown, errNotRunning
	}
	id := m.placement.PartitionOf(key)
	if id < 0 {
		return id, ErrPartitioner
	}
	return id, m.placement.Mismatch()
}

// Locations returns the owner of every partition, indexed by partition number. It blocks like
// [Module.Locate], and its results can be stale in the same way. The slice is empty before Run has
// looked up the topics.
func (m *Module) Locations(ctx context.Context) ([]Location, error) {
	n, _ := m.topics.Partitions()
	all := make([]Location, n)
	lookups := make([]func() error, len(all))
	for id := range all {
		lookups[id] = func() (err error) {
			all[id], err = m.locate(ctx, int32(id))
			return err
		}
	}
	return all, wait.Concurrently(lookups...)
}

// locate returns the owner of a partition, from the local assignment or else from the last commit's
// metadata.
func (m *Module) locate(ctx context.Context, id int32) (Location, error) {
	location := Location{Topic: m.topics.Primary().Name, Partition: id}
	switch p, refused := m.assigned.Find(id); {
	case p != nil && p.ownership.WasTakenOver():
		location.Here = true
		location.Address = m.cfg.address
		return location, nil
	case p != nil || refused != nil: // the last commit names a former owner
		return location, nil
	}

	last, err := m.topics.Primary().Committed.Latest(ctx, id)
	if err != nil {
		return location, fmt.Errorf("persistence: locating the owner of %s: %w", m.topics.Primary().PartitionName(id), err)
	}

	meta, _ := format.ParseMetadata(last.Metadata)
	location.Address = meta.Address
	if meta.Since > 0 {
		location.Since = time.Unix(meta.Since, 0)
	}
	return location, nil
}

func newPlacement(cfg *config, t *topics.Set, assigned func() int) *placement.Locator {
	assumed := placement.FromProducer(cfg.user.Partitioner, func() string { return t.Primary().Name })
	if cfg.inputPartitioner != nil {
		assumed = placement.Checked(cfg.inputPartitioner)
	}
	hasQueries := cfg.address != "" || cfg.inputPartitioner != nil
	partitions := func() int {
		inputs, _ := t.Partitions()
		return inputs
	}

	monitor := placement.NewMonitor(placement.Config{
		Assumed:    assumed,
		Inputs:     cfg.user.Topics,
		Snapshots:  cfg.snapshotTopic,
		Partitions: partitions,
		HasQueries: hasQueries,
		Log:        cfg.logger,
	})
	if cfg.stateless && !hasQueries {
		monitor.IgnoreRecords() // no state, join or query depends on the partitioning
	}

	verifier := placement.NewVerifier(monitor, sync.OnceValue(func() *placement.Tail {
		_, snapshots := t.Partitions()
		tail := placement.NewTail(t.Reader, t.Snapshot, snapshots)
		tail.Tombstones = true
		return tail
	}))
	splits := &placement.Splits{Assumed: assumed, Assigned: assigned, Partitions: partitions, Describe: cfg.extension.DescribeSplitKey}
	return &placement.Locator{Monitor: monitor, Verifier: verifier, Splits: splits}
}

// Table follows a compacted topic that another application writes, such as a service's snapshot
// topic. The caller maintains its own copy of the data through the callbacks; flow.View is a
// ready-made in-memory copy. A Table omits the entries of a flow's collections.
//
// Callbacks run sequentially for one partition and concurrently for different partitions. A slow callback
// delays the other partitions with the same leader by up to a second per fetch, or by more if several
// partitions are slow at the same time.
type Table struct {
	Topic string // required
	// Each receives the committed records of a partition, oldest first. A later record of a key replaces
	// an earlier one, and a nil Value deletes the key. Each may retain the bytes. Returning an error
	// ends Follow. Required.
	Each func(partition int32, s Snapshot) error
	// Forget must discard the copy of a partition. It is called if the log was truncated or recreated,
	// or tombstones may have expired unread. The whole partition is then delivered again. Required.
	Forget func(partition int32)
	// CaughtUp is called when a partition has been loaded, initially and after each Forget. May be nil.
	CaughtUp func(partition int32)
	// Ready is called once, when all partitions have caught up. May be nil.
	Ready func()
	// StallTimeout is how long Follow retries without progress during the initial load. The default is 3
	// min.
	StallTimeout time.Duration
	// Logger is slog.Default() by default.
	Logger *slog.Logger
	// Trim is called when retention or DeleteRecords has raised the log start. It must drop the partition's rows whose
	// LogOffset is lower. If it is nil, Forget is called instead.
	Trim func(partition int32, logStart int64)
	// Remove, if set, is called instead of Each for tombstones that carry this library's headers. Remove the
	// key only from the given partition: after a repartition, the key may be live in another partition.
	Remove func(partition int32, key []byte)
	// Progress is called for each new partition and after each fetch, including empty and failed ones.
	// May be nil.
	Progress func(partition int32, p TableProgress)
}

// TableProgress reports how up to date the copy of a partition is.
type TableProgress struct {
	Position int64 // the next offset to read
	End      int64 // the last high watermark seen
	// AsOf is the time up to which the copy is complete: all records committed before AsOf have been delivered,
	// and all partitions added before AsOf have been reported. It is zero until the partition is first loaded.
	AsOf    time.Time
	Loading bool  // the partition is being loaded; CaughtUp will follow
	Removed bool  // the topic was recreated without this partition
	Err     error // error of the last attempt, which will be retried
}

// Follow loads the table and then delivers its changes. It blocks until ctx or the context of
// kgo.WithContext is canceled, and then returns nil.
//
// Follow creates its own client from the options, ignoring group and topic options. Hooks that
// register with a client, such as kprom, need a separate instance. It needs the Read and
// DescribeConfigs ACLs on the topic.
//
// Before Ready, Follow fails if the topic is missing, not compacted or not authorized, or after
// StallTimeout without progress (with a [*RecoveryStalledError] once the partitions are known).
// After Ready, it retries all broker errors and reports them to Progress and the log. An error from
// Each, [ErrSnapshotFormat] or kgo.ErrMaxDecompress ends it at any time. So does a minute in which the
// brokers' addresses lead only to another cluster; see [Health.OtherCluster].
func (t Table) Follow(ctx context.Context, kafka ...kgo.Opt) error {
	if t.Topic == "" || t.Each == nil || t.Forget == nil || t.StallTimeout < 0 {
		return fmt.Errorf("persistence: Table: Topic, Each and Forget are required, and StallTimeout must not be negative; got Topic %q, Each set: %t, Forget set: %t, StallTimeout %v", t.Topic, t.Each != nil, t.Forget != nil, t.StallTimeout)
	}
	if err := kafkaopts.WithTableClient(ctx, kafka, t.follow); err != nil {
		return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
	}
	return nil
}

// follow returns nil when ctx ends.
func (t Table) follow(ctx context.Context, cl *kgo.Client) error {
	log, timeout := cmp.Or(t.Logger, slog.Default()).With("topic", t.Topic), cmp.Or(t.StallTimeout, defaults().stallTimeout)
	err := follow.Run(ctx, follow.Config{Client: cl, Topic: t.Topic, Sink: tableSink{ctx, t}, Logger: log, StallTimeout: timeout})
	if ctx.Err() != nil {
		return nil
	}
	if s, ok := errors.AsType[*follow.StalledError](err); ok {
		err = newStalledError(diagnose.Collect(ctx, cl, t.Topic, s.Partition, s.Target, s.LeaderEpoch), s.Position, time.Since(s.Since), s.Cause)
	}
	return err
}

type tableSink struct {
	ctx   context.Context
	table Table
}

func (s tableSink) Apply(partition int32, records []*kgo.Record) error {
	snapshotlog.CopyBytes(records)
	reserved := func(h kgo.RecordHeader) bool { return format.Reserved(h.Key) }
	for _, r := range records {
		if !format.HasState(r.Value, r.Headers) {
			r.Value = nil // the key of a flow may have only waiting events
		}
		var kinds snapshotlog.Kinds
		switch kind, _ := kinds.Add(r); {
		case s.ctx.Err() != nil:
			return s.ctx.Err()
		case r.Key == nil: // a record without a key belongs to no row
		case kinds.Unknown != nil:
			return fmt.Errorf("offset %d of partition %d: %w: %w", r.Offset, partition, ErrSnapshotFormat, kinds.Unknown)
		case kind != format.KindSnapshot: // a table has only the keys' snapshots, not the records of their collections
		case r.Value == nil && s.table.Remove != nil && slices.ContainsFunc(r.Headers, reserved):
			s.table.Remove(partition, r.Key)
		default:
			headers, source, _ := format.SplitHeaders(r.Headers)
			if err := s.table.Each(partition, Snapshot{Key: r.Key, Value: r.Value, SourceOffset: source, Headers: headers, LogOffset: r.Offset, Timestamp: r.Timestamp}); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s tableSink) Trim(partition int32, logStart int64) bool {
	if s.table.Trim == nil {
		return false
	}
	s.table.Trim(partition, logStart)
	return true
}

func (s tableSink) Discard(partition int32) { s.table.Forget(partition) }

func (s tableSink) Loaded(partition int32) {
	if s.table.CaughtUp != nil {
		s.table.CaughtUp(partition)
	}
}

func (s tableSink) Progress(partition int32, p follow.Progress) {
	if s.table.Progress != nil {
		s.table.Progress(partition, TableProgress{Position: p.Next, End: p.End, AsOf: p.AsOf, Loading: p.Loading, Removed: p.Removed, Err: p.Err})
	}
}

func (s tableSink) Ready() {
	if s.table.Ready != nil {
		s.table.Ready()
	}
}
