package relational

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file gives random jobs backlogs in time order, which their steps fold in groups by key.

type fault string

const (
	isSlow      fault = "slow" // it ends its call, and a crash may interrupt that
	fails       fault = "fails"
	isRejected  fault = "rejected"  // the brokers reject its row, and all later ones that contain it
	isMisrouted fault = "misrouted" // the topic of its row is undeclared, and so is that of all later ones that contain it
	hangs       fault = "hangs"     // its calls block while it is the obstacle
	retries     fault = "retries"   // its calls have transient errors while it is the obstacle
)

// applyFault returns the result of adding an event, given the aggregate before and after.
func (p *plan) applyFault(event, before, after row) (row, error) {
	after.List = before.List
	switch event.Fault {
	case hangs:
		p.obstacle.delay(event)
	case retries:
		if p.obstacle.is(event) {
			return after, persistence.ErrTransient
		}
	case isSlow:
		time.Sleep(200 * time.Millisecond)
	case fails:
		return after, errors.New("a bad event")
	case isRejected:
		after.List = randomrun.Oversized()
	case isMisrouted:
		after.List = string(isMisrouted)
	}
	return after, nil
}

// callCounts counts the events and the updates of a Total. A nil value counts nothing.
type callCounts struct{ events, updates atomic.Int64 }

func (c *callCounts) addEvent() {
	if c != nil {
		c.events.Add(1)
	}
}

func (c *callCounts) count(totals rows) rows {
	if c == nil {
		return totals
	}
	return stream.MapTable(totals, func(_ string, r row) (row, bool) {
		c.updates.Add(1)
		return r, true
	})
}

func TestRandomTableJobsFoldBacklogsInGroups(t *testing.T) {
	tier.Explore(t)
	for i := range faketest.Seeds((*seeds + 1) / 2) {
		seed := *firstSeed + i
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 2))
			onCluster(t, random, randomBacklogPlan(random, seed), (*run).runBacklogs)
		})
	}
}

// randomBacklogPlan draws a job with a Total, updating windows and a Regroup, which all read links.
func randomBacklogPlan(r *rand.Rand, seed uint64) *plan {
	p := newPlan(r, seed)
	p.bounded = false
	p.deadLetters = seed%4 < 3
	p.calls = new(callCounts)
	p.routes = seed%3 == 1

	for _, k := range []kind{keyTotal, rollUp, regroup} {
		p.add(r, k)
	}
	for _, t := range p.tables {
		t.byRecordKey = false
		t.gap = 0                                     // the query for sessions is too slow for a backlog
		t.onlyCounts = t.onlyCounts && !p.deadLetters // a count would take the events that fail elsewhere
	}
	p.lookups = []*table{faketest.Pick(r, p.tables...)}
	return p
}

func (r *run) runBacklogs() {
	var limited, failingSteps []string
	for _, t := range r.tables {
		switch t.kind {
		case keyTotal:
			limited = append(limited, output(t.name))
			failingSteps = append(failingSteps, t.name)
		case rollUp:
			limited = append(limited, output(t.windowsName()))
			failingSteps = append(failingSteps, t.windowsName())
		}
	}
	assert.NoError(r.t, randomrun.RejectOversized(r.producer.Client, limited...))

	// The first backlog waits for the job, and the second comes while it runs.
	r.writeBacklog(eventsStart)
	r.group.Join()
	time.Sleep(r.upTo(time.Second))
	r.injectFault()
	r.settleAndCheck()

	r.writeBacklog(eventsStart.Add(6 * time.Hour))
	time.Sleep(r.upTo(time.Second))
	r.injectFault()
	r.probeAllKeys()
	r.settleAndCheck()

	r.checkFailedEvents(failingSteps)
	assert.Empty(r.t, values(r.cluster.Read(jobName+".late")), "late records")
	if !r.routes { // Rows needs the change of each event
		assert.Greater(r.t, r.calls.events.Load()-r.calls.updates.Load(), int64(limits.BacklogEvents/2), "events that have shared a call")
	}
	assert.NoError(r.t, r.group.StopAll())
}

// writeBacklog writes changes of the tables, and enough events for a step to hold them. One that must fail stays out of the history.
func (r *run) writeBacklog(start time.Time) {
	const events = 3 * limits.BacklogEvents
	faults := []fault{isRejected, fails}
	if r.routes {
		faults = append(faults, isMisrouted)
	}

	var records []*kgo.Record
	for i := range events {
		value := row{Key: faketest.Pick(r.random, keys...), N: r.random.Int64N(10), Version: len(r.history) + 1}
		if r.random.IntN(80) == 0 {
			value.Fault = isSlow
		}
		if r.deadLetters && i%200 == 150 {
			value.Fault = faults[len(r.badRecords)%len(faults)]
			value.Version = -1 - len(r.badRecords)
		}

		at := start.Add(time.Duration(i) * 6 * time.Hour / events)
		records = append(records, &kgo.Record{Topic: eventsTopic, Key: []byte(value.Key), Value: r.encode(value), Timestamp: at})
		if value.Version < 0 {
			r.badRecords = append(r.badRecords, text(value))
		} else {
			r.history = append(r.history, written{row: value, topic: eventsTopic, at: at, position: len(r.history) + 1})
		}
	}
	assert.NoError(r.t, r.producer.ProduceSync(context.Background(), records...).FirstErr())

	for range 40 {
		value := row{Key: faketest.Pick(r.random, keys...), Ref: faketest.Pick(r.random, keys[:2]...), N: r.random.Int64N(10)}
		value.IsDeletion = r.random.IntN(5) == 0
		r.write(faketest.Pick(r.random, tableTopics...), value)
	}
}

// checkFailedEvents requires one dead letter from each of the steps for each event that must fail.
func (r *run) checkFailedEvents(steps []string) {
	if !r.deadLetters {
		return
	}

	var want, got []string
	for _, step := range steps {
		for _, event := range r.badRecords {
			want = append(want, jobName+"."+step+" "+event)
		}
	}
	for _, letter := range r.cluster.Read(jobName + ".dead-letters") {
		event := must(cmp.Or(r.codec(), flow.JSON[row](1)).Decode(letter.Value[1:], 1)) // a link's value begins with the codec's version
		got = append(got, string(format.LastHeader(letter.Headers, format.StreamStep))+" "+text(event))
	}
	assert.ElementsMatch(r.t, want, got, "dead letters")
}
