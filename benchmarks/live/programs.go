package live

import (
	"fmt"
	"strconv"
	"time"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
)

// event is an input record that was sent.
type event struct {
	number  int
	key     string // the customer or the account
	sent    time.Time
	closing bool // its timestamp is far in the future; see [sender.sendClosing]
}

// dueTimes has the time at which each result could exist at the earliest, by its [resultText].
type dueTimes map[string]time.Time

// resultText identifies an output record. No two results of a run have the same text.
func resultText(key, value string) string { return key + " " + value }

// between returns the results that are due at from or later, and before to.
func (d dueTimes) between(from, to time.Time) dueTimes {
	selected := make(dueTimes)
	for text, due := range d {
		if !due.Before(from) && due.Before(to) {
			selected[text] = due
		}
	}
	return selected
}

// program describes the input and the expected results of a program of package programs.
type program struct {
	name    string
	keyed   bool // a record has its event's key, and is in that key's partition; otherwise both are arbitrary
	value   func(event) string
	results func([]event) dueTimes
	counts  bool // an output is its key's number of events so far, and stands for the lower ones that were left out
	inState bool // it writes no output topic, and its outputs are the records of its snapshot topic or changelog

	delay       time.Duration // the longest time from an event until its result is due
	idleTimeout time.Duration
}

var (
	readmeLoop   = program{name: programs.Loop, keyed: true, value: order, results: balances, counts: true, inState: true}
	readmeFold   = program{name: programs.ReadmeFold, keyed: true, value: order, results: discounts}
	runningTotal = program{name: programs.RunningTotal, value: payment, results: balances, counts: true}
	twelveSteps  = program{name: programs.TwelveSteps, value: payment, results: balances, counts: true}
	finalCount   = program{name: programs.FinalCount, value: payment, results: windowCounts,
		delay: programs.CountWindow + programs.CountWait, idleTimeout: programs.CountIdleTimeout}
)

// resultTopic returns the topic in which a run's results appear.
func (p program) resultTopic(s programs.Spec) string {
	if p.inState {
		return s.State()
	}
	return s.Output()
}

func order(e event) string { return fmt.Sprintf("%050d", e.number) }

func payment(e event) string { return fmt.Sprintf(`{"Account":%q,"Cents":1}`, e.key) }

// discounts expects every third order of a customer.
func discounts(events []event) dueTimes {
	results := make(dueTimes)
	counts := make(map[string]int)
	for _, e := range events {
		counts[e.key]++
		if counts[e.key]%3 == 0 {
			results[resultText(e.key, "free "+order(e))] = e.sent
		}
	}
	return results
}

// balances expects a balance for every payment. All payments are one cent, so the balances do not depend on their order,
// and equal the counts of the README's loop.
func balances(events []event) dueTimes {
	results := make(dueTimes)
	cents := make(map[string]int)
	for _, e := range events {
		cents[e.key]++
		results[resultText(e.key, strconv.Itoa(cents[e.key]))] = e.sent
	}
	return results
}

// windowCounts expects a count for every account and window.
func windowCounts(events []event) dueTimes {
	type accountWindow struct {
		key   string
		start time.Time
	}
	counts := make(map[accountWindow]int)
	for _, e := range events {
		if !e.closing { // the windows of closing events stay open
			counts[accountWindow{e.key, e.sent.UTC().Truncate(programs.CountWindow)}]++
		}
	}

	results := make(dueTimes)
	for w, count := range counts {
		end := w.start.Add(programs.CountWindow)
		value := fmt.Sprintf(`{"Key":%q,"Start":%q,"End":%q,"Value":%d}`, w.key, w.start.Format(time.RFC3339), end.Format(time.RFC3339), count)
		results[resultText(w.key, value)] = end.Add(programs.CountWait)
	}
	return results
}
