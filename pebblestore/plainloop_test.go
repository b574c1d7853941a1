package pebblestore

import (
	"flag"
	"fmt"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/plainloop"
	"github.com/kafkafence/persistence/store"
)

var (
	firstPlainLoop = flag.Uint64("plainloop.seed", 1001, "the first seed")
	plainLoopCount = flag.Uint64("plainloop.seeds", 10, "the number of histories; seeds without a local store are skipped")
)

func TestBothLoopsEqualAPlainLoopOnPebble(t *testing.T) { checkOnPebble(t, plainloop.New) }

func TestNamedStatesEqualAPlainLoopOnPebble(t *testing.T) { checkOnPebble(t, plainloop.NewWithValues) }

func checkOnPebble(t *testing.T, newHistory func(seed uint64) plainloop.History) {
	for seed, left := *firstPlainLoop, faketest.Seeds(*plainLoopCount); left > 0; seed++ {
		if h := newHistory(seed); h.HasStore() {
			left--
			h.NewStore = func(t testing.TB) store.Store { return New(t.TempDir(), minBudget) }
			t.Run(fmt.Sprint(seed), h.Check)
		}
	}
}
