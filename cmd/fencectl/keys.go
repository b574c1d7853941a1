package main

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/internal/format"
)

var keysCommand = command{
	name:    "keys",
	summary: "list the keys that have a snapshot or a named value",
	description: `Lists the keys whose latest committed snapshot is not a tombstone, sorted within each
partition. Each row has the value size, the offset of the last input record folded into
the state, and the snapshot's own offset and timestamp. For a key with collections, it
also has the number of entries in each. All keys of a partition are loaded into memory.

A key with values in named states (Module.State) also has one row. NAMED VALUES counts
them for each state. The size is then the key's total, and the offsets are its highest.

Unprintable keys are quoted, and get accepts the quoted form. For binary keys, use
--key-format hex or base64. Long keys are truncated, except with --format json.`,
	required: []string{"snapshots"},
	optional: []string{"limit", "key-format"},
	run:      runKeys,
}

type keyRow struct {
	Partition    int32     `json:"partition"`
	Key          string    `json:"key"`
	Size         int       `json:"size"`          // size of the value in bytes
	SourceOffset int64     `json:"source_offset"` // -1 if the snapshot records none
	LogOffset    int64     `json:"log_offset"`
	Time         time.Time `json:"time"`

	Collections collectionSizes `json:"collections,omitempty"`
	NamedValues collectionSizes `json:"named_values,omitempty"` // the number of values in each named state
}

func runKeys(ctx context.Context, s *session) error {
	t, partitions, err := s.selectPartitions(ctx, s.snapshots)
	if err != nil {
		return err
	}
	s.out.header("PARTITION", "KEY", "SIZE", "SOURCE OFFSET", "LOG OFFSET", "TIME", "COLLECTIONS", "NAMED VALUES")
	shown, total := 0, 0
	for _, id := range partitions {
		live, err := liveKeys(ctx, s, t, id)
		if err != nil {
			return err
		}
		total += len(live)
		for _, row := range live {
			if s.limit > 0 && shown == s.limit {
				break
			}
			shown++
			s.out.row(row, row.Partition, row.Key, row.Size, formatNumber(row.SourceOffset), row.LogOffset, cli.FormatTime(row.Time), row.Collections, row.NamedValues)
		}
	}
	if shown < total {
		s.note("%d of %d keys are shown (--limit)", shown, total)
	}
	return nil
}

// liveKeys describes the latest committed snapshot and named values of each key in a partition, sorted by formatted
// key. Deleted keys are omitted.
func liveKeys(ctx context.Context, s *session, t kadm.TopicDetail, partition int32) ([]keyRow, error) {
	live := make(map[string]keyRow)
	err := s.client.ReadSnapshots(ctx, t, partition, func(id format.Identity, r *kgo.Record) error {
		if !id.Kind.IsState() {
			return nil
		}
		if r.Value == nil {
			delete(live, string(r.Key))
			return nil
		}
		_, source, _ := format.SplitHeaders(r.Headers)
		sizes, err := collectionSizesOf(r)
		row := keyRow{Partition: partition, Key: s.keyFormat.format([]byte(id.Key)), Size: len(r.Value), SourceOffset: source, LogOffset: r.Offset, Time: r.Timestamp, Collections: sizes}
		if id.Kind == format.KindNamed {
			row.NamedValues = collectionSizes{id.Name: 1}
		}
		live[string(r.Key)] = row
		return err
	})
	rows := make([]keyRow, 0, len(live))
	for _, row := range live {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b keyRow) int {
		return cmp.Or(strings.Compare(a.Key, b.Key), cmp.Compare(a.LogOffset, b.LogOffset))
	})
	return mergeRows(rows), err
}

// mergeRows leaves one row for each key. The rows must be sorted by key and log offset.
func mergeRows(rows []keyRow) []keyRow {
	merged := rows[:0]
	for _, row := range rows {
		if len(merged) == 0 || merged[len(merged)-1].Key != row.Key {
			merged = append(merged, row)
			continue
		}

		total := &merged[len(merged)-1]
		total.Size += row.Size
		total.SourceOffset = max(total.SourceOffset, row.SourceOffset)
		total.LogOffset, total.Time = row.LogOffset, row.Time
		if total.NamedValues == nil {
			total.NamedValues = make(collectionSizes)
		}
		for name, n := range row.NamedValues {
			total.NamedValues[name] += n
		}
	}
	return merged
}
