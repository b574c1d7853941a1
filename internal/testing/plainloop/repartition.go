package plainloop

import (
	"slices"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// playRepartition adds partitions to the input, and moves the states while no member runs. Deadlines pass meanwhile, and
// the next member finds a backlog.
func (r *run) playRepartition() {
	r.produceLive()
	r.catchUp() // the old partitions must have no records left for keys that move
	r.crashOrStopAll()
	r.compare()

	added := faketest.Pick(r.random, 1, r.partitions)
	r.logf("adding %d partitions", added)
	results, err := kadm.NewClient(r.env.Admin).CreatePartitions(r.env.Ctx, int(added), r.env.Input)
	require.NoError(r.env, err)
	require.NoError(r.env, results.Error())

	r.partitions += added
	r.compared = slices.Concat(r.compared, make([]comparedPart, added))
	r.Repartition(r.env)
	r.env.Admin = r.env.NewAdmin() // a new client sees the added partitions

	r.compare()
	r.playDowntime()
}
