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
	summary: "list the keys that have a snapshot",
	description: `Lists the keys whose latest committed snapshot is not a tombstone, sorted within each
partition. Each row has the value size, the offset of the last input record folded into
the state, and the snapshot's own offset and timestamp. For a key with collections, it
also has the number of entries in each. All keys of a partition are loaded into memory.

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
}

func runKeys(ctx context.Context, s *session) error {
	t, partitions, err := s.selectPartitions(ctx, s.snapshots)
	if err != nil {
		return err
	}
	s.out.header("PARTITION", "KEY", "SIZE", "SOURCE OFFSET", "LOG OFFSET", "TIME", "COLLECTIONS")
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
			s.out.row(row, row.Partition, row.Key, row.Size, formatNumber(row.SourceOffset), row.LogOffset, cli.FormatTime(row.Time), row.Collections)
		}
	}
	if shown < total {
		s.note("%d of %d keys are shown (--limit)", shown, total)
	}
	return nil
}

// liveKeys returns the latest committed snapshot of each key in a partition, sorted by formatted
// key. Deleted keys are omitted.
func liveKeys(ctx context.Context, s *session, t kadm.TopicDetail, partition int32) ([]keyRow, error) {
	live := make(map[string]keyRow)
	err := s.client.ReadSnapshots(ctx, t, partition, func(id format.Identity, r *kgo.Record) error {
		if id.Kind != format.KindSnapshot {
			return nil
		}
		if r.Value == nil {
			delete(live, id.Key)
			return nil
		}
		_, source, _ := format.SplitHeaders(r.Headers)
		sizes, err := collectionSizesOf(r)
		live[id.Key] = keyRow{Partition: partition, Key: s.keyFormat.format(r.Key), Size: len(r.Value), SourceOffset: source, LogOffset: r.Offset, Time: r.Timestamp, Collections: sizes}
		return err
	})
	rows := make([]keyRow, 0, len(live))
	for _, row := range live {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b keyRow) int {
		return cmp.Or(strings.Compare(a.Key, b.Key), cmp.Compare(a.LogOffset, b.LogOffset))
	})
	return rows, err
}
