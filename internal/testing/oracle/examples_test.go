package oracle

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/stream"
)

// TestSmallestExamples has a job with zero options for each known difference, and for faults that few seeds find.
func TestSmallestExamples(t *testing.T) {
	newStep := func(name string, k kind, inputs ...string) step {
		return step{Name: name, Kind: k, Inputs: inputs, Keying: byRecordKey, Sample: 1, Size: 60_000, Advance: 60_000, After: 60_000}
	}
	// The first letter of an ID is its topic. A row's time decides whether it is a deletion, so at adds some milliseconds.
	at := func(second int64, id string) event {
		r := row{ID: id, Key: keys[0], At: epoch + 1000*second}
		for isDeletion(r) != (id[1:] == "-deletion") {
			r.At++
		}
		return event{row: r, topic: id[:1]}
	}
	ofOtherKey := func(e event) event {
		e.Key = keys[1]
		return e
	}

	for name, example := range map[string]struct {
		steps   []step
		events  []event
		differs difference
	}{
		"ArrivalOrder": {
			steps:   []step{newStep("s1", fold, "a")},
			events:  []event{at(2, "a2"), at(1, "a1")},
			differs: arrivalOrder,
		},
		"DelayedInFold": {
			steps:   []step{newStep("s1", fold, "a", "b")},
			events:  []event{at(10, "b1"), at(20, "a2"), at(1, "a1!")},
			differs: delayedInFold,
		},
		"DelayedInAggregate": {
			steps:   []step{newStep("s1", aggregate, "a")},
			events:  []event{at(10, "a2"), at(20, "a3"), at(1, "a1!")},
			differs: delayedInAggregate,
		},
		"DelayedTableRow": {
			steps:   []step{newStep("s1", asOf, "a", "b")},
			events:  []event{at(10, "a1"), ofOtherKey(at(20, "b2")), at(1, "b1!")},
			differs: delayedTableRow,
		},
		"ADelayedRowUndoesNoDeletion": {
			steps:  []step{newStep("s1", asOf, "a", "b")},
			events: []event{at(10, "b-deletion"), ofOtherKey(at(20, "b2")), at(1, "b1!"), at(30, "a1")},
		},
		"FoldAsTable": {
			steps:   []step{newStep("s1", total, "b"), newStep("s2", asOf, "a", "s1")},
			events:  []event{at(10, "b2"), ofOtherKey(at(20, "b3")), at(1, "b1!"), at(30, "a1")},
			differs: foldAsTable,
		},
		"ADelayedPairReplacesNoNewerRow": {
			steps:  []step{newStep("s1", innerJoin, "c", "b"), newStep("s2", asOf, "a", "s1")},
			events: []event{at(0, "c1"), at(10, "b2"), ofOtherKey(at(20, "b3")), at(1, "b1!"), at(30, "a1")},
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := plan{Outages: true, Sources: sourcesOf(example.steps), Steps: example.steps}
			driver, err := stream.NewTestDriver(p.job())
			require.NoError(t, err)
			require.NoError(t, driver.SendRecords(records(p, example.events)...))
			require.NoError(t, driver.EndInput())

			o := newOutcome(example.events)
			readDriver(t, p, driver, o)
			seen := make(tally)
			check(t, p, o, endOfTime, seen)

			if example.differs != "" {
				require.Contains(t, seen, example.differs.String(), "if the job now equals its query, remove the difference")
			}
		})
	}
}
