package releases

import (
	"fmt"
	"maps"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
)

// This file hands over programs that use Module.ProcessSequentially.

func testSequentialCalls(t *testing.T, old, current string) {
	testHandovers(t, old, current, "sequential", "sequential")
	deployBothWays(t, "sequential-invoices", "an unfinished call", old, current, handOverUnfinishedCall)
	deployBothWays(t, "sequential-invoices", "an offset reset", old, current, handOverAfterOffsetReset)
	deployPort(t, "atomic-invoices", current, "sequential-invoices", "upgrade with a progress list", func(d *deployment) {
		d.handOverProgressList(old, current)
	})
	deployPort(t, "atomic-invoices", current, "sequential-invoices", "rollback with a progress list", func(d *deployment) {
		d.passOnProgressList(old, current)
		d.variants[old] = "sequential-invoices"
		trafficOf(d, invoicesModel).finish(old)
	})

	// In testAtomicCalls, the current code has the sequential loop.
	for _, program := range []string{"sequential", "atomic"} {
		deploy(t, "letters", fmt.Sprint("one group with old sequential and current ", program), func(d *deployment) {
			d.variants = map[string]string{old: "sequential", current: program}
			testRollingDeploy(d, old, current)
		})
	}
}

func handOverUnfinishedCall(d *deployment, from, to string) {
	d.crashInUnfinishedCall(from)
	trafficOf(d, invoicesModel).finish(to)
}

// crashInUnfinishedCall kills a member in a call that has made its writes. The next owner must repeat that call, and no earlier one.
func (d *deployment) crashInUnfinishedCall(binary string) {
	d.Helper()
	tr := trafficOf(d, invoicesModel)
	const unfinishedKey = "unfinished"
	partition := partitionOf(unfinishedKey)
	customer := keyIn(partition, "customer")

	finished := tr.produceInvoice(customer, 1)
	beforeTheCall := maps.Clone(tr.wantedSums)
	tr.produceInvoice(unfinishedKey, 1)
	tr.produceInvoice(customer, 2)

	m := d.start(binary, "-unfinished-key", unfinishedKey)
	d.await("the earlier calls have committed", func() bool { return d.Committed(partition).Offset == int64(finished) })
	require.Equal(d, beforeTheCall, tr.sums())
	m.kill()
}

// handOverAfterOffsetReset rewinds the group between two members. The second must resume from the offset that the first has stored
// with its snapshots, or it would add the charges to further invoices.
func handOverAfterOffsetReset(d *deployment, from, to string) {
	tr := trafficOf(d, invoicesModel)
	for _, customer := range keys {
		tr.produceInvoice(customer, 1)
	}
	tr.finish(from)
	d.rewind()

	for _, customer := range keys {
		tr.produceInvoice(customer, 2)
	}
	tr.finish(to)
}

// rewind resets the group's offsets to the start of the input, and of further ones.
func (d *deployment) rewind(further ...string) {
	d.Helper()
	admin := kadm.NewClient(d.Admin)
	starts, err := admin.ListStartOffsets(d.Ctx, append(further, d.Input)...)
	require.NoError(d, err)
	require.NoError(d, admin.CommitAllOffsets(d.Ctx, d.Group, starts.Offsets()))
}

// produceInvoice writes the events of a customer's invoice n, and returns how many they are.
func (tr *traffic) produceInvoice(customer string, n int) (events int) {
	tr.Helper()
	records := tr.expect(customer, invoicesModel.round(customer, n)...)
	require.NoError(tr, tr.Admin.ProduceSync(tr.Ctx, records...).FirstErr())
	return len(records)
}

func handOverSequentialLetters(d *deployment, from, to version) {
	replayLetters(d, "sequential", from, to)
}
