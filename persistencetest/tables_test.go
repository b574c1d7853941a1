package persistencetest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// tableRecords returns a record for each TOPIC:KEY=VALUE, with a JSON string. Without a value, it is a tombstone.
func tableRecords(text string) (all []*kgo.Record) {
	for field := range strings.FieldsSeq(text) {
		topic, row, _ := strings.Cut(field, ":")
		key, value, hasValue := strings.Cut(row, "=")
		r := &kgo.Record{Topic: topic, Key: []byte(key)}
		if hasValue {
			r.Value = fmt.Appendf(nil, "%q", value)
		}
		all = append(all, r)
	}
	return all
}

func textTable(job *stream.Job, topic string) stream.Table[string, string] {
	return stream.FromTable(job, topic, stream.TableTopic[string, string]{})
}

// ordersPerRegion joins the orders with their customers' regions, and aggregates each region's orders with add.
func ordersPerRegion(add func(sum int64, region string, sign int) int64) *stream.Job {
	job := stream.NewJob("shop", stream.Config{})
	regions := stream.JoinTables("regions", textTable(job, "orders"), textTable(job, "customers"),
		func(_, customer string) (string, bool) { return customer, true },
		func(_ string, region *string) (string, bool) { return *cmp.Or(region, new("none")), true })
	stream.Regroup("totals", regions, func(_, region string) (string, bool) { return region, true }, add).To("totals", nil)
	return job
}

func countRows(sum int64, _ string, sign int) int64 { return sum + int64(sign) }

func ordersService(run Run) Service {
	return Service{Run: run, Outputs: []string{"totals"}, Events: tableRecords(`orders:1=ann customers:ann=north orders:2=bob
		customers:bob=south orders:3=ann orders:1=bob customers:ann=east orders:2 orders:4=ann`)}
}

// visitsPerRegion looks up the region of each visitor, passes it through regionOf, and counts the visits per region and hour.
func visitsPerRegion(regionOf func(stream.Pair[string, string]) string) *stream.Job {
	job := stream.NewJob("site", stream.Config{})
	visits := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{}))
	regions := stream.Map(stream.Lookup("regions", visits, textTable(job, "customers")), regionOf)
	regions.To("regions", nil, nil)
	stream.UpdatingCount("hourly", stream.By(regions, func(region string) string { return region }), window.Tumbling(time.Hour, 0)).To("hourly", nil)
	return job
}

func regionOrNone(p stream.Pair[string, string]) string { return *cmp.Or(p.Right, new("none")) }

// lookupService changes each row directly after a visit, which could therefore find either version.
func lookupService(run Run) Service {
	return Service{Run: run, Outputs: []string{"regions", "hourly"}, Events: tableRecords(`visits:ann=a customers:ann=north visits:bob=b
		customers:bob=south visits:ann=c customers:ann=east visits:bob=d customers:bob visits:ann=e`)}
}

func TestCorrectJobsWithTablesPass(t *testing.T) {
	if testing.Short() {
		t.Skip("runs all scenarios")
	}
	t.Parallel()
	t.Run("join", func(t *testing.T) { checkOneStepEach(t, ordersService(ordersPerRegion(countRows).Run)) })
	t.Run("lookup", func(t *testing.T) { checkOneStepEach(t, lookupService(visitsPerRegion(regionOrNone).Run)) })
}

func TestMistakesInJobsWithTablesAreFound(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	t.Run("members that add differently", func(t *testing.T) {
		var members atomic.Int64
		s := ordersService(func(ctx context.Context, opts ...persistence.Option) error {
			weight := members.Add(1)
			return ordersPerRegion(func(sum int64, _ string, sign int) int64 { return sum + weight*int64(sign) }).Run(ctx, opts...)
		})
		s.Setup = func(*Cluster) { members.Store(0) }
		s.Events = tableRecords("customers:ann=east orders:1=ann orders:2=ann orders:3=ann orders:4=ann orders:5=ann")
		require.Contains(t, strings.Join(jobFailures(t, "crash before the end", "totals", s), "\n"), `topic totals is missing the record "east"="5"`)
	})
	t.Run("a side effect after a lookup", func(t *testing.T) {
		var calls atomic.Int64
		s := lookupService(visitsPerRegion(func(p stream.Pair[string, string]) string {
			calls.Add(1)
			return regionOrNone(p)
		}).Run)
		s.Events = lookupRowsFirst(s.Events, []string{"customers"})
		s.Setup = func(*Cluster) { calls.Store(0) }
		s.External = func() map[string]string { return map[string]string{"calls": fmt.Sprint(calls.Load())} }
		require.Contains(t, strings.Join(jobFailures(t, "crash before the end", "regions", s), "\n"), `key "calls" has external value`)
	})
}

func TestTheOutputOfATableIsCompacted(t *testing.T) {
	t.Parallel()
	var log faketest.Log
	s := lookupService(func(ctx context.Context, opts ...persistence.Option) error {
		return visitsPerRegion(regionOrNone).Run(ctx, append(opts, persistence.Logger(log.Logger()))...)
	})
	bubble(t, func(t *testing.T) { runWithoutFaults(t, s, false) })
	require.Empty(t, log.Lines("not compacted"))
}

func TestATableFromSetupNeedsNoEvents(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	s := lookupService(visitsPerRegion(regionOrNone).Run)
	s.Events = slices.Repeat(tableRecords("visits:ann=a"), 6)
	s.Setup = func(c *Cluster) { c.CreateTable("customers", tableRecords("customers:ann=north")...) }
	for _, scenario := range Scenarios() {
		if scenario.Name == "lost replies" || scenario.Name == "generation moves" {
			scenario.Check(t, s)
		}
	}
}

func TestOutputsThatDependOnTimingAreNotCompared(t *testing.T) {
	t.Parallel()
	job := stream.NewJob("site", stream.Config{})
	visits := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{}))
	last := stream.Latest("last", visits, func(string) bool { return false })
	last.To("table", nil)
	last.Rows().To("updates", nil, nil)
	stream.Lookup("own", visits, last).To("pairs", nil, nil)
	countChange := func(n int, _ stream.Event[stream.Row[string, string]]) (int, error) { return n + 1, nil }
	stream.Total("changes", stream.ByRecordKey(last.Rows()), countChange).ToTopic("changes")

	bubble(t, func(t *testing.T) {
		o := runWithoutFaults(t, Service{Run: job.Run, Outputs: []string{"table", "updates", "pairs", "changes"},
			Events: slices.Repeat(tableRecords("visits:ann=a visits:ann=b"), 3)}, true)
		require.ElementsMatch(t, []string{"updates", "pairs", "changes"}, o.unrepeatable)
		require.NotContains(t, o.outputs, "pairs")
		require.Len(t, o.outputs["table"], 1)
		require.Equal(t, `"b"`, string(o.outputs["table"][0].Value))
	})
}

// The region's name is so long that the join answers the customer's orders in several pages.
func TestSettleWaitsForTheLastPageOfAJoin(t *testing.T) {
	t.Parallel()
	const orders = 40
	job := stream.NewJob("shop", stream.Config{})
	stream.JoinTables("lengths", textTable(job, "orders"), textTable(job, "customers"),
		func(_, customer string) (string, bool) { return customer, true },
		func(_ string, region *string) (int, bool) { return len(*cmp.Or(region, new(""))), true }).To("lengths", nil)

	Bubble(t, 1, func(c *Cluster) {
		c.SetInputs("customers")
		c.CreateTable("lengths")
		var rows []*kgo.Record
		for i := range orders {
			rows = append(rows, tableRecords(fmt.Sprintf("orders:%d=ann", i))...)
		}
		c.CreateTable("orders", rows...)

		m := c.Start(job.Run)
		c.Settle(m)
		require.Len(c.env, c.Read("lengths"), orders, "the job has work although no event was produced")

		c.Produce(tableRecords("customers:ann=" + strings.Repeat("x", 100_000))...)
		c.Settle(m)
		require.Len(c.env, c.Read("lengths"), 2*orders)
	})
}

// A lookup stores nothing for an event, so only the ledger can tell that it has seen one.
func TestALookupAtTheEndOfAJobPassesDuplicateDelivery(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	scenario := Scenarios()[slices.IndexFunc(Scenarios(), func(s Scenario) bool { return s.Name == "duplicate delivery" })]
	job := stream.NewJob("site", stream.Config{})
	visits := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{}))
	stream.Lookup("regions", visits, textTable(job, "customers")).To("regions", nil, nil)
	scenario.Check(t, lookupService(job.Run))
}
