package localcopy

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/store"
)

// openedStore is a store that has been opened and filled already.
type openedStore struct{ db store.DB }

func (s openedStore) Open(context.Context) (store.DB, error) { return s.db, nil }

func namedRecord() *kgo.Record {
	key := format.AppendNamedKey(nil, format.StatePrefix("count"), []byte("bob"), "")
	return &kgo.Record{Key: key, Value: []byte("1"), Headers: format.AppendNamedHeaders(nil, 0)}
}

func TestANamedValueIsAnUnknownKindOnlyForOtherReaders(t *testing.T) {
	w := newWriter(t, 0)
	w.mustApply(t, namedRecord())
	require.True(t, w.summary.HasNamed)
	require.False(t, w.summary.HasCollections)
	require.False(t, w.summary.HasUnknownKind())
	require.NotEmpty(t, w.summary.UnknownKind, "a reader without named states must refuse the copy")

	w.mustApply(t, &kgo.Record{Key: []byte(format.KeyPrefix + "?"), Value: []byte("1"), Offset: 1, Headers: []kgo.RecordHeader{format.Kind("novel").Header()}})
	w.mustApply(t, namedRecord())
	require.True(t, w.summary.HasUnknownKind())
}

func TestOpenClearsNamedValuesThatAReaderWithoutThemHasStored(t *testing.T) {
	// This is the exact error of a reader that does not know the kind.
	const readerError = `unknown record kind "named" in the record with key "\xffkfence\x00N\x05count\x03bob": a newer release wrote it; upgrade the library`

	for name, tc := range map[string]struct {
		hasNamed    bool
		unknownKind string
		isKept      bool
	}{
		"written with named states": {hasNamed: true, unknownKind: unknownNamedKind, isKept: true},
		"written without them":      {unknownKind: readerError},
		"continued without them":    {unknownKind: unknownNamedKind},
		"with another unknown kind": {unknownKind: `unknown record kind "named2" in the record with key "k"`, isKept: true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWriter(t, 0)
			require.NoError(t, (&Set{db: w.db}).writeVersion())
			w.mustApply(t, namedRecord())
			w.summary.HasNamed, w.summary.UnknownKind = tc.hasNamed, tc.unknownKind
			w.mustApply(t)

			openSet(t, Config{Store: openedStore{w.db}})
			rows, _, loaded, err := Dump(w.db, 0)
			require.NoError(t, err)
			require.Equal(t, tc.isKept, loaded)
			require.Equal(t, tc.isKept, len(rows) == 1)
		})
	}
}
