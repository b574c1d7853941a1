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
		// A sample is only evidence, so it is logged.
		return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
			if record.Key != nil {
				k.NotePartition(record)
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

// reuseWatcher is a codec whose deletions can name their rows.
type reuseWatcher interface {
	// WatchReusedKeys returns a function that reports whether a record deletes another row than its key has, or nil.
	WatchReusedKeys() func(key, value []byte) bool
}

const reusedKeyWarning = "a deletion has removed another row than it names, so the job lacks rows that the database has; " +
	"a transaction has moved a row to a key that was still in use, as a deferrable primary key allows; " +
	"have the table's rows sent again, with an incremental snapshot or by updating them, and in future move rows only to unused keys"

const infiniteKeyWarning = "a key seems to have an infinite date from Debezium's snapshot; Debezium encodes the date as a different number in later changes of the row, " +
	"so the job would keep the old row; use a finite date such as 9999-12-31 in primary keys, and start over with new topics"

// watchDebeziumKeys warns of keys that do not identify one row of a database. It is for a step that reads a
// table's topic. The evidence of a reused key is in memory, so a failure would not outlast a restart.
func watchDebeziumKeys(s *graph.Step, fold RecordFold) RecordFold {
	watcher, canWatch := s.Source.Codec.Info.(reuseWatcher)
	if !canWatch {
		return fold
	}

	deletesOtherRow := watcher.WatchReusedKeys()
	if deletesOtherRow == nil {
		return fold
	}

	var hasSeenInfinity atomic.Bool
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
		if deletesOtherRow(record.Key, record.Value) {
			warnOfKey(ctx, reusedKeyWarning, record)
		}
		if cdc.HasSnapshotInfinity(record.Key) && !hasSeenInfinity.Swap(true) {
			warnOfKey(ctx, infiniteKeyWarning, record)
		}
		return fold(ctx, k, record, a)
	}
}

func warnOfKey(ctx context.Context, warning string, record *kgo.Record) {
	if p := ownerctx.Handle[persistence.Partition](ctx); p != nil { // a test driver has none
		p.Logger().Warn(warning, "key", fmt.Sprintf("%.100s", cdc.WithoutSchema(record.Key)), "offset", record.Offset)
	}
}
