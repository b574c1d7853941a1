package releases

import (
	"fmt"
	"maps"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands over progress lists, and the writers of a state.

func (d *deployment) handOverProgressList(old, current string) {
	d.crashWithProgressList(old)
	trafficOf(d, invoicesModel).finish(current)
}

// passOnProgressList leaves a list that the current code has inherited and committed again.
func (d *deployment) passOnProgressList(old, current string) {
	d.crashWithProgressList(old)
	d.crashWithInheritedList(current, stuckCustomer)
}

// crashWithInheritedList kills a member that has taken over a list, while the call for the list's first record hangs.
func (d *deployment) crashWithInheritedList(binary, stuckKey string) {
	d.Helper()
	committed := func() format.Metadata {
		meta, _ := format.ParseMetadata(d.Committed(partitionOf(stuckKey)).Metadata)
		return meta
	}
	inherited := committed()
	list, _ := format.ParseProgress(inherited.Progress)
	require.NotEmpty(d, list.Runs)

	m := d.start(binary, "-stuck-key", stuckKey)
	d.await("the member has committed", func() bool { return committed().Owner != inherited.Owner })
	require.Equal(d, inherited.Progress, committed().Progress)
	m.kill()
}

const stuckCustomer = "stuck"

// crashWithProgressList kills a member of a release after a customer's invoice was charged and closed ahead of the committed offset. Only the list
// keeps the next owner from adding the charges to a second invoice.
func (d *deployment) crashWithProgressList(binary string) {
	d.Helper()
	tr := trafficOf(d, invoicesModel)
	partition := partitionOf(stuckCustomer)
	customer := keyIn(partition, "customer")

	invoice := tr.expect(customer, invoicesModel.round(customer, 1)...)
	withoutStuckKey := maps.Clone(tr.wantedSums)
	stuck := tr.expect(stuckCustomer, invoicesModel.round(stuckCustomer, 1)...)
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, append(stuck, invoice...)...).FirstErr())

	m := d.start(binary, "-stuck-key", stuckCustomer)
	tr.awaitSums(withoutStuckKey)
	commit := d.Committed(partition)
	m.kill()

	// The first three records are unstarted, and the charges are finished. The record that closes the invoice is begun or finished.
	require.Zero(d, commit.Offset)
	require.Regexp(d, `;progress=0,0,(TrA|TsA)(;|$)`, commit.Metadata)
}

const counterPrefix = "count/"

// unfinishedCustomer is the key of the record that crashAfterWrite leaves unfinished.
const unfinishedCustomer = "a"

// crashAfterWrite kills a member after it has committed a state under a prefixed key, and before it finishes the record.
// The record is redelivered.
func (d *deployment) crashAfterWrite(binary string) {
	d.Helper()
	d.flags = append(d.flags, "-state-prefix", counterPrefix)
	tr := trafficOf(d, counterModel(counterPrefix))
	order := tr.expect(unfinishedCustomer, tr.model.round(unfinishedCustomer, 1)...)
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, order...).FirstErr())

	m := d.start(binary, "-unfinished-key", unfinishedCustomer)
	tr.awaitSums(tr.wantedSums)
	require.Zero(d, d.Committed(partitionOf(unfinishedCustomer)).Offset)
	m.kill()
}

func (tr *traffic) awaitSums(want map[string]int) {
	tr.Helper()
	tr.await(fmt.Sprint("the states are ", want), func() bool { return maps.Equal(want, tr.sums()) })
}

// finish runs the only member until it has processed the input.
func (tr *traffic) finish(binary string) {
	tr.Helper()
	m := tr.start(binary)
	tr.requireExactSums()
	m.stop()
}

// stateHeader returns a header of a key's newest snapshot, or "".
func (d *deployment) stateHeader(topic, key, header string) (value string) {
	d.Helper()
	for _, r := range d.readAll(topic) {
		if string(r.Key) == key {
			value = string(format.LastHeader(r.Headers, header))
		}
	}
	return value
}

func (d *deployment) readAll(topic string) (records []*kgo.Record) {
	d.Helper()
	for id := range int32(d.PartitionsOf(topic)) {
		records = append(records, d.Read(topic, id)...)
	}
	return records
}
