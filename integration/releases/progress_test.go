package releases

import (
	"fmt"
	"maps"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands over what Module.Process has stored since release fa15c115: progress lists, and the writers of a state.

// handOverProgressList kills a member after a customer's invoice was charged and closed ahead of the committed offset. Only the list
// keeps the next owner from adding the charges to a second invoice.
func handOverProgressList(d *deployment, from, to string) {
	tr := trafficOf(d, invoicesModel)
	const stuckKey = "stuck"
	partition := partitionOf(stuckKey)
	customer := keyIn(partition, "customer")

	invoice := tr.expect(customer, invoicesModel.round(customer, 1)...)
	withoutStuckKey := maps.Clone(tr.want)
	stuck := tr.expect(stuckKey, invoicesModel.round(stuckKey, 1)...)
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, append(stuck, invoice...)...).FirstErr())

	m := d.start(from, "-stuck-key", stuckKey)
	tr.awaitSums(withoutStuckKey)
	commit := d.Committed(partition)
	m.kill()

	// The first three records are unstarted, and the charges are finished. The record that closes the invoice is begun or finished.
	require.Zero(d, commit.Offset)
	require.Regexp(d, `;progress=0,0,(TrA|TsA)(;|$)`, commit.Metadata)

	tr.finish(to)
}

// handOverWriters kills a member after a call has written a state under a prefixed key, and before the call returns. The record is
// redelivered, and only the state's writers show that the state contains it.
func handOverWriters(d *deployment, from, to string) {
	const key, prefix = "a", "count/"
	d.flags = append(d.flags, "-state-prefix", prefix)
	tr := trafficOf(d, counterModel(prefix))
	order := tr.expect(key, tr.model.round(key, 1)...)
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, order...).FirstErr())

	m := d.start(from, "-unfinished-key", key)
	tr.awaitSums(tr.want)
	require.Zero(d, d.Committed(partitionOf(key)).Offset)
	require.Equal(d, "=0,-1,af63dc4c8601ec8c:0", d.stateHeader(d.State, prefix+key, "process.writers"))
	m.kill()

	tr.finish(to)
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
