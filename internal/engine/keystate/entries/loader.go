package entries

import (
	"iter"
	"unique"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/format"
)

// Loader collects entries and cleanup records during a recovery into memory. Compaction leaves them in any
// order relative to their keys' snapshots, so they are attached at the end. The zero value is ready to use.
type Loader struct {
	entries map[format.CollectionID]ordered.Map[value]
	dropped map[format.CollectionID]struct{}
	batch   ordered.Batch
}

// Used reports whether Add was called.
func (l *Loader) Used() bool { return l.entries != nil }

// Add applies a recovered entry, a cleanup record, or a tombstone for either, and takes ownership of the
// record's value. If the record's key cannot be parsed, the error matches format.ErrUnknownKind.
func (l *Loader) Add(kind format.Kind, s persistence.Snapshot) error {
	id, subkey, err := format.ParseKey(kind, s.Key)
	if err != nil {
		return err
	}
	if !l.Used() {
		*l = Loader{
			entries: make(map[format.CollectionID]ordered.Map[value]),
			dropped: make(map[format.CollectionID]struct{}),
			batch:   ordered.NewBatch(),
		}
	}

	switch m := l.entries[id]; {
	case kind == format.KindCleanup && s.Value == nil: // the cleanup has finished
		delete(l.dropped, id)
	case kind == format.KindCleanup:
		l.dropped[id] = struct{}{}
	case s.Value != nil:
		tag := unique.Make(string(format.LastHeader(s.Headers, format.FlowCodec))).Value() // the entries share one copy
		l.entries[id] = m.With(l.batch, subkey, value{data: s.Value, tag: tag})
	default:
		l.entries[id] = m.Without(l.batch, subkey)
		if l.entries[id].Len() == 0 {
			delete(l.entries, id)
		}
	}
	return nil
}

// Attach puts the recovered entries into a result of Parse that is not in use yet. It returns the first error of
// checkTag, which it calls for the entries' tags.
func (l *Loader) Attach(key string, s *Set, checkTag func(string) error) error {
	for i := range s.collections {
		c := &s.collections[i]
		c.base = l.entries[c.id(key)]
		c.Len = c.base.Len()

		// Most entries have the tag of the one before. The first value is not "", because a missing tag must be checked too.
		checked := "\x00"
		for _, v := range c.base.From("") {
			if v.tag == checked {
				continue
			}
			if err := checkTag(v.tag); err != nil {
				return err
			}
			checked = v.tag
		}
	}
	return nil
}

// Recovered yields the entries that Loader.Attach has put into the set.
func (s *Set) Recovered() iter.Seq[Row] {
	return func(yield func(Row) bool) {
		for i := 0; s != nil && i < len(s.collections); i++ {
			for subkey, v := range s.collections[i].base.From("") {
				if !yield(Row{Subkey: subkey, Value: v.data, Tag: v.tag}) {
					return
				}
			}
		}
	}
}

// Garbage returns the dropped collections whose cleanup is not finished.
func (l *Loader) Garbage() (all []Garbage) {
	for id := range l.dropped {
		all = append(all, Garbage{id: id, entries: l.entries[id]})
	}
	return all
}
