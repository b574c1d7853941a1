package releases

import (
	"fmt"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file writes and continues the archives of jobs with tables.

func writeOpenLedger(d *storedDeployment, old writer) { d.crashBilling(old.member) }

// continueBilling also checks that the unchanged key codecs keep their stored identities, which have a hash of an Avro schema.
func continueBilling(d *storedDeployment, current version) {
	stored := d.definition().keyCodecs()
	continueRounds(d, current)
	require.Subset(d, d.definition().keyCodecs(), stored)
}

// writeRowsForBackfill leaves rows without deploy numbers, in a definition without backfills.
func writeRowsForBackfill(d *storedDeployment, old writer) {
	d.prepareBackfill(old.member, addedField)
	require.Equal(d, 2, d.definition().Format)
}

// writeBackfill stops in the middle of a backfill. Release 0.8 postpones no results.
func writeBackfill(d *storedDeployment, old writer) {
	d.prepareBackfill(old.member, addedField)
	d.interruptBackfill(old.member, addedField)
	require.Equal(d, old.release >= 9, d.definition().Postpones)
}

var throughABackfill = continuations{"with a new field": continueBackfill}

func continueBackfill(d *storedDeployment, current version) {
	d.hasTax = addedField.revenueHasTax
	m := d.startProgram(current.member, addedField.program)
	d.checkChangedBilling(addedField) // there is no new input, so these results can come only from the stored rows
	d.produce()
	d.checkChangedBilling(addedField)
	m.stop()
}

func writeLeague(d *storedDeployment, old writer) { d.interruptLeague(d.start(old.member)) }

const missingGuest = "gina"

// writeMissingRow leaves a row that the job could not decode. Release 0.7 stores only a range of offsets for it.
func writeMissingRow(d *storedDeployment, old writer) {
	metadata := d.missRow(missingGuest, old.member)
	if old.release == 7 {
		require.NotContains(d, metadata, ";listed=")
	} else {
		require.Contains(d, metadata, ";listed=1")
	}
}

func continueMissingRow(d *storedDeployment, current version) {
	d.recoverRow(missingGuest, current.member)
}

// distantTime is the start of the year 10000 in milliseconds, which RFC 3339 cannot express. A stored key has its digits.
const distantTime = "253402300800000"

// distantTimeRecord returns a change of a guest whose primary key is the timestamp distantTime.
func distantTimeRecord() *kgo.Record {
	const schema = `{"type":"struct","fields":[{"field":"name","type":"int64","name":"io.debezium.time.Timestamp"}]}`
	r := playerChange(distantTime, guestTeam)
	r.Key = fmt.Appendf(nil, `{"schema":%s,"payload":{"name":%s}}`, schema, distantTime)
	r.Partition = partitionOf(string(r.Key))
	return r
}

func writeDistantTimeKey(d *storedDeployment, old writer) {
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, distantTimeRecord()).FirstErr())
	d.guests = []string{distantTime}

	m := d.start(old.member)
	d.process(1)
	m.stop()
}

// continueDistantTimeKey deletes the row, which works only if its key still has the stored text.
func continueDistantTimeKey(d *storedDeployment, current version) {
	tombstone := distantTimeRecord()
	tombstone.Value = nil
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, tombstone).FirstErr())
	d.guests = nil
	continueRounds(d, current)
}

// writeReceipts leaves only receipts in the link of a Total. An older copy of the Total's state goes to backupTopic.
func writeReceipts(d *storedDeployment, old writer) { d.purgeTotals(old.member) }

func continueReceipts(d *storedDeployment, current version) { d.restoreTotals(current.member) }
