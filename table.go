package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/follow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafkaopts"
	"github.com/kafkafence/persistence/internal/restore"
)

// Table keeps a copy of a compacted topic that another application writes, such as a service's snapshots. The copy is
// the caller's; flow.View is a ready-made one.
//
// Calls for one partition are sequential, calls for different partitions concurrent. A slow call delays other partitions.
type Table struct {
	Topic string // required
	// Each gets the committed records of a partition, oldest first: a later one of a key replaces an earlier
	// one, and a nil Value deletes the key. It may keep the bytes. Its error ends Follow. Required.
	Each func(partition int32, s Snapshot) error
	// Forget is called when the copy of a partition may be wrong: the log was truncated or recreated, or tombstones
	// may have expired unread. The whole partition is then delivered again. Required.
	Forget func(partition int32)
	// CaughtUp is called when a partition is loaded, at first and after Forget. May be nil.
	CaughtUp func(partition int32)
	// Ready is called once, when all partitions have caught up. May be nil.
	Ready func()
	// StallTimeout is how long Follow retries without progress before Ready. The default is that of RecoveryStallTimeout.
	StallTimeout time.Duration
	// Logger is slog.Default() by default.
	Logger *slog.Logger
	// Trim is called when retention or DeleteRecords has raised the log start. It must drop the partition's rows whose
	// LogOffset is lower. If it is nil, Forget is called instead.
	Trim func(partition int32, logStart int64)
	// Remove, if set, is called instead of Each for tombstones that carry this library's headers. They apply to their
	// partition only: after a repartition, the key may be live in another one.
	Remove func(partition int32, key []byte)
	// Progress is called for each new partition and after each fetch, also an empty or failed one. May be nil.
	Progress func(partition int32, p TableProgress)
}

// TableProgress says how current the copy of a partition is.
type TableProgress struct {
	Position int64 // the next offset to read
	End      int64 // the last high watermark seen
	// AsOf is a time before which all committed records were delivered and all added partitions reported. It is zero
	// until the partition is first loaded.
	AsOf    time.Time
	Loading bool  // CaughtUp is still to come
	Removed bool  // the topic was recreated without this partition
	Err     error // of the last attempt, which is retried
}

// Follow loads the table and delivers its changes until ctx ends, or that of kgo.WithContext. Then it returns nil. The
// options say how the cluster is reached, as those of Kafka; group and topic options are ignored. Hooks that register
// something with a client, as kprom does, need an instance of their own. ACLs: Read and DescribeConfigs on the topic.
//
// Before Ready it fails if the topic does not exist, is not compacted or may not be read, and after StallTimeout (with a
// *RecoveryStalledError once the partitions are known). After Ready it retries all broker errors, and reports them to
// Progress and the log. An error of Each and kgo.ErrMaxDecompress end it at any time.
func (t Table) Follow(ctx context.Context, kafka ...kgo.Opt) error {
	if t.Topic == "" || t.Each == nil || t.Forget == nil || t.StallTimeout < 0 {
		return fmt.Errorf("persistence: Table: Topic, Each and Forget are required, and no StallTimeout below 0; they are %q, %t, %t and %v", t.Topic, t.Each != nil, t.Forget != nil, t.StallTimeout)
	}
	cl, err := kafkaopts.NewTableClient(kafka)
	if err != nil {
		return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
	}
	defer cl.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(cl.Context(), cancel)() // which the options may have set
	log, timeout := cmp.Or(t.Logger, slog.Default()).With("topic", t.Topic), cmp.Or(t.StallTimeout, defaults().stallTimeout)
	err = follow.Run(ctx, follow.Config{Client: cl, Topic: t.Topic, Sink: tableSink{ctx, t}, Logger: log, StallTimeout: timeout})
	if ctx.Err() != nil {
		return nil
	}
	if s, ok := errors.AsType[*follow.StalledError](err); ok {
		err = newStalledError(diagnose.Collect(ctx, cl, t.Topic, s.Partition, s.Target, s.LeaderEpoch), s.Position, time.Since(s.Since), s.Cause)
	}
	return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
}

// tableSink adapts a Table's functions to follow.Sink.
type tableSink struct {
	ctx   context.Context
	table Table
}

func (s tableSink) Apply(partition int32, records []*kgo.Record) error {
	restore.CopyBytes(records)
	reserved := func(h kgo.RecordHeader) bool { return format.Reserved(h.Key) }
	for _, r := range records {
		switch {
		case s.ctx.Err() != nil:
			return s.ctx.Err()
		case r.Key == nil:
		case r.Value == nil && s.table.Remove != nil && slices.ContainsFunc(r.Headers, reserved):
			s.table.Remove(partition, r.Key)
		default:
			user, source, _ := format.SplitHeaders(r.Headers)
			if err := s.table.Each(partition, Snapshot{Key: r.Key, Value: r.Value, SourceOffset: source, Headers: user, LogOffset: r.Offset, Timestamp: r.Timestamp}); err != nil {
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
