package main

import (
	"cmp"
	"context"
	"maps"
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
	summary:  "print the committed snapshot and named values of a key",
	description: `Prints the latest committed snapshot of a key. In text format, the value is written to
standard output byte for byte, without a trailing newline, and its metadata to standard
error. In JSON, the value is base64-encoded. All partitions are scanned in turn unless
--partition selects one. The metadata includes the size of each of the key's
collections; fencectl entries lists their contents.

If the key has values in named states (Module.State), the output is a table instead. It
has a row for the snapshot, if there is one, and for each value, with its state, ID and
deadline. Unprintable values are quoted. In JSON, each row is an object of its own.

The exit status is 1 if the key has neither a snapshot nor a named value.`,
	required: []string{"snapshots"},
	optional: []string{"key-format"},
	run:      runGet,
}

type valueRow struct {
	keyRow
	namedValue
	CommittableOffset int64             `json:"committable_offset"`    // input offset that the snapshot's transaction committed; -1 unless it is that transaction's last snapshot
	Headers           map[string]string `json:"headers,omitempty"`     // user headers as text; the last duplicate wins
	HeaderList        []headerRow       `json:"header_list,omitempty"` // user headers in order, including duplicates
	Value             []byte            `json:"value_base64"`
}

type headerRow struct {
	Name  string `json:"name"`
	Value []byte `json:"value_base64"`
}

// namedValue identifies a value of a named state. It is zero for a plain snapshot.
type namedValue struct {
	StateName string `json:"named_state,omitempty"`
	ID        string `json:"id,omitempty"`
	Deadline  int64  `json:"deadline_ms,omitempty"` // in Unix milliseconds
}

func namedValueOf(r *kgo.Record) namedValue {
	key, _ := format.ParseNamedKey(string(r.Key))
	_, deadline := format.CutNamedHeaders(r.Headers)
	return namedValue{key.State, formatText([]byte(key.ID)), deadline}
}

func runGet(ctx context.Context, s *session) error {
	states, err := findStates(ctx, s, func(format.Identity, *kgo.Record) error { return nil })
	if err != nil {
		return err
	}
	if len(states) == 1 && format.KindOf(states[0].Headers) == format.KindSnapshot {
		return printSnapshot(s, states[0])
	}

	s.out.header("PARTITION", "STATE", "ID", "DEADLINE", "VALUE")
	for _, r := range states {
		row := newValueRow(s, r)
		deadline := "-"
		if row.Deadline != 0 {
			deadline = cli.FormatTime(time.UnixMilli(row.Deadline))
		}
		s.out.row(row, row.Partition, cmp.Or(row.StateName, "(snapshot)"), orDash(row.ID), deadline, wholeText(formatText(r.Value)))
	}
	return nil
}

// printSnapshot prints the snapshot of a key that has no named values.
func printSnapshot(s *session, r *kgo.Record) (err error) {
	row := newValueRow(s, r)
	if row.Collections, err = collectionSizesOf(r); err != nil {
		return cluster.ReadError(s.snapshots, r.Partition, err)
	}
	if s.json {
		s.out.object(row)
		return nil
	}
	s.note("partition %d, log offset %d, source offset %s, committable offset %s, %d bytes, %s",
		r.Partition, r.Offset, formatNumber(row.SourceOffset), formatNumber(row.CommittableOffset), len(r.Value), r.Timestamp.UTC().Format(time.RFC3339Nano))
	if len(row.Collections) > 0 {
		s.note("entries per collection: %s; list them with fencectl entries", row.Collections)
	}
	return s.out.raw(r.Value)
}

// findStates returns the latest committed snapshot of the requested key, followed by the key's named values in the order of their
// states and IDs. It passes all of the key's records to visit. If the key has neither, it says so and returns errProblemFound.
func findStates(ctx context.Context, s *session, visit cluster.SnapshotVisitor) ([]*kgo.Record, error) {
	t, partitions, err := s.selectPartitions(ctx, s.snapshots)
	if err != nil {
		return nil, err
	}

	newest := make(map[format.Identity]*kgo.Record)
	for _, partition := range partitions {
		found := make(map[format.Identity]*kgo.Record)
		err := s.client.ReadSnapshots(ctx, t, partition, func(id format.Identity, r *kgo.Record) error {
			if id.Key != string(s.key) {
				return nil
			}
			if id.Kind.IsState() {
				clone := cluster.CloneSnapshot(r) // the original would keep its whole fetch in memory
				clone.Partition, clone.Offset = r.Partition, r.Offset
				found[id] = clone
			}
			return visit(id, r)
		})
		if err != nil {
			return nil, err
		}

		for id, hidden := range found {
			if newest[id] == nil || supersedes(hidden, newest[id]) {
				hidden, newest[id] = newest[id], hidden
			}
			if hidden != nil {
				noteHidden(s, hidden, newest[id])
			}
		}
	}
	return liveStates(s, newest)
}

// liveStates returns the result of findStates, given the newest record of each of the key's states.
func liveStates(s *session, newest map[format.Identity]*kgo.Record) (live []*kgo.Record, err error) {
	if len(newest) == 0 {
		s.note("key %s has no snapshot in %s", s.keyFormat.format(s.key), s.snapshots)
		return nil, errProblemFound
	}

	byName := func(a, b format.Identity) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Subkey, b.Subkey))
	}
	var tombstone *kgo.Record
	for _, id := range slices.SortedFunc(maps.Keys(newest), byName) {
		if r := newest[id]; r.Value != nil {
			live = append(live, r)
		} else if tombstone == nil || r.Timestamp.After(tombstone.Timestamp) {
			tombstone = r
		}
	}

	if len(live) == 0 {
		s.note("key %s was deleted: partition %d, log offset %d, %s", s.keyFormat.format(s.key), tombstone.Partition, tombstone.Offset, cli.FormatTime(tombstone.Timestamp))
		return nil, errProblemFound
	}
	return live, nil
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

func newValueRow(s *session, r *kgo.Record) valueRow {
	headers, _ := format.CutNamedHeaders(r.Headers)
	user, source, committable := format.SplitHeaders(headers)
	row := valueRow{keyRow{Partition: r.Partition, Key: s.keyFormat.format(s.key), Size: len(r.Value), SourceOffset: source, LogOffset: r.Offset, Time: r.Timestamp},
		namedValueOf(r), committable, nil, nil, r.Value}
	for _, h := range user {
		if row.Headers == nil {
			row.Headers = make(map[string]string)
		}
		row.Headers[h.Key] = string(h.Value)
		row.HeaderList = append(row.HeaderList, headerRow{h.Key, h.Value})
	}
	return row
}
