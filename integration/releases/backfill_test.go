package releases

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file backfills the rows that release f996f69b has stored. That release has no backfills, so it must refuse the job afterwards.

// The outputs that the later versions of the program "billing" add.
const (
	salesTopic       = "sales"
	revenueJSONTopic = "revenue-json"
	headcountsTopic  = "headcounts"
)

// billingChange is a later version of the program "billing". Each adds consumers to the join and to the Regroup.
type billingChange struct {
	program         string
	revenueHasTax   bool
	salesHaveTheTax bool
}

func testBackfills(t *testing.T, old, current string) {
	deploy(t, "billing", "backfill for new consumers", func(d *deployment) {
		d.testBackfill(old, current, billingChange{program: "billing-with-consumers"})
	})
	deploy(t, "billing", "backfill for a revision of the Regroup", func(d *deployment) {
		d.testBackfill(old, current, billingChange{program: "billing-with-revision", revenueHasTax: true})
	})
	deploy(t, "billing", "backfill for a field of the join on one disk", func(d *deployment) {
		d.flags = append(d.flags, "-disk", d.TempDir())
		d.testBackfill(old, current, billingChange{program: "billing-with-field", revenueHasTax: true, salesHaveTheTax: true})
	})

	// The current code records the fields behind each MapTable in the definition, which must not keep the release out.
	deploy(t, "league", "no backfill without a change", func(d *deployment) {
		for _, binary := range []string{current, old, current, old} {
			m := d.start(binary)
			d.process(1)
			m.stop()
			require.Equal(d, 2, d.definitionFormat())
		}
	})
}

// prepareBackfill stores rows with the first version of the program "billing", and creates the outputs of the changed version.
func (d *deployment) prepareBackfill(binary string, change billingChange) {
	d.Helper()
	m := d.start(binary)
	d.process(3)
	m.awaitJobCopies()
	m.stop()

	for _, topic := range []string{salesTopic, revenueJSONTopic, headcountsTopic} {
		d.CreateTopic(topic, partitions, map[string]string{"cleanup.policy": "compact"})
	}
	d.hasTax = change.revenueHasTax
}

func (d *deployment) testBackfill(old, current string, change billingChange) {
	d.prepareBackfill(old, change)

	// There is no new input, so these results can come only from the stored rows.
	m := d.startProgram(current, change.program)
	d.checkChangedBilling(change)
	m.stop()
	require.Equal(d, 3, d.definitionFormat())

	d.produce() // so that a member which runs has something to get wrong
	d.requireRefusal("has a definition in format 3, but this release reads up to format 2; upgrade the library", old)

	m = d.startProgram(current, change.program)
	d.checkChangedBilling(change)
	m.stop()
}

// checkChangedBilling waits until the old and the new outputs have exactly the results of all rounds.
func (d *deployment) checkChangedBilling(change billingChange) {
	d.Helper()
	d.check()

	taxField := ""
	if change.salesHaveTheTax {
		taxField = fmt.Sprintf(`,"Tax":%d`, taxAfter(d.rounds))
	}
	sales := map[string]string{}
	headcounts := map[string]int64{}
	for _, key := range keys {
		region := regionOf(key, d.rounds)
		sales[key] = fmt.Sprintf(`{"Region":%q,"Cents":%d%s}`, region, centsAfter(d.rounds), taxField)
		headcounts[region]++
	}

	d.awaitRows(salesTopic, sales)
	d.awaitRows(revenueJSONTopic, inDecimal(d.wantedRevenue()))
	d.awaitRows(headcountsTopic, inDecimal(headcounts))
}

func inDecimal(numbers map[string]int64) map[string]string {
	rows := map[string]string{}
	for key, n := range numbers {
		rows[key] = fmt.Sprint(n)
	}
	return rows
}

// definitionFormat returns the format of the newest record in the job's definition topic.
func (d *deployment) definitionFormat() int {
	d.Helper()
	records := d.Read("job.definition", 0)
	require.NotEmpty(d, records)

	var definition struct{ Format int }
	require.NoError(d, json.Unmarshal(records[len(records)-1].Value, &definition))
	return definition.Format
}
