package relational

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file gives random jobs aggregates with few values, so that many events have no effect, alone or together. An aggregate that
// counts its events never returns to an earlier value, and so never meets what the engine does for a state that is unchanged.

// change is how an event changes an aggregate that does not count its events.
type change string

const (
	adds    change = "add" // to a gauge
	toggles change = "toggle"
	raises  change = "raise"  // a maximum
	inserts change = "insert" // into a set, which has a bit for each element
	removes change = "remove"
)

// changesOf says which events each key has.
var changesOf = map[string][]change{"a": {adds}, "b": {adds}, "c": {toggles}, "d": {raises}, "e": {inserts, removes}}

func (c change) apply(state, n int64) int64 {
	switch c {
	case adds:
		return state + n
	case toggles:
		return state ^ 1
	case raises:
		return max(state, n)
	case inserts:
		return state | 1<<n
	}
	return state &^ (1 << n)
}

// opposite returns the event that undoes e, if any can.
func opposite(e row) row {
	switch e.Change {
	case adds:
		e.N = -e.N
	case inserts:
		e.Change = removes
	case removes:
		e.Change = inserts
	}
	return e
}

// obstacle is the record whose calls do not succeed for now. A nil value is none.
type obstacle struct{ version atomic.Int64 }

func (o *obstacle) is(r row) bool { return o != nil && o.version.Load() == int64(r.Version) }

// delay blocks while r is the obstacle.
func (o *obstacle) delay(r row) {
	for o.is(r) {
		time.Sleep(200 * time.Millisecond)
	}
}

func TestRandomAggregatesThatRecurEqualRelationalQueries(t *testing.T) {
	tier.Explore(t)
	for i := range faketest.Seeds(*seeds) {
		seed := *firstSeed + i
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 3))
			onCluster(t, random, randomRecurringPlan(random, seed), (*run).runRecurring)
		})
	}
}

// randomRecurringPlan draws a job with one operation that folds in groups. It is small, so that it can have many faults.
func randomRecurringPlan(r *rand.Rand, seed uint64) *plan {
	p := newPlan(r, seed)
	p.bounded = false
	p.obstacle = new(obstacle)
	p.options = []persistence.Option{persistence.CommitInterval(200 * time.Millisecond)} // offsets without records commit before most faults
	p.isNarrow = seed/3%2 == 0
	if p.isNarrow {
		p.partitions = 1
	}

	k := []kind{keyTotal, rollUp, regroup}[seed%3]
	if k == regroup {
		p.tables = p.tables[:1]
		p.add(r, k)
		return p
	}

	p.add(r, k)
	p.tables = p.tables[len(tableTopics):]
	t := p.tables[0]
	t.byRecordKey = false // only the events of a link form groups
	t.onlyCounts = false
	t.gap = 0
	return p
}

// runRecurring interrupts one backlog after another. Most have a stuck key, beside which the other keys must go on.
func (r *run) runRecurring() {
	t := r.tables[len(r.tables)-1]

	defer r.obstacle.version.Store(0) // a call that still hangs after a failure would keep the test from ending
	r.group.Join()
	for backlog := range faketest.Seeds(16) {
		stuckKey := r.writeRecurring(t)
		if r.random.IntN(3) == 0 {
			r.awaitOtherKeys(t, stuckKey)
		}
		time.Sleep(r.upTo(3 * time.Second))

		// A graceful stop waits for a call that hangs, so the obstacle cannot outlast the fault for long.
		time.AfterFunc(500*time.Millisecond, func() { r.obstacle.version.Store(0) })
		r.injectFault()

		time.Sleep(r.group.UntilTakeover())
		r.cluster.Settle(r.group.Members...)
		r.checkFinalRows(t, r.history)
		if r.t.Failed() {
			r.t.Logf("after backlog %d", backlog)
			return
		}
	}

	r.check()
	assert.NoError(r.t, r.group.StopAll())
}

// writeRecurring writes a backlog for one or two keys of a table, and mostly undoes it at once. Somewhere in it is the obstacle,
// whose key it returns.
func (r *run) writeRecurring(t *table) (stuckKey string) {
	shuffled := slices.Clone(keys)
	r.random.Shuffle(len(shuffled), func(i, j int) { shuffled[i], shuffled[j] = shuffled[j], shuffled[i] })
	stuckKey = shuffled[0]
	active := shuffled[1 : 2+r.random.IntN(2)]

	topic, draw := eventsTopic, r.drawEvent
	if t.kind == regroup {
		topic, draw = t.left.topic, r.drawRow(t.left)
	}

	var values, undoing []row
	for range 15 + r.random.IntN(15) {
		value, undo := draw(faketest.Pick(r.random, active...))
		values = append(values, value)
		undoing = append(undoing, undo)
	}
	if r.random.IntN(5) > 0 {
		slices.Reverse(undoing)
		values = append(values, undoing...)
	}

	// The obstacle is seldom in the first pack, so that the offset can enter the backlog.
	stuck, _ := draw(stuckKey)
	stuck.Fault = faketest.Pick(r.random, hangs, retries)
	position := len(values) - r.random.IntN(len(values)*2/3)
	values = slices.Insert(values, position, stuck)
	r.obstacle.version.Store(int64(len(r.history) + 1 + position))

	// An event that is out of order joins no group, and neither does one above 8 KiB. A change of a row has two values.
	at := eventsStart.Add(time.Duration(len(r.history)/500) * time.Hour)
	var records []*kgo.Record
	for _, value := range values {
		value.Padding = strings.Repeat("x", faketest.Pick(r.random, 0, 3500, 3500, 3500, 3500))
		records = append(records, r.addToHistory(topic, value, at))
	}
	assert.NoError(r.t, r.producer.sendTogether(records))
	return stuckKey
}

func (r *run) drawEvent(key string) (event, undo row) {
	event = row{Key: key, N: r.random.Int64N(3), Change: faketest.Pick(r.random, changesOf[key]...)}
	return event, opposite(event)
}

// drawRow returns the counterpart of drawEvent for the groups of a Regroup. Each group has three rows of its own.
func (r *run) drawRow(input *table) func(group string) (value, undo row) {
	current := r.history.query(input)
	return func(group string) (value, undo row) {
		key := fmt.Sprint(group, r.random.IntN(3))
		old, exists := current[key]
		undo = row{Key: key, Ref: group, N: old.N, IsDeletion: !exists || old.IsDeletion}
		value = row{Key: key, Ref: group, N: r.random.Int64N(3), IsDeletion: r.random.IntN(3) == 0}
		current[key] = value
		return value, undo
	}
}

// awaitOtherKeys requires all rows but one to become right while the obstacle remains.
func (r *run) awaitOtherKeys(t *table, stuckKey string) {
	want := texts(r.history.query(t))
	delete(want, stuckKey)
	r.cluster.Eventually("the rows beside the stuck key "+stuckKey, func() bool {
		got := lastValues(r.cluster.Read(output(t.name)))
		delete(got, stuckKey)
		return maps.Equal(want, got)
	})
}
