// Package storetest checks an implementation of [store.Store].
package storetest

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/store"
)

// Run tests a store by applying seeded random operations, including Clear, Close and Open, and comparing the
// results with a map. newStore must return an empty store. If the DB implements [store.MultiGetter], Run
// tests GetMany too. Run does not simulate crashes or damaged data.
func Run(t *testing.T, newStore func(t *testing.T) store.Store) {
	for seed := range uint64(4) {
		r, s, model := rand.New(rand.NewPCG(seed, 0)), newStore(t), make(map[string]string)
		db, err := s.Open(t.Context())
		require.NoError(t, err)
		for step := range 200 {
			ops := randomOps(r, model)
			require.NoError(t, db.Write(ops))
			for _, op := range ops {
				clear(op.Key)
				clear(op.Value)
			}
			switch r.IntN(100) {
			case 0:
				require.NoError(t, db.Clear())
				clear(model)
			case 1:
				require.NoError(t, db.Flush())
			case 2:
				require.NoError(t, db.Close())
				_, _, err = db.Get([]byte("k"))
				require.ErrorIs(t, err, store.ErrClosed)
				if many, ok := db.(store.MultiGetter); ok {
					require.ErrorIs(t, many.GetMany([][]byte{[]byte("k")}, func([]byte, bool) bool { return true }), store.ErrClosed)
				}
				db, err = s.Open(t.Context())
				require.NoError(t, err)
			}
			key := randomKey(r)
			value, found, err := db.Get(key)
			require.NoError(t, err)
			want, wantFound := model[string(key)]
			require.Equal(t, []any{want, wantFound}, []any{string(value), found}, "seed %d, step %d: Get(%q)", seed, step, key)
			checkScan(t, db, model, string(randomKey(r)), string(randomKey(r)), 1+r.IntN(2000))
			if many, ok := db.(store.MultiGetter); ok {
				checkGetMany(t, many, model, rand.New(rand.NewPCG(seed, uint64(1+step))))
			}
		}
		require.Positive(t, db.Stats().CacheBudget)
		require.NoError(t, db.Close())
	}
}

// randomKey returns a short key, so that many are equal to or prefixes of others.
func randomKey(r *rand.Rand) []byte {
	key := make([]byte, 1+r.IntN(6))
	for i := range key {
		key[i] = []byte{0, 1, 'k', 0xff}[r.IntN(4)]
	}
	return key
}

// randomOps returns one write, and applies it to the model.
func randomOps(r *rand.Rand, model map[string]string) (ops []store.Op) {
	for range r.IntN(100) {
		op := store.Op{Key: randomKey(r)}
		switch n := r.IntN(2000); {
		case n == 0:
			op.Kind, op.Value = store.DeleteRange, randomKey(r)
			if slices.Compare(op.Key, op.Value) >= 0 {
				continue
			}
			maps.DeleteFunc(model, func(key, _ string) bool { return key >= string(op.Key) && key < string(op.Value) })
		case n < 400:
			op.Kind = store.Delete
			delete(model, string(op.Key))
		default:
			op.Value = randomKey(r)[1:]
			model[string(op.Key)] = string(op.Value)
		}
		ops = append(ops, op)
	}
	return ops
}

func checkScan(t *testing.T, db store.DB, model map[string]string, from, to string, limit int) {
	var want, got []string
	for _, key := range slices.Sorted(maps.Keys(model)) {
		if key >= from && key < to && len(want) < limit {
			want = append(want, key+"="+model[key])
		}
	}
	require.NoError(t, db.Scan([]byte(from), []byte(to), func(key, value []byte) bool {
		got = append(got, string(key)+"="+string(value))
		return len(got) < limit
	}))
	require.Equal(t, want, got, "Scan(%q, %q)", from, to)
}

// checkGetMany reads up to 100 random keys, and sometimes stops early.
func checkGetMany(t *testing.T, db store.MultiGetter, model map[string]string, r *rand.Rand) {
	type result struct {
		value string
		found bool
	}
	keys := make([][]byte, r.IntN(100))
	for i := range keys {
		keys[i] = randomKey(r)
	}
	slices.SortFunc(keys, bytes.Compare)
	keys = slices.CompactFunc(keys, bytes.Equal)
	limit := 1 + r.IntN(200)
	var want, got []result
	for _, key := range keys[:min(limit, len(keys))] {
		value, found := model[string(key)]
		want = append(want, result{value, found})
	}
	require.NoError(t, db.GetMany(keys, func(value []byte, found bool) bool {
		got = append(got, result{string(value), found})
		return len(got) < limit
	}))
	require.Equal(t, want, got, "GetMany(%q)", keys)
}
