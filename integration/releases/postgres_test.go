package releases

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// This file hands a sink, an outbox and a relay over between a release and the current code, on a real PostgreSQL.

func testPostgres(t *testing.T, old, current string) {
	for name, binaries := range map[string]struct{ from, to string }{"upgrade": {old, current}, "rollback": {current, old}} {
		deploy(t, "sink", name+" with unpublished rows", func(d *deployment) { testUnpublishedRows(newDatabase(d), binaries.from, binaries.to) })
		deploy(t, "sink", name+" after a restore", func(d *deployment) { testRestoredDatabase(newDatabase(d), binaries.from, binaries.to) })
	}
	deploy(t, "sink", "one group of sinks", func(d *deployment) {
		db := newDatabase(d)
		relay := db.startRelay(old)
		testRollingDeploy(d, old, current)
		db.finish(relay)
	})
	deploy(t, "sink", "one group of relays", func(d *deployment) { testMixedRelays(newDatabase(d), old, current) })
}

func testUnpublishedRows(d *database, from, to string) {
	d.leaveUnpublishedRows(from)
	d.publishInheritedRows(to)
}

// leaveUnpublishedRows leaves receipts in Kafka, a round in the outbox, and a round in the input.
func (d *database) leaveUnpublishedRows(binary string) {
	d.Helper()
	sink, relay := d.start(binary), d.startRelay(binary)
	d.process(2)
	d.awaitEmptyOutbox()
	relay.stop()
	d.produce()
	d.awaitInput()
	d.enqueue(binary, "unpublished")
	sink.stop()

	rows := d.outboxIDs()
	require.Len(d, rows, len(keys)+1)
	require.Equal(d, d.rounds*len(keys), d.appliedEvents())
	require.Positive(d, d.lastReceipt())
	require.Equal(d, d.lastReceipt(), d.deletedBatch())
	require.Len(d, d.publishedIDs(), len(d.outputs)-len(rows))
	d.produce()
}

func (d *database) publishInheritedRows(binary string) {
	d.Helper()
	rows, published := d.outboxIDs(), d.publishedIDs()
	sink, relay := d.start(binary), d.startRelay(binary)
	d.process(1)
	d.finish(sink, relay)
	require.Equal(d, rows, d.publishedIDs()[len(published):][:len(rows)], "the inherited rows come first, in their order")
}

// testRestoredDatabase takes the database back behind Kafka. The relay must find published rows in the other release's
// receipts: those that the backup has, and those that the sink emits again, which must get the same IDs.
func testRestoredDatabase(d *database, from, to string) {
	sink := d.start(from)
	d.produce()
	d.awaitInput()
	d.enqueue(from, "in-the-backup")
	restore := d.backUp()
	relay := d.startRelay(from)
	d.process(2)
	d.finish(sink, relay)
	restore()

	published := d.publishedIDs()
	require.Equal(d, published[:len(keys)+1], d.outboxIDs(), "the outbox has published rows")
	require.Equal(d, len(keys), d.appliedEvents(), "the positions are two rounds behind the group")
	require.Greater(d, d.lastReceipt(), d.deletedBatch()+1, "the database is several batches behind")
	d.enqueue(from, "after-the-restore")

	sink, relay = d.start(to), d.startRelay(to)
	d.process(1)
	d.finish(sink, relay)
}

// testMixedRelays moves the publishing to the current code by a handover, and back after a crash.
func testMixedRelays(d *database, old, current string) {
	sink, a := d.start(old), d.startRelay(old)
	d.process(1)
	b := d.startRelay(current)
	b.await("the second relay has joined", func(h *health) bool { return h.Missing == "" })
	d.produce()
	a.stop()
	b.awaitServing(1)
	d.process(1)

	a = d.startRelay(old)
	a.await("the second relay has joined", func(h *health) bool { return h.Missing == "" })
	d.produce()
	b.kill()
	a.awaitServing(1)
	d.process(1)
	d.finish(sink, a)
}
