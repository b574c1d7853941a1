package releases

import (
	"fmt"
	"maps"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands over progress lists, and the writers of a state.

func handOverProgressList(d *deployment, from, to string) {
	d.crashWithProgressList(from)
	trafficOf(d, invoicesModel).finish(to)
}

// crashWithProgressList kills a member after a customer's invoice was charged and closed ahead of the committed offset. Only the list
// keeps the next owner from adding the charges to a second invoice.
func (d *deployment) crashWithProgressList(binary string) {
	d.Helper()
	tr := trafficOf(d, invoicesModel)
	const stuckKey = "stuck"
	partition := partitionOf(stuckKey)
	customer := keyIn(partition, "customer")

	invoice := tr.expect(customer, invoicesModel.round(customer, 1)...)
	withoutStuckKey := maps.Clone(tr.wantedSums)
	stuck := tr.expect(stuckKey, invoicesModel.round(stuckKey, 1)...)
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, append(stuck, invoice...)...).FirstErr())

	m := d.start(binary, "-stuck-key", stuckKey)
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
