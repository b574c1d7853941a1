package main

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

var entriesCommand = command{
	name:     "entries",
	argument: "KEY",
	summary:  "list the entries of a key's collections",
	description: `Lists the committed entries of a key's collections (flow.Map), sorted by collection and
subkey. Entries of a cleared collection or a deleted key are omitted, even if the service
has not deleted their records yet. The key's entries are loaded into memory.

Integer subkeys are decimal, and string subkeys follow --key-format. Long subkeys and
values are truncated, except with --format json, where the value is base64-encoded.

For the values of named states (Module.State), use fencectl get.

The exit status is 1 if the key has neither a snapshot nor a named value.`,
	required: []string{"snapshots"},
	optional: []string{"collection", "limit", "key-format"},
	usages:   map[string]string{"limit": "show at most N entries (default all)"},
	run:      runEntries,
}

type entryRow struct {
	Partition  int32  `json:"partition"`
	Collection string `json:"collection"`
	Subkey     any    `json:"subkey"` // a string or a json.Number
	Codec      string `json:"codec"`
	LogOffset  int64  `json:"log_offset"`
	Value      []byte `json:"value_base64"`
}

func runEntries(ctx context.Context, s *session) error {
	contents := make(map[int32]*format.Inventory)
	states, err := findStates(ctx, s, func(id format.Identity, r *kgo.Record) error {
		if contents[r.Partition] == nil {
			contents[r.Partition] = format.NewInventory()
		}
		if id.Kind != format.KindSnapshot && s.collection != "" && id.Name != s.collection {
			return nil
		}
		return contents[r.Partition].Add(id, r, true)
	})
	if err != nil {
		return err
	}
	snapshot := states[0]
	entries := contents[snapshot.Partition].Visible(string(s.key))
	if len(entries) == 0 {
		sizes, _ := collectionSizesOf(snapshot) // Add has parsed the same header
		s.note("found no entries; the collections of key %s are: %s", s.keyFormat.format(s.key), sizes)
		return nil
	}
	s.out.header("COLLECTION", "SUBKEY", "SIZE", "LOG OFFSET", "VALUE")
	for i, e := range entries {
		if s.limit > 0 && i == s.limit {
			s.note("%d of %d entries are shown (--limit)", i, len(entries))
			break
		}
		row := entryRow{snapshot.Partition, e.Collection, s.keyFormat.format([]byte(e.Subkey)), e.Tag.Codec, e.Offset, e.Value}
		if decimal, ok := e.IntegerSubkey(); ok {
			row.Subkey = json.Number(decimal)
		}
		s.out.row(row, row.Collection, row.Subkey, len(e.Value), e.Offset, formatText(e.Value))
	}
	return nil
}

type collectionSizes map[string]int

func collectionSizesOf(snapshot *kgo.Record) (collectionSizes, error) {
	collections, err := format.CollectionsOf(snapshot.Headers)
	if err != nil {
		return nil, fmt.Errorf("offset %d: %w", snapshot.Offset, err)
	}
	if len(collections) == 0 {
		return nil, nil
	}
	sizes := make(collectionSizes)
	for _, c := range collections {
		sizes[c.Name] = c.Len
	}
	return sizes, nil
}

// String returns for example "items=3,tags=1", or "-" if there are no collections.
func (c collectionSizes) String() string {
	var all []string
	for name, n := range c {
		all = append(all, fmt.Sprintf("%s=%d", name, n))
	}
	slices.Sort(all)
	return orDash(strings.Join(all, ","))
}
