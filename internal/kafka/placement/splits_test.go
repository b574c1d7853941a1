package placement

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// newKeys returns the Keys of a member that has the first of n partitions.
func newKeys(assigned, n int, log *faketest.Log) (all []*Keys) {
	s := &Splits{Assumed: Murmur2, Partitions: func() int { return n }}
	for id := range int32(assigned) {
		all = append(all, &Keys{Splits: s, Partition: id, Log: log.Logger()})
	}
	return all
}

func (k *Keys) recoverKeys(keys ...string) {
	var states StateSample
	for _, key := range keys {
		states.Add([]byte(key), []byte("state"), 0, nil)
	}
	k.Recovered(&states)
}

func TestOnlyARecordMakesAKeySplit(t *testing.T) {
	var log faketest.Log
	keys := newKeys(3, 3, &log)
	keys[0].recoverKeys("total")
	keys[1].recoverKeys("total")
	keys[2].Changed([]byte("ann"))
	keys[2].recoverKeys("ann")
	require.Empty(t, keys[0].Splits.Finding())

	keys = newKeys(3, 3, &log)
	keys[2].Changed([]byte("ann"))
	keys[1].recoverKeys("ann") // this recovery has taken longer
	require.Contains(t, keys[0].Splits.Finding(), `key "ann", partitions [1 2]`)
}

func TestAJobsKeyIsSplitWhateverThePartitioner(t *testing.T) {
	keys := newKeys(2, 2, new(faketest.Log))
	s := keys[0].Splits
	s.Assumed = func([]byte, int) int { return Unknown }
	keys[0].Changed([]byte("ann"))
	keys[1].Changed([]byte("ann"))
	require.Empty(t, s.Finding())

	s.Describe = func(key []byte) (string, []byte) { return "split", key[:1] }
	keys[1].Changed([]byte("ann"))
	require.Equal(t, `key "a", partitions [0 1]: split`, s.Finding())
}

func TestTheStoredStatesEstablishAPartitioner(t *testing.T) {
	custom := func(key []byte, n int) int { return Murmur2(append(key, '!'), n) }
	mostlyMurmur2 := func(key []byte, n int) int {
		if key[len(key)-1] < '3' {
			return CRC32(key, n)
		}
		return Murmur2(key, n)
	}

	for name, c := range map[string]struct{ states, want Func }{
		"the assumed one":      {Murmur2, Murmur2},
		"another known one":    {FNV1a, FNV1a},
		"two producers":        {mostlyMurmur2, Murmur2},
		"a custom partitioner": {custom, nil},
	} {
		for _, n := range []int{3, 12} {
			k := newKeys(1, n, new(faketest.Log))[0]
			k.Guard = new(Guard)
			var stored []string
			for i := range 1000 * n {
				if key := fmt.Sprint("key", i); c.states([]byte(key), n) == 0 {
					stored = append(stored, key)
				}
			}
			k.recoverKeys(stored...)

			for i := range 100 {
				key, want := fmt.Append(nil, "new", i), Unknown
				if c.want != nil && c.want(key, n) != 0 {
					want = c.want(key, n)
				}
				require.EqualValues(t, want, k.Elsewhere(key), "%s, %d partitions", name, n)
			}
		}
	}
}

func TestAKnownKeyAllocatesNothing(t *testing.T) {
	k, key := newKeys(1, 2, new(faketest.Log))[0], "a key that is longer than a conversion's buffer on the stack"
	k.recoverKeys(key)
	require.Zero(t, testing.AllocsPerRun(10, func() { k.ChangedString(key) }))
}
