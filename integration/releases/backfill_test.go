package releases

import "fmt"

// This file has the model of the later versions of the program "billing", which backfill the stored rows.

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

var (
	addedRevision = billingChange{program: "billing-with-revision", revenueHasTax: true}
	addedField    = billingChange{program: "billing-with-field", revenueHasTax: true, salesHaveTheTax: true}
)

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
