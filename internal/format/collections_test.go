package format

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestCollectionFormatIsStable(t *testing.T) {
	id := CollectionID{"cart", "items", 0x0102030405060708}
	require.Equal(t, "\xffkfence\x00E\x04cart\x05items\x01\x02\x03\x04\x05\x06\x07\x08apple", string(id.EntryKey("apple")))
	require.Equal(t, "\xffkfence\x00G\x04cart\x05items\x01\x02\x03\x04\x05\x06\x07\x08", string(id.CleanupKey()))
	header := AppendCollection(AppendCollection(nil, Collection{"items", 255, 3, "ap"}), Collection{"tags", 1, 1, ""})
	require.Equal(t, "items=ff,3,6170&tags=1,1,", string(header))
	require.Equal(t, "entry items string json/1", EntryTag{"items", "string", "json/1"}.String())
	require.Equal(t, "5,7", string(Rekeyed{5, 7}.Bytes()))
	require.Equal(t, "a+b,2,3,99", string(Watermark{"a+b", 2, 3, 99}.Bytes()))

	_, _, err := ParseKey(KindOf([]kgo.RecordHeader{{Key: KindHeader, Value: []byte("index")}}), id.EntryKey(""))
	require.ErrorIs(t, err, ErrUnknownKind)
	require.NotEqual(t, KindSnapshot, KindOf([]kgo.RecordHeader{{Key: KindHeader}}))
}

func FuzzEntryKeysOfDifferentCollectionsDoNotOverlap(f *testing.F) {
	f.Add("a", "bc", "ab", "c", uint64(1<<64-1), "x")
	f.Add("a", "b", "a\x01b", "b", uint64(0), "")
	f.Fuzz(func(t *testing.T, key, name, otherKey, otherName string, generation uint64, subkey string) {
		id, other := CollectionID{key, name, generation}, CollectionID{otherKey, otherName, generation}
		parsed, parsedSubkey, err := ParseKey(KindEntry, id.EntryKey(subkey))
		require.NoError(t, err)
		require.Equal(t, []any{id, subkey}, []any{parsed, parsedSubkey})
		inRange := bytes.Compare(id.EntryKey(subkey), other.EntryKey("")) >= 0 && bytes.Compare(id.EntryKey(subkey), PrefixEnd(other.EntryKey(""))) < 0
		require.Equal(t, id == other, inRange)
	})
}

func FuzzCollectionAndRekeyParsers(f *testing.F) {
	for _, seed := range []string{"items=ff,3,6170&tags=1,1,", "5,7", "a,2,3,99", EntryPrefix + "\x01a\x01b12345678c", EntryPrefix + "\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if id, subkey, err := ParseKey(KindEntry, data); err == nil {
			require.Equal(t, data, id.EntryKey(subkey))
		}
		if all, err := CollectionsOf([]kgo.RecordHeader{{Key: FlowCollections, Value: data}}); err == nil {
			var header []byte
			for _, c := range all {
				header = AppendCollection(header, c)
			}
			again, _ := CollectionsOf([]kgo.RecordHeader{{Key: FlowCollections, Value: header}})
			require.Equal(t, all, again)
		}
		if r, err := ParseRekeyed(data); err == nil {
			again, _ := ParseRekeyed(r.Bytes())
			require.Equal(t, r, again)
		}
		if w, err := ParseWatermark(data); err == nil {
			again, _ := ParseWatermark(w.Bytes())
			require.Equal(t, w, again)
		}
	})
}
