package snapshotlog

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// Kinds records which kinds of records, other than snapshots, a partition has had since its last rebuild.
type Kinds struct {
	HasCollections bool  // an entry or a cleanup record, or the tombstone of one
	HasNamed       bool  // a value of a named state, or its tombstone
	Unknown        error // describes the first record that this release cannot interpret
}

// Add adds the next record. It returns the record's kind, and whether this release can interpret it.
func (k *Kinds) Add(rec *kgo.Record) (kind format.Kind, known bool) {
	var err error
	kind = format.KindOf(rec.Headers)
	if kind != format.KindSnapshot {
		_, _, err = format.ParseKey(kind, rec.Key)
	}

	switch {
	case rec.Value == nil && format.IsRebuild(rec.Headers):
		*k = Kinds{} // a rebuild deletes all earlier records, whatever their kind
	case err == nil:
		k.HasCollections = k.HasCollections || !kind.IsState()
		k.HasNamed = k.HasNamed || kind == format.KindNamed
	case k.Unknown == nil:
		k.Unknown = err
	}
	return kind, err == nil
}
