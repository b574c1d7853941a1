package releases

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
)

// This file hands a job over while its topics hold packs that are partly settled, their ledgers, tables, and values in the codecs
// of a schema registry.

// accountsLink carries the purchases to the fold in which the slow ones hang.
var accountsLink = jobLink{"accounts", "in", "priced"}

// billingState lists what some steps hold in their first partition.
var billingState = map[jobStep]storedHeader{
	"priced":      {"the price", "flow.codec", "table-row/1"},
	"accounts":    {"states in Avro", "flow.codec", "avro/1"},
	"balances":    {"the newest events", "flow.codec", "table-latest/1"},
	"sales-match": {"subscribers", "flow.codec", "entry subscribers "},
	"sales":       {"joined rows", "flow.codec", "table-joined/1"},
	"revenue":     {"sums", "flow.codec", "table-group/1"},
}

func testBilling(t *testing.T, old, current string) {
	t.Run("billing/upgrade and rollback with open ledgers on a real Kafka", func(t *testing.T) {
		t.Parallel()
		d := newDeploymentOn(t, startKafka(t), "billing")
		d.crashBilling(old)
		d.crashBilling(current)
		d.finishJob(d.start(old))
	})
	deploy(t, "billing", "upgrade and rollback with open ledgers on one disk", func(d *deployment) {
		d.flags = append(d.flags, "-disk", d.TempDir())
		d.crashBilling(old)
		d.crashBilling(current)
		d.finishJob(d.start(old))
	})
	deploy(t, "billing", "upgrade with open ledgers and expired offsets", func(d *deployment) {
		d.crashBilling(old)
		d.awaitEmptyGroups()
		d.expireJobOffsets()
		d.finishJob(d.start(current))
	})
	deploy(t, "billing", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
}

// crashBilling runs the only member until it has finished what it inherits, and two more rounds. It kills the member in the
// third, once all but the slow customers have their results.
func (d *deployment) crashBilling(binary string) {
	d.Helper()
	m := d.start(binary, "-stuck", fmt.Sprint(d.rounds+3))
	m.awaitServing(partitions)
	if d.rounds > 0 {
		d.check()
	}
	d.process(2)

	// The sender reads the whole round at once, so that slow and other purchases share its packs.
	release := d.holdLinks(jobLink{"priced", "left", d.jobSource()})
	d.produce()
	d.awaitInput()
	release()

	var stuck []string
	for _, key := range keys {
		if isSlow(key) {
			stuck = append(stuck, billingOutputs(key, d.rounds)...)
		}
	}
	due := subtract(d.outputs, stuck)
	d.await("all but the slow customers have their results", func() bool { return len(subtract(due, d.written())) == 0 })

	// These checks precede the kill, which can leave transactions open that block readers. The slow folds never return.
	require.ElementsMatch(d, due, d.written())
	require.Positive(d, d.partlySettledPacks(accountsLink), "the ledger is open")
	d.requireBillingCodecs()
	for step, state := range billingState {
		d.requireJobState(step, 0, state)
	}

	m.awaitJobCopies()
	m.kill()
}

// partlySettledPacks counts the packs that the next owners will read again, and for which the receiver's ledgers list both
// open and settled events.
func (d *deployment) partlySettledPacks(link jobLink) (n int) {
	d.Helper()
	for _, r := range d.unread(link.receiver.group(), link.topic()) {
		if !pack.Is(r) {
			continue
		}
		events, err := pack.Parse(r)
		require.NoError(d, err)

		part := d.storedLedger(link.receiver, r.Partition)[link.topic()]
		settled := 0
		for i := range events.Len() {
			if part.IsSettled(r.Offset, i) {
				settled++
			}
		}
		if 0 < settled && settled < events.Len() {
			n++
		}
	}
	return n
}

func (d *deployment) storedLedger(step jobStep, partition int32) ledger.Stored {
	d.Helper()
	var newest []byte
	for _, r := range d.Read(step.stateTopic(), partition) {
		if format.IsLedger(r.Key) {
			newest = r.Value
		}
	}
	stored, err := ledger.Parse(newest)
	require.NoError(d, err)
	return stored
}

// requireBillingCodecs checks that the open events have the registry's codecs, and not the default one.
func (d *deployment) requireBillingCodecs() {
	d.Helper()
	steps := d.definition().Description.Steps
	i := slices.IndexFunc(steps, func(s definedStep) bool { return s.Name == accountsLink.receiver })
	parts := steps[i].Inputs[0].Values.Parts
	require.Equal(d, "avro", parts["Left"].Codec)
	require.Equal(d, "protobuf", parts["Right"].Codec)
}
