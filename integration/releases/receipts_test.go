package releases

import (
	"fmt"
	"slices"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands over the receipts of purged rows.

// totalsLink carries the rows of the Total.
var totalsLink = jobLink{"scores", "left", "totals"}

// backupTopic has an outdated copy of the Total's state.
const backupTopic = "backup"

func handOverReceipts(d *deployment, from, to string) {
	d.purgeTotals(from)
	d.restoreTotals(to)
}

// purgeTotals leaves only receipts in the link of the Total.
func (d *deployment) purgeTotals(binary string) {
	d.Helper()
	m := d.start(binary)
	d.process(1)
	d.fill(backupTopic, d.readAll(totalsLink.sender.stateTopic()))
	d.process(1)
	m.stop()

	require.False(d, d.hasUnreadEvents(totalsLink.receiver, totalsLink.topic()))
	for id := range d.Partitions {
		d.purgeRows(binary, totalsLink.topic(), id)
	}
}

// restoreTotals restores the Total's state from two backups. Only the receipts show that the first is too old.
func (d *deployment) restoreTotals(binary string) {
	d.Helper()
	step := totalsLink.sender
	completeBackup := d.readAll(step.stateTopic())

	d.restoreState(step, d.readAll(backupTopic))
	d.deleteGroups(step.group())
	d.requireRefusal("would count events twice", binary, "-restore")

	d.restoreState(step, completeBackup)
	m := d.start(binary, "-restore")
	d.process(2)
	m.stop()
}

// purgeRows replaces all records in a partition of a table's link with a receipt, as the purge of a quiet link does.
func (d *deployment) purgeRows(binary, link string, partition int32) {
	d.Helper()
	rows := slices.DeleteFunc(d.Read(link, partition), format.IsWatermarkRecord)
	require.NotEmpty(d, rows)
	newest := rows[len(rows)-1]
	producer, written := fmt.Sprint(newest.ProducerID), fmt.Sprint(newest.Timestamp.UnixMilli())

	require.NoError(d, d.command(binary, "receipt", "-receipt-link", link, "-receipt-partition", fmt.Sprint(partition),
		"-receipt-producer", producer, "-receipt-written", written).Run())
	var cut kadm.Offsets
	cut.AddOffset(link, partition, newest.Offset+1, -1)
	deleted, err := kadm.NewClient(d.Admin).DeleteRecords(d.Ctx, cut)
	require.NoError(d, err)
	require.NoError(d, deleted.Error())

	kept := d.Read(link, partition)
	require.Len(d, kept, 1)
	require.Equal(d, producer+","+written, string(format.LastHeader(kept[0].Headers, "stream.purged")))
}

// restoreState recreates a step's state topic from a backup.
func (d *deployment) restoreState(step jobStep, backup []*kgo.Record) {
	d.Helper()
	_, err := kadm.NewClient(d.Admin).DeleteTopic(d.Ctx, step.stateTopic())
	require.NoError(d, err)
	d.fill(step.stateTopic(), backup)
}

// fill creates a compacted topic with records of another topic.
func (d *deployment) fill(topic string, records []*kgo.Record) {
	d.Helper()
	d.CreateTopic(topic, partitions, map[string]string{"cleanup.policy": "compact"})
	for _, r := range records {
		r.Topic = topic
	}

	producer := d.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())) // d.Admin may have cached the old topic's ID
	require.NoError(d, producer.ProduceSync(d.Ctx, records...).FirstErr())
}
