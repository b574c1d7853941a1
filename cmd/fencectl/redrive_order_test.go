package main

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests replay the old value of a key after a step has taken the new value.

// startKeepingLast runs a job that fails once for the value "old", and passes the other visits to the steps that build adds.
func (f *jobFixture) startKeepingLast(build func(*stream.Job, stream.Stream[string])) {
	job := stream.NewJob("j", stream.Config{DeadLetters: true, Partitions: 1})
	build(job, failOnceForOld(stream.From(job, "visits", stream.Source[string]{})))
	f.start(job)
}

func failOnceForOld(in stream.Stream[string]) stream.Stream[string] {
	var hasFailed atomic.Bool
	return stream.TryMap(in, func(e stream.Event[string]) (string, error) {
		if e.Value == "old" && !hasFailed.Swap(true) {
			return "", errBroken
		}
		return e.Value, nil
	})
}

func asTea(in stream.Stream[string]) stream.Keyed[string, string] {
	return stream.By(in, func(string) string { return "tea" })
}

func TestRedriveWithTheCurrentTimeReplacesNoNewerRow(t *testing.T) {
	for name, group := range map[string]func(stream.Stream[string]) stream.Keyed[string, string]{"By": asTea, "ByRecordKey": stream.ByRecordKey[string]} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				f.put("visits", 0, "tea", "old")
				f.put("visits", 1, "tea", "new")
				f.startKeepingLast(func(_ *stream.Job, in stream.Stream[string]) { stream.Latest("last", group(in), nil).ToTopic("out") })
				f.expect("out", "new")

				require.Contains(f, f.call(exitProblem, redriveLetters+" --now"), "could replace a newer row of step last")
				f.expect("out", "new")
				f.call(exitOK, redriveLetters+" --now --overwrite --group other")
				f.expect("out", "new", "old")
			})
		})
	}
}

func TestRedriveWithTheCurrentTimeWithholdsOnlyTheRowsOfAnAsOf(t *testing.T) {
	for isRow, status := range map[bool]int{true: exitProblem, false: exitOK} {
		withPrices(t, func(f *jobFixture) {
			f.put("visits", 0, "tea", "old")
			f.startKeepingLast(func(job *stream.Job, events stream.Stream[string]) {
				rows := stream.From(job, "prices", stream.Source[string]{})
				if isRow {
					events, rows = rows, events
				}
				stream.AsOf("priced", asTea(events), asTea(rows), nil).To("out", nil, nil)
			})
			f.awaitRecords("j.dead-letters", 1)
			f.call(status, redriveLetters+" --now --dry-run")
		})
	}
}

func TestARedrivenEventFromTheFutureReplacesNoNewerRow(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.putAhead("visits", 30*time.Minute, "tea", "old")
		f.startKeepingLast(func(_ *stream.Job, in stream.Stream[string]) { stream.Latest("last", asTea(in), nil).ToTopic("out") })
		f.awaitRecords("j.dead-letters", 1)
		f.putAhead("visits", 0, "tea", "new")
		f.expect("out", "new")

		f.call(exitProblem, redriveLetters)
		f.expect("out", "new")
	})
}

func TestRedriveThroughAnAsOfReplacesNoRowOfTheSameTime(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.put("prices", 0, "tea", "1")
		f.put("visits", 1, "tea", "old")
		f.put("visits", 1, "tea", "new")
		f.put("prices", 5, "clock", "1")
		f.put("visits", 5, "clock", "tick")
		other := priceRecord("clock2", `"1"`)
		other.Partition = 1
		f.produce(other)
		f.startKeepingLast(func(job *stream.Job, in stream.Stream[string]) {
			priced := stream.AsOf("priced", stream.ByRecordKey(in), stream.ByRecordKey(stream.From(job, "prices", stream.Source[string]{})), nil)
			visits := stream.Map(priced, func(p stream.Pair[string, string]) string { return *p.Left })
			stream.Latest("last", asTea(visits.Filter(func(v string) bool { return v != "tick" })), nil).ToTopic("out")
		})
		f.expect("out", "new")

		f.call(exitOK, redriveLetters)
		f.put("prices", 9, "clock", "1")
		f.put("visits", 9, "clock", "tick")
		f.awaitRecords("j.late", 1)
		f.expect("out", "new")
	})
}

func TestRedriveSaysThatAFoldGetsEventsOutOfOrder(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.put("visits", 0, "tea", "old")
		f.startKeepingLast(func(_ *stream.Job, in stream.Stream[string]) { runningTotal("sum", asTea(in)).To("out", nil, nil) })
		f.awaitRecords("j.dead-letters", 1)

		for _, flags := range []string{" --dry-run", ""} {
			require.Contains(f, f.call(exitOK, redriveLetters+flags), "fold sum of job j gets the replayed events after newer events")
		}
	})
}

// joinWithPayments pairs the visits with the records of the topic "payments".
func joinWithPayments(job *stream.Job, visits stream.Stream[string]) stream.Stream[string] {
	payments := stream.From(job, "payments", stream.Source[string]{})
	pairs := stream.Join("paid", asTea(visits), asTea(payments), stream.Within{Before: time.Hour, After: time.Hour})
	return stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left + " " + *p.Right })
}

// A pair has the time of its later event, so both visits have a pair with the time of the payment.
func TestRedriveThroughAJoinReplacesNoNewerRow(t *testing.T) {
	tier.Long(t)
	for name, tc := range map[string]struct {
		newMinute int
		hasLookup bool
	}{"same time": {1, false}, "later": {2, false}, "through a lookup": {2, true}} {
		t.Run(name, func(t *testing.T) {
			withPrices(t, func(f *jobFixture) {
				f.CreateTopic("payments", 1, nil)
				f.put("visits", 1, "tea", "old")
				f.put("visits", tc.newMinute, "tea", "new")
				f.put("payments", 5, "tea", "cash")
				f.startKeepingLast(func(job *stream.Job, in stream.Stream[string]) {
					paid := joinWithPayments(job, in)
					if tc.hasLookup {
						priced := stream.Lookup("priced", asTea(paid), stream.FromTable(job, "prices", stream.TableTopic[string, string]{}))
						paid = stream.Map(priced, func(p stream.Pair[string, string]) string { return *p.Left })
					}
					stream.Latest("last", asTea(paid), nil).ToTopic("out")
				})
				f.expect("out", "new cash")

				require.Contains(f, f.call(exitOK, redriveLetters+" --overwrite"), "check the rows of the replayed keys")
				f.await("the pair", func() bool { return len(f.Read("out", 0))+len(f.Read("j.late", 0)) == 2 })
				f.expect("out", "new cash")
			})
		})
	}
}

func TestRedriveThroughAJoinDeliversAllPairsOfTheNewestEvent(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.CreateTopic("payments", 1, nil)
		f.put("payments", 1, "tea", "cash")
		f.put("payments", 2, "tea", "card")
		f.put("visits", 5, "tea", "old")
		f.startKeepingLast(func(job *stream.Job, in stream.Stream[string]) {
			stream.Latest("last", asTea(joinWithPayments(job, in)), nil).ToTopic("out")
		})
		f.awaitRecords("j.dead-letters", 1)

		f.call(exitProblem, redriveLetters)
		f.call(exitOK, redriveLetters+" --overwrite --group other")
		f.await("the last pair", func() bool {
			rows := f.Read("out", 0)
			return len(rows) > 0 && string(rows[len(rows)-1].Value) == `"old card"`
		})
		require.Empty(f, f.Read("j.late", 0))
	})
}

// With ArrivalTime, a replay has the time of its second arrival.
func TestRedriveWithArrivalTimeReplacesNoNewerRow(t *testing.T) {
	tier.Long(t)
	type keyed = stream.Keyed[string, string]
	right := func(p stream.Pair[string, string]) string { return *p.Right }
	for name, build := range map[string]func(visits, prices keyed){
		"AsOf": func(visits, prices keyed) {
			stream.Map(stream.AsOf("priced", visits, prices, nil), right).To("out", nil, nil)
		},
		"Join": func(visits, prices keyed) {
			pairs := stream.Join("priced", visits, prices, stream.Within{Before: time.Hour, After: time.Hour})
			stream.Latest("last", asTea(stream.Map(pairs, right)), nil).ToTopic("out")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				f.CreateTopic("prices", 1, nil)
				job := stream.NewJob("j", stream.Config{DeadLetters: true})
				source := stream.Source[string]{ArrivalTime: true}
				build(asTea(stream.From(job, "visits", source)), asTea(failOnceForOld(stream.From(job, "prices", source))))
				stop := f.start(job)
				f.putAhead("prices", 0, "tea", "old")
				f.putAhead("prices", 0, "tea", "new")
				f.awaitRecords("j.dead-letters", 1)
				f.putAhead("visits", 0, "tea", "")
				f.expect("out", "new")
				stop()

				f.call(exitOK, redriveLetters+" --overwrite")
				f.start(job)
				f.awaitRecords("j.late", 1)
				f.expect("out", "new")
			})
		})
	}
}

// A join does not store that an event was replayed, so it cannot mark the pair with a later partner.
func TestRedriveWithholdsAnEventThatAJoinWouldPassToARow(t *testing.T) {
	tier.Long(t)
	type keyed = stream.Keyed[string, string]
	within := stream.Within{Before: time.Hour, After: time.Hour}
	left := func(pairs stream.Stream[stream.Pair[string, string]]) keyed {
		return asTea(stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left }))
	}

	for name, tc := range map[string]struct {
		status int
		build  func(failing, other keyed)
	}{
		"Latest": {exitProblem, func(failing, other keyed) {
			stream.Latest("last", left(stream.Join("paid", failing, other, within)), nil).ToTopic("out")
		}},
		"table of an AsOf": {exitProblem, func(failing, other keyed) {
			stream.AsOf("last", other, left(stream.LeftJoin("paid", failing, other, within)), nil).To("out", nil, nil)
		}},
		"event of an AsOf": {exitOK, func(failing, other keyed) {
			stream.AsOf("last", left(stream.Join("paid", failing, other, within)), other, nil).To("out", nil, nil)
		}},
		"row before the join": {exitOK, func(failing, other keyed) {
			priced := left(stream.AsOf("priced", other, failing, nil))
			stream.Latest("last", left(stream.Join("paid", priced, other, within)), nil).ToTopic("out")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				f.CreateTopic("payments", 1, nil)
				f.put("visits", 0, "tea", "old")
				f.startKeepingLast(func(job *stream.Job, in stream.Stream[string]) {
					tc.build(asTea(in), asTea(stream.From(job, "payments", stream.Source[string]{})))
				})
				f.awaitRecords("j.dead-letters", 1)

				f.call(tc.status, redriveLetters+" --dry-run")
				if tc.status == exitProblem {
					require.Regexp(f, `newer row of step last.*\n0 replayed`, f.call(exitProblem, redriveLetters))
				}
			})
		})
	}
}
