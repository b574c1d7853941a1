package budget

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheDefaultFollowsTheMemoryLimit(t *testing.T) {
	require.Equal(t, 256<<20, Default(math.MaxInt64))
	require.Equal(t, 64<<20, Default(256<<20))
	require.Equal(t, MinBytes, Default(0))
}

// Buffers grow, drain and get stuck in a random order.
func TestRandomBuffersStayWithinThePoolAndKeepAShare(t *testing.T) {
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		pool := Pool{capacity: 1 << random.IntN(24)}
		accounts := make([]*Account, 1+random.IntN(40))
		for i := range accounts {
			accounts[i] = pool.Open()
		}
		largestItem := 1 + pool.capacity>>random.IntN(10)
		for step := range 2000 {
			i := random.IntN(min(1+step/40, len(accounts)))
			a, stuck := accounts[i], i%3 == 0
			switch {
			case !stuck && random.IntN(10) == 0:
				a.Full(a.bytes / 2 * random.IntN(2))
			case !a.Full(a.bytes):
				a.Full(a.bytes + 1 + random.IntN(largestItem))
			case a.bytes < max(pool.capacity/5/len(accounts), 1):
				t.Fatalf("seed %d: a buffer of %d bytes is starved", seed, a.bytes)
			}
			if pool.Used() > pool.capacity+len(accounts)*largestItem {
				t.Fatalf("seed %d: %d of %d bytes are used", seed, pool.Used(), pool.capacity)
			}
		}
		for _, a := range accounts {
			a.Close()
			a.Set(1)
			a.Close()
		}
		require.Zero(t, pool.Used())
		require.Zero(t, pool.accounts.Load())
	}
}

func TestIdleBuffersLeaveTheirShareToABusyOne(t *testing.T) {
	pool := Pool{capacity: 1000}
	for range 100 {
		pool.Open()
	}
	busy, other := pool.Open(), pool.Open()
	require.False(t, busy.Full(500))
	other.Set(500)
	require.False(t, busy.Full(500), "it has not grown")
	require.True(t, busy.Full(501))
	other.Close()
	require.False(t, busy.Full(501))
}
