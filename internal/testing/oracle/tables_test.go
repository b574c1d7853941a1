package oracle

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

// This file has the steps whose result is a table. They fold a backlog in groups by key.

// A table is a Total or an UpdatingAggregate that lists its rows. It is written to the topic of its name.
type table struct {
	step
	expires         bool          // of windows
	events, updates *atomic.Int64 // counted in all members
}

// expiringGrace is the grace period of windows that expire. It is longer than any outage.
const expiringGrace = 140_000

// A listing is the aggregate of a table.
type listing struct {
	Rows    []row
	Padding string `json:",omitempty"`
}

func (t table) isSlow(r row) bool { return hash(t.Name+"slow"+r.ID)%29 == 0 }
func (t table) isRejected(r row) bool {
	return strings.HasSuffix(strings.TrimSuffix(r.ID, delayedMark), ".20")
}

func randomTablePlan(r *rand.Rand, c conditions, expires bool) plan {
	p := plan{conditions: c, Sources: sourceNames[:1+r.IntN(2)], DeadLetters: true, LocalStore: r.IntN(2) == 0}
	advance := faketest.Pick[int64](r, 10_000, 30_000)
	for _, s := range []step{
		{Name: "totals", Kind: total},
		{Name: "windows", Kind: aggregate, Advance: advance, Size: faketest.Pick(r, advance, advance, 2*advance)},
	} {
		s.Inputs = p.Sources
		s.Keying = by
		s.Sample = 1
		p.Tables = append(p.Tables, table{s, expires && s.Kind == aggregate, new(atomic.Int64), new(atomic.Int64)})
	}
	return p
}

func (p plan) addTable(t table, streams map[string]rows) {
	add := func(l listing, e stream.Event[row]) (listing, error) {
		t.events.Add(1)
		l.Rows = sorted(append(l.Rows, e.Value))
		if t.isSlow(e.Value) { // that ends the call, and a crash may interrupt it
			time.Sleep(200 * time.Millisecond)
		}
		if t.isRejected(e.Value) {
			l.Padding = randomrun.Oversized()
		}
		return l, p.failure(t.step, "add", e.Value)
	}
	update := func(id string, l listing) (row, bool) {
		t.updates.Add(1)
		return row{ID: id, Value: ids(l.Rows) + l.Padding}, true
	}

	var inputs []rows
	for _, name := range t.Inputs {
		inputs = append(inputs, streams[name])
	}
	in := group(t.step, inputs...)

	if t.Kind == total {
		stream.MapTable(stream.Total(t.Name, in, add), update).ToTopic(t.Name)
		return
	}

	updating := windows(t.step, 0)
	if t.expires {
		updating = windows(t.step, millis(expiringGrace)).Expiring()
	}
	stream.MapTable(stream.UpdatingAggregate(t.Name, in, updating, add, nil), func(w stream.WindowKey[string], l listing) (row, bool) {
		return update(windowID(t.step, w.Key, w.Start.UnixMilli()), l)
	}).ToTopic(t.Name)
}

// query returns the last value of each row by its ID, and the IDs of the rows that have expired at the given time.
//
// SELECT string_agg(id, ' ' ORDER BY at, id) GROUP BY key [, window]
func (t table) query(all []row, reached int64) (values map[string]string, expired []string) {
	values = make(map[string]string)
	for _, key := range keys {
		ofKey := sorted(where(all, func(r row) bool { return t.keyOf(r) == key }))
		if t.Kind == aggregate {
			for _, w := range queryWindows(t.step, key, ofKey) {
				values[w.ID] = w.Value
				if t.expires && w.At+expiringGrace < reached {
					expired = append(expired, w.ID)
				}
			}
		} else if len(ofKey) > 0 {
			values[key] = ids(ofKey)
		}
	}
	return values, expired
}

func TestRandomTablesEqualBatchQueriesAfterABacklog(t *testing.T) {
	for seed := range faketest.Seeds(2 * *clusterSeeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			p := randomTablePlan(r, conditions{Outages: seed%2 == 1}, seed%3 != 1)
			events := randomTraffic(r, p, 16)

			written := make(map[string][]*kgo.Record)
			var err error
			persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
				err = runOnBacklogs(r, p, c, events)
				for _, topic := range []string{"totals", "windows", jobName + ".late", jobName + ".dead-letters"} {
					written[topic] = c.Read(topic)
				}
			})
			require.NoError(t, err)

			require.Empty(t, written[jobName+".late"])
			for _, table := range p.Tables {
				checkTable(t, p, table, events, written)
			}
		})
	}
}

// runOnBacklogs writes the events in two parts, of which the first waits for the job. A fault follows each.
func runOnBacklogs(r *rand.Rand, p plan, c *persistencetest.Cluster, events []event) error {
	c.SetInputs(p.Sources...)
	client, err := kgo.NewClient(c.Kafka()...)
	if err != nil {
		return err
	}
	defer client.Close()
	for _, t := range p.Tables {
		c.CreateTable(t.Name)
		err = errors.Join(err, randomrun.RejectOversized(client, t.Name))
	}

	sleepUntil(events[len(events)-1].arrival)
	group := randomrun.NewGroup(r, func() *persistencetest.Member { return c.Start(p.run) })
	for part := range slices.Chunk(events, len(events)/2+1) {
		c.Produce(records(p, part)...)
		if len(group.Members) == 0 {
			group.Join()
		}
		time.Sleep(millis(r.Int64N(1500))) // varies how far the member gets
		err = errors.Join(err, group.InjectFault())

		time.Sleep(group.UntilTakeover())
		c.Settle(group.Members...)
	}

	// Settle does not wait for windows to expire. After a takeover, that needs each link to repeat its time.
	if slices.ContainsFunc(p.Tables, func(t table) bool { return t.expires }) {
		time.Sleep(link.RepeatInterval + 10*time.Second)
	}
	return errors.Join(err, group.StopAll())
}

// checkTable requires a dead letter for exactly the events that must fail, and compares the table with its query for the others.
func checkTable(t *testing.T, p plan, table table, events []event, written map[string][]*kgo.Record) {
	var good []row
	var bad, deadLetters []string
	for _, e := range events {
		if table.isRejected(e.row) || p.failure(table.step, "add", e.row) != nil {
			bad = append(bad, e.ID)
		} else {
			good = append(good, e.row)
		}
	}

	got := make(map[string]string)
	idOfKey := make(map[string]string)
	var deleted []string
	for _, record := range written[table.Name] {
		if record.Value == nil {
			deleted = append(deleted, idOfKey[string(record.Key)])
			continue
		}

		var update row
		require.NoError(t, json.Unmarshal(record.Value, &update))
		require.NotEqual(t, got[update.ID], update.Value, "%s repeats a value of %s", table.Name, update.ID)
		require.NotContains(t, deleted, update.ID, "a deleted row of %s has returned", table.Name)
		got[update.ID] = update.Value
		idOfKey[string(record.Key)] = update.ID
	}
	want, expired := table.query(good, events[len(events)-1].At)
	require.Equal(t, want, got, "%s differs from its query", table.Name)
	require.ElementsMatch(t, expired, deleted, "the tombstones of %s", table.Name)

	rejected := 0
	for _, record := range written[jobName+".dead-letters"] {
		if header(record, "stream.step") != jobName+"."+table.Name {
			continue
		}
		deadLetters = append(deadLetters, lateID(t, p, "", record))
		if strings.Contains(header(record, "kafka_dlt-exception-message"), "MESSAGE_TOO_LARGE") {
			rejected++
		}
	}
	require.ElementsMatch(t, bad, deadLetters, "the dead letters of %s", table.Name)
	require.Positive(t, rejected, "rejected rows of %s", table.Name)

	if table.Kind == total { // an event can update several windows
		shared := int(table.events.Load() - table.updates.Load())
		require.Greater(t, shared, len(events)/4, "events that have shared a call")
	}
}
