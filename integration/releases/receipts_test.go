package releases

import (
	"fmt"
	"slices"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file hands over the receipts of purged rows, which release fa15c115 was the first to store.

// handOverReceipts leaves only receipts in the link of a Total. They alone show which backup of the Total's state is too old.
func handOverReceipts(d *deployment, from, to string) {
	link := jobLink{"scores", "left", "totals"}
	m := d.start(from)
	d.process(1)
	oldBackup := d.readAll(link.sender.stateTopic())
	d.process(1)
	m.stop()
	completeBackup := d.readAll(link.sender.stateTopic())

	require.False(d, d.hasUnreadEvents(link.receiver, link.topic()))
	for id := range d.Partitions {
		d.purgeRows(from, link.topic(), id)
	}

	d.restoreState(link.sender, oldBackup)
	d.deleteGroups(link.sender.group())
	d.requireRefusal("would count events twice", to, "-restore")

	d.restoreState(link.sender, completeBackup)
	m = d.start(to, "-restore")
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
	d.CreateTopic(step.stateTopic(), partitions, map[string]string{"cleanup.policy": "compact"})

	producer := d.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())) // d.Admin may have cached the old topic's ID
	require.NoError(d, producer.ProduceSync(d.Ctx, backup...).FirstErr())
}
