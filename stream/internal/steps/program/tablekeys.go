package program

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
)

// watchSplitKeys adds the checks for a key in two partitions of a table's topic that need no stored row. A
// reader samples the keys, which works however far apart their records are. The step where they meet
// remembers deletions, whichever members have read them.
func watchSplitKeys(s *graph.Step, fold RecordFold) RecordFold {
	readsTableTopic := s.Source != nil && s.ReadsOnlyRows()
	switch {
	case readsTableTopic && len(s.NewestWinsInputs) == 0:
		// The reader of an operation only logs its finding, because the step that stores the row then fails, and does so again after a restart.
		isOnlyCheck := s.PartOf == ""
		return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
			if record.Key != nil {
				k.NotePartition(record)
			}
			if split := k.SplitKey(); isOnlyCheck && split != "" {
				return failure.Fatal(fmt.Errorf("stream: %s; a restart can hide this error, and keep an outdated row", split))
			}
			return fold(ctx, k, record, a)
		}

	case len(s.TableTopicByLink) > 0:
		// Each message names the partition that it is from. The fold compares that with a stored row, but a
		// deleted row leaves none. A deletion is remembered only once the fold has applied it, and a conflict
		// fails the call because a row would be wrong.
		deletions := make(map[string]*rows.Deletions)
		for link := range s.TableTopicByLink {
			if slices.Contains(s.NewestWinsInputs, link) {
				fold = ignoreSourcePartitions(link, fold)
			} else {
				deletions[link] = rows.NewDeletions()
			}
		}
		return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
			err := fold(ctx, k, record, a)
			if err == nil && deletions[record.Topic] != nil {
				err = deletions[record.Topic].Observe(record.Key, record.Value)
			}

			// The record is from a link, so the error would otherwise name only that.
			if _, isSplit := errors.AsType[rows.SplitKeyError](err); isSplit {
				return fmt.Errorf("stream: reading the table in topic %s: %w", s.TableTopicByLink[record.Topic], err)
			}
			return err
		}
	}
	return fold
}

// ignoreSourcePartitions lets a step take the changes that the old reader has left in a link, whichever partitions
// they are from.
func ignoreSourcePartitions(link string, fold RecordFold) RecordFold {
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
		if record.Topic == link {
			record = new(*record)
			record.Value = rows.WithoutSourcePartition(record.Value)
		}
		return fold(ctx, k, record, a)
	}
}

// WatchReusedKeys returns a function that reports whether a record deletes another row than its key has, or nil unless the step's table is
// from Debezium. The function needs all records of the step's topic.
func WatchReusedKeys(s *graph.Step) func(key, value []byte) bool {
	type watcher interface {
		WatchReusedKeys() func(key, value []byte) bool
	}
	if codec, canWatch := s.Source.Codec.Info.(watcher); canWatch {
		return codec.WatchReusedKeys()
	}
	return nil
}

const infiniteKeyWarning = "a key seems to have an infinite date from Debezium's snapshot; Debezium encodes the date as a different number in later changes of the row, " +
	"so the job would keep the old row; use a finite date such as 9999-12-31 in primary keys, and start over with new topics"

// watchInfiniteKeys is for a step that reads a table's topic. It only warns, because an ordinary integer can have the same value.
func watchInfiniteKeys(s *graph.Step, fold RecordFold) RecordFold {
	if isDebezium := WatchReusedKeys(s) != nil; !isDebezium {
		return fold
	}

	var hasSeenInfinity atomic.Bool
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
		if cdc.HasSnapshotInfinity(record.Key) && !hasSeenInfinity.Swap(true) {
			if p := ownerctx.Handle[persistence.Partition](ctx); p != nil { // a test driver has none
				p.Logger().Warn(infiniteKeyWarning, "key", fmt.Sprintf("%.100s", cdc.WithoutSchema(record.Key)), "offset", record.Offset)
			}
		}
		return fold(ctx, k, record, a)
	}
}
