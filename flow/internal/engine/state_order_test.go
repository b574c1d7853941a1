package engine

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func workerWithKeys(n int) *worker {
	w := newWorker(nil)
	for i := range n {
		w.store.put(fmt.Sprintf("%08d", i), new(entry))
	}
	return w
}

func TestTheKeyIndexIsReusedUntilHalfOfTheKeysHaveChanged(t *testing.T) {
	w := workerWithKeys(10_000)
	page := func(after string) []pageKey {
		p := pageBuilder{after: after, size: 3}
		w.collectKeys(&p, 0)
		return p.keys
	}
	require.Len(t, page(""), 3, "only the page's keys are visited")
	index := w.store.index
	w.store.put("00005000a", new(entry))
	w.store.delete("00005001")
	require.Equal(t, []pageKey{{"00005000", 0}, {"00005000a", 0}, {"00005002", 0}}, page("00004999"))
	require.Same(t, index, w.store.index)

	for i := range 5000 + minIndexChanges {
		w.store.delete(fmt.Sprintf("%08d", i))
	}
	require.Nil(t, w.store.index)
}

// The time per key must not grow with the number of keys, apart from the logarithm of sorting.
func BenchmarkPagingThroughAllKeys(b *testing.B) {
	for _, keys := range []int{10_000, 100_000, 1_000_000} {
		b.Run(fmt.Sprint(keys), func(b *testing.B) {
			w := workerWithKeys(keys)
			for b.Loop() {
				w.store.index = nil
				for p := (pageBuilder{size: 100}); ; p = (pageBuilder{after: p.keys[len(p.keys)-1].key, size: 100}) {
					if w.collectKeys(&p, 0); len(p.keys) == 0 {
						break
					}
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*keys), "ns/key")
		})
	}
}
