package persistencetest

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file holds the scenarios that crash Module.ProcessSequentially, Module.ProcessAtomically or Module.Process while
// records that have written are above the committed offset.
//
// Both scenarios crash after each event of a key. One crash at the end would miss mistakes, because a later write makes a state
// contain all earlier records.

// maxCrashes limits the cost of a scenario with many events.
const maxCrashes = 100

func (r *scenarioRun) crashBehindSlowRecord() {
	r.produceBlockers()

	for range maxCrashes {
		calls := &callInterceptor{holdsBlockers: true}
		r.produceDistinctKeys()
		r.runAndCrash(calls)

		isSequential := calls.started.Load() == 0 // as with MaxConcurrentCalls(1): no event can overtake a blocker
		if isSequential || r.nextEvent == len(r.service.Events) {
			break
		}
	}

	r.processRemainingEvents()
}

// slowRecordReference gives the events the offsets that they have in crashBehindSlowRecord.
func (r *scenarioRun) slowRecordReference() {
	r.produceBlockers()
	r.processRemainingEvents()
}

func (r *scenarioRun) crashBeforeReturn() {
	r.produceRemaining()

	var heldOnce sync.Map
	for range maxCrashes {
		calls := &callInterceptor{heldOnce: &heldOnce}
		r.runAndCrash(calls)
		if calls.held.Load() == 0 {
			break
		}
	}

	r.processRemainingEvents()
}

// runAndCrash starts a member, and crashes it when it has done all the work that the held calls allow.
func (r *scenarioRun) runAndCrash(calls *callInterceptor) {
	r.Helper()

	// The service's own HandlerTimeout must not treat a held call as stuck.
	m := r.startWith(calls, persistence.HandlerTimeout(stopTimeout, persistence.Report))
	time.Sleep(idlePeriod) // saves most evaluations of isSettled, which sends requests

	isSettled := r.settledCondition([]*Member{m})
	r.Eventually("a call of the service's function to return, or all events to be committed", func() bool {
		return calls.held.Load() > 0 || isSettled()
	})
	calls.awaitIdle()
	if wait.IsClosed(m.done) {
		r.Fatalf("a member exited: %v", m.err)
	}

	m.Crash()
	_ = m.Stop() // a crashed member would otherwise spend CPU time on reconnecting
}

func (r *scenarioRun) produceDistinctKeys() {
	r.Helper()
	seen := make(map[string]bool)
	for _, e := range r.service.Events[r.nextEvent:] {
		if seen[string(e.Key)] {
			return
		}
		seen[string(e.Key)] = true
		r.produce(1)
	}
}

// blockerHeader marks a blocker: an extra input record whose call keeps the committed offset from advancing. One of the
// service's events cannot serve that purpose, because holding it would also hold the later events of its key.
const blockerHeader = "persistencetest.blocker"

func isBlocker(record *kgo.Record) bool {
	return slices.ContainsFunc(record.Headers, func(h kgo.RecordHeader) bool { return h.Key == blockerHeader })
}

// produceBlockers writes a blocker to each input, in every partition that will get events. The blockers of a partition
// share a key, so together they occupy one of the MaxConcurrentCalls.
func (r *scenarioRun) produceBlockers() {
	r.Helper()

	earliest := r.startedAt // inputs are merged by timestamp, so a later blocker would reorder the events
	var partitions []int32
	for _, e := range r.service.Events {
		partitions = append(partitions, r.partitionOf(e.Key))
		if !e.Timestamp.IsZero() && e.Timestamp.Before(earliest) {
			earliest = e.Timestamp
		}
	}
	slices.Sort(partitions)

	for _, partition := range slices.Compact(partitions) {
		blocker := &kgo.Record{Key: r.blockerKey(partition), Timestamp: earliest, Headers: []kgo.RecordHeader{{Key: blockerHeader}}}
		for _, input := range r.inputs() {
			r.Cluster.produce(input, blocker)
		}
	}
}

// blockerKey returns a key that hashes to the partition.
func (r *scenarioRun) blockerKey(partition int32) []byte {
	for i := 0; ; i++ {
		key := fmt.Append(nil, blockerHeader, i)
		if r.partitionOf(key) == partition {
			return key
		}
	}
}
