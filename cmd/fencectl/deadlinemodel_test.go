package main

import (
	"flag"
	"fmt"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/plainloop"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var (
	firstDeadlineSeed = flag.Uint64("deadlines.seed", 2001, "the first seed")
	deadlineSeeds     = flag.Uint64("deadlines.seeds", 6, "the number of histories; seeds without deadlines or with several inputs are skipped")
)

func TestRandomDeadlinesEqualAPlainLoopAcrossARepartition(t *testing.T) {
	tier.Long(t)
	for seed, left := *firstDeadlineSeed, faketest.Seeds(*deadlineSeeds); left > 0; seed++ {
		if h := plainloop.NewWithValues(seed); h.HasDeadlines() && h.Inputs() == 1 {
			left--
			h.Repartition = repartitionModel
			t.Run(fmt.Sprint(seed), h.Check)
		}
	}
}

func repartitionModel(env *kit.Env) {
	f := &jobFixture{Env: env, dialer: env.Opts}
	f.call(exitOK, fmt.Sprintf("repartition --settled --group %s --input %s --snapshots %s --prefix %s", env.Group, env.Input, env.State, env.Prefix))
}
