package main

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/format"
)

var getCommand = command{
	name:     "get",
	argument: "KEY",
	summary:  "print the latest committed snapshot of a key",
	description: `Prints the latest committed snapshot of a key. In text format, the value is written to
standard output byte for byte, without a trailing newline, and its metadata to standard
error. In JSON, the value is base64-encoded. All partitions are scanned in turn unless
--partition selects one. The metadata includes the size of each of the key's
collections; fencectl entries lists their contents.

The exit status is 1 if the key has no snapshot or the latest one is a tombstone.`,
	required: []string{"snapshots"},
	optional: []string{"key-format"},
	run:      runGet,
}

type valueRow struct {
	keyRow
	CommittableOffset int64             `json:"committable_offset"`    // input offset that the snapshot's transaction committed; -1 unless it is that transaction's last snapshot
	Headers           map[string]string `json:"headers,omitempty"`     // user headers as text; the last duplicate wins
	HeaderList        []headerRow       `json:"header_list,omitempty"` // user headers in order, including duplicates
	Value             []byte            `json:"value_base64"`
}

type headerRow struct {
	Name  string `json:"name"`
	Value []byte `json:"value_base64"`
}

func runGet(ctx context.Context, s *session) error {
	newest, err := findSnapshot(ctx, s, func(format.Identity, *kgo.Record) error { return nil })
	if err != nil {
		return err
	}
	_, source, committable := format.SplitHeaders(newest.Headers)
	row := newValueRow(s.keyFormat, newest, source, committable)
	if row.Collections, err = collectionSizesOf(newest); err != nil {
		return cluster.ReadError(s.snapshots, newest.Partition, err)
	}
	if s.json {
		s.out.object(row)
		return nil
	}
	s.note("partition %d, log offset %d, source offset %s, committable offset %s, %d bytes, %s",
		newest.Partition, newest.Offset, formatNumber(source), formatNumber(committable), len(newest.Value), newest.Timestamp.UTC().Format(time.RFC3339Nano))
	if len(row.Collections) > 0 {
		s.note("entries per collection: %s; list them with fencectl entries", row.Collections)
	}
	return s.out.raw(newest.Value)
}

// findSnapshot returns the latest committed snapshot of the requested key, and passes all of the key's records to
// visit. If the key has no snapshot or was deleted, it says so and returns errProblemFound.
func findSnapshot(ctx context.Context, s *session, visit cluster.SnapshotVisitor) (newest *kgo.Record, err error) {
	t, partitions, err := s.selectPartitions(ctx, s.snapshots)
	if err != nil {
		return nil, err
	}
	for _, partition := range partitions {
		var found *kgo.Record
		err := s.client.ReadSnapshots(ctx, t, partition, func(id format.Identity, r *kgo.Record) error {
			if id.Key != string(s.key) {
				return nil
			}
			if id.Kind == format.KindSnapshot {
				found = r
			}
			return visit(id, r)
		})
		if err != nil {
			return nil, err
		}
		if found == nil {
			continue
		}

		hidden := found
		if newest == nil || supersedes(found, newest) {
			hidden, newest = newest, found
		}
		if hidden != nil {
			noteHidden(s, hidden, newest)
		}
	}
	if newest == nil {
		s.note("key %s has no snapshot in %s", s.keyFormat.format(s.key), s.snapshots)
		return nil, errProblemFound
	}
	if newest.Value == nil {
		s.note("key %s was deleted: partition %d, log offset %d, %s", s.keyFormat.format(s.key), newest.Partition, newest.Offset, cli.FormatTime(newest.Timestamp))
		return nil, errProblemFound
	}
	return newest, nil
}

// noteHidden reports a key's record in another partition than the shown record. It does not report an older tombstone, which is
// normal after a repartition.
func noteHidden(s *session, hidden, shown *kgo.Record) {
	switch {
	case hidden.Value != nil:
		s.note("the key is in partition %d too; the newer one is shown; use --partition to select a partition", hidden.Partition)
	case hidden.Timestamp.After(shown.Timestamp):
		s.note("partition %d has a newer tombstone for the key; unless a repartition has moved the key from there, the snapshot that is shown "+
			"may be outdated; use --partition to select a partition", hidden.Partition)
	}
}

// supersedes compares a key's last records in two partitions. As in a flow.View, this library's tombstone applies only to its own
// partition: the tombstone that a repartition leaves can be renewed, and is then newer than the moved state.
func supersedes(r, other *kgo.Record) bool {
	switch {
	case r.Value != nil && isLibraryTombstone(other):
		return true
	case other.Value != nil && isLibraryTombstone(r):
		return false
	}
	return r.Timestamp.After(other.Timestamp)
}

func isLibraryTombstone(r *kgo.Record) bool {
	return r.Value == nil && slices.ContainsFunc(r.Headers, func(h kgo.RecordHeader) bool { return format.Reserved(h.Key) })
}

func newValueRow(f keyFormat, r *kgo.Record, source, committable int64) valueRow {
	user, _, _ := format.SplitHeaders(r.Headers)
	row := valueRow{keyRow{Partition: r.Partition, Key: f.format(r.Key), Size: len(r.Value), SourceOffset: source, LogOffset: r.Offset, Time: r.Timestamp},
		committable, nil, nil, r.Value}
	for _, h := range user {
		if row.Headers == nil {
			row.Headers = make(map[string]string)
		}
		row.Headers[h.Key] = string(h.Value)
		row.HeaderList = append(row.HeaderList, headerRow{h.Key, h.Value})
	}
	return row
}
