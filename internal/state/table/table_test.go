package table

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

var (
	inputs = []string{format.Primary, "other"}
	keys   = []string{"a", "b", "c", "d", "e", "f", "g", "h"}
)

// modelWrite is the last write of a key in a draft or a cut.
type modelWrite struct {
	Version
	cause Cause
}

type modelCut struct {
	*Cut
	writes map[string]modelWrite
}

// model keeps in maps what a Table should have.
type model struct {
	*testing.T
	rng      *rand.Rand
	table    *Table
	hasStore bool

	committed  map[string]Version // without the rows that the table should have dropped
	cuts       []modelCut         // all so far
	pending    []modelCut         // those that have not committed
	draft      map[string]modelWrite
	draftBytes int             // the total of Growth.Bytes
	rows       map[string]*Row // results of Read, which may be old
}

func (m *model) randomVersion() Version {
	v := Version{Source: m.rng.Int64N(100), IsSettled: m.rng.IntN(4) > 0}
	v.Value = faketest.Pick(m.rng, nil, nil, []byte{}, bytes.Repeat([]byte{byte(m.rng.Uint32())}, 1<<m.rng.IntN(11)))
	if m.rng.IntN(3) == 0 {
		v.Headers = format.AppendHeaders(nil, []kgo.RecordHeader{{Key: "h", Value: faketest.Pick(m.rng, nil, []byte{}, []byte("v"))}})
	}
	if m.rng.IntN(3) == 0 {
		v.Writer, v.WriterInput = format.WriterOfKey([]byte(faketest.Pick(m.rng, keys...))), uint8(m.rng.IntN(len(inputs)))
	}
	return v
}

func (m *model) apply() {
	cause := Cause{Offset: m.rng.Int64N(100), Input: m.rng.Int32N(2)}
	rowsBefore := len(m.draft)
	var writes []Write
	for index, k := range m.rng.Perm(len(keys))[:m.rng.IntN(4)] {
		v := m.randomVersion()
		m.draft[keys[k]] = modelWrite{v, Cause{cause.Offset, cause.Input, int32(index)}}
		v.Value, v.Headers = bytes.Clone(v.Value), bytes.Clone(v.Headers)
		writes = append(writes, Write{Key: []byte(keys[k]), Version: v, Row: faketest.Pick(m.rng, nil, m.rows[keys[k]])})
	}

	growth := m.table.Apply(writes, cause)
	require.Equal(m, len(m.draft)-rowsBefore, growth.Rows)
	m.draftBytes += growth.Bytes
	for _, w := range writes {
		overwrite(w.Key, &w.Version)
	}
}

// overwrite changes bytes that the table must not share.
func overwrite(key []byte, v *Version) {
	clear(key)
	clear(v.Value)
	clear(v.Headers)
}

func (m *model) cut() {
	for key, w := range m.draft {
		m.draftBytes -= len(key) + w.Size()
	}
	require.Zero(m, m.draftBytes)

	cut := modelCut{m.table.Cut(), m.draft}
	m.cuts = append(m.cuts, cut)
	m.pending = append(m.pending, cut)
	m.draft = map[string]modelWrite{}
}

// commit commits the oldest n pending cuts together.
func (m *model) commit(n int) {
	m.table.Commit(m.pending[n-1].Cut, m.hasStore)
	for _, cut := range m.pending[:n] {
		for key, w := range cut.writes {
			m.committed[key] = w.Version
		}
	}
	m.pending = m.pending[n:]
}

// newest returns the version in a key's row, and whether it should have one.
func (m *model) newest(key string) (Version, bool) {
	for _, cut := range slices.Backward(append(slices.Clip(m.pending), modelCut{writes: m.draft})) {
		if w, found := cut.writes[key]; found {
			return w.Version, true
		}
	}
	v, found := m.committed[key]
	return v, found && !m.hasStore && !isForgettable(v)
}

func isForgettable(v Version) bool { return v.Value == nil && v.IsSettled }

func (m *model) compareReads() {
	var withRows []string
	for _, key := range keys {
		want, hasRow := m.newest(key)
		var got Copy
		row, _ := m.table.Read([]byte(key), &got)
		require.Equal(m, hasRow, row != nil, key)
		if hasRow {
			require.Equal(m, Copy{Key: []byte(key), Version: want}, got)
			overwrite(got.Key, &got.Version)
			withRows = append(withRows, key)
			m.rows[key] = faketest.Pick(m.rng, row, m.rows[key])
		}

		if !m.hasStore {
			var committed Copy
			require.True(m, m.table.ReadCommitted([]byte(key), &committed))
			require.Equal(m, m.committed[key].Value, committed.Value, key)
			if committed.Value != nil {
				require.Equal(m, m.committed[key], committed.Version, key)
			}
		}
	}

	listed, _ := m.table.AppendKeys(nil)
	require.ElementsMatch(m, withRows, listed)
}

func (m *model) compareCuts() {
	for _, cut := range m.cuts {
		writes := maps.Clone(cut.writes)
		for i := range cut.Len() {
			key := string(cut.At(i).Key)
			require.Contains(m, writes, key)
			w := writes[key]
			require.Equal(m, Snapshot{Key: []byte(key), Value: w.Value, Source: w.Source, Headers: w.AllHeaders(inputs)}, *cut.At(i))
			require.Equal(m, w.cause, cut.CauseOf(i))
			delete(writes, key)
		}
		require.Empty(m, writes)
	}
}

func TestRandomUseAgreesWithMaps(t *testing.T) {
	for seed := range faketest.Seeds(100) {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			m := &model{T: t, rng: rand.New(rand.NewPCG(seed, 0)), table: New(inputs), hasStore: seed%2 == 1}
			m.committed, m.draft, m.rows = map[string]Version{}, map[string]modelWrite{}, map[string]*Row{}
			recovered := Rows{}
			for _, key := range keys[:m.rng.IntN(len(keys))] {
				if v := m.randomVersion(); !m.hasStore && !isForgettable(v) {
					recovered.Put([]byte(key), &v)
					m.committed[key] = v
				}
			}
			m.table.Load(recovered)

			for range 100 {
				switch choice := m.rng.IntN(6); {
				case choice == 0:
					m.cut()
				case choice == 1 && len(m.pending) > 0:
					m.commit(1 + m.rng.IntN(len(m.pending)))
				default:
					m.apply()
				}
				m.compareReads()
			}
			m.compareCuts()
		})
	}
}

func TestAClosedTableIsNotLoadedButStillCutsItsWrites(t *testing.T) {
	table := New(inputs)
	table.Close()
	table.Load(Rows{})
	table.Apply([]Write{{Key: []byte("k"), Value: []byte("v")}}, Cause{})

	_, isLoaded := table.Read([]byte("k"), new(Copy))
	require.False(t, isLoaded)
	require.Equal(t, "v", string(table.Cut().At(0).Value))
}

func TestARowTakes48Bytes(t *testing.T) {
	require.LessOrEqual(t, unsafe.Sizeof(Row{}), uintptr(48))
}
