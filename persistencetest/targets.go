package persistencetest

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
)

// This file aims a scenario's fault at one step of a job. A step does not work on every event: a window's results come
// later, and a table's rows may all come first. So a fault waits for a transaction with the step's work.

// target describes a step of a job, as the runs without faults have found it. The zero value is a service that is not a job.
type target struct {
	name                  string
	isSource, readsLinks  bool
	writesLinks           bool
	worksOnlyInFirstThird bool // the other events give it no work
	onlyFixedTables       bool // see scenarioRun.hasOnlyFixedTables
	hasLookupResults      bool // it is a lookup with results, which are its work, since its events change no state
}

func notForSources(t target) string {
	if t.isSource {
		return "a source's step keeps no state"
	}
	return ""
}

func onlyBetweenLinkAndOutputs(t target) string {
	switch {
	case t.writesLinks:
		return "a step that feeds another refuses to run after its offsets were reset"
	case !t.readsLinks:
		return "a step that reads a source repeats stateless outputs and late records after its offsets were reset"
	}
	return ""
}

func everyStep(target) string { return "" }

// workDone returns a number for each step that grows when the step has had work.
func (r *scenarioRun) workDone() (all []int64) {
	r.Helper()
	for _, s := range r.steps() {
		if s.isSource {
			all = append(all, r.sumOfEndOffsets(s.env.Input))
		} else {
			all = append(all, r.countStateRecords(s)+r.countLookupResults(s))
		}
	}
	return all
}

func (r *scenarioRun) countLookupResults(s step) (count int64) {
	r.Helper()
	if s.kind != definition.KindLookup {
		return 0
	}
	for _, topic := range slices.Concat(s.links, s.outputs) {
		count += int64(len(r.Read(topic)))
	}
	return count
}

// countStateRecords counts the records in the state topic of a job's step, apart from its positions.
func (r *scenarioRun) countStateRecords(s step) int64 {
	r.Helper()
	return int64(len(slices.DeleteFunc(r.Read(s.env.State), func(record *kgo.Record) bool { return format.IsPosition(record.Key) })))
}

// findTargets lets a member of a job process all events, a third at a time.
func (r *scenarioRun) findTargets(m *Member) (all []target) {
	r.Helper()
	r.produceNextThird()
	r.Settle(m)
	first := r.workDone()
	for range 2 {
		r.produceNextThird()
		r.Settle(m)
	}
	last := r.workDone()
	for i, s := range r.steps() {
		all = append(all, target{
			name: s.name, isSource: s.isSource, readsLinks: s.readsLinks, writesLinks: len(s.links) > 0,
			worksOnlyInFirstThird: i < len(first) && first[i] == last[i], onlyFixedTables: r.hasOnlyFixedTables(s), hasLookupResults: r.countLookupResults(s) > 0,
		})
	}
	return all
}

// idleStep returns a step with state whose functions have had no effect, so that no fault could change their results.
func (r *scenarioRun) idleStep() (name string, found bool) {
	r.Helper()
	isState := func(snapshot *kgo.Record) bool {
		return format.KindOf(snapshot.Headers) == format.KindSnapshot && format.HasState(snapshot.Value, snapshot.Headers)
	}
	wasWritten := func(topic string) bool {
		return len(r.Read(topic)) > 0 || r.brokers.PartitionInfo(topic, 0).LogStartOffset > 0
	}
	for _, s := range r.steps() {
		if s.inJob() && !s.isSource &&
			!slices.ContainsFunc(r.Read(s.env.State), isState) &&
			!slices.ContainsFunc(slices.Concat(s.links, s.outputs), wasWritten) {
			return s.name, true
		}
	}
	return "", false
}

// describeDeadLetters returns a sentence about the first dead letter of a job, or "" if it has none.
func (r *scenarioRun) describeDeadLetters() string {
	r.Helper()
	for _, topic := range r.steps()[0].rejectTopics {
		for _, record := range r.Read(topic) {
			if cause := format.LastHeader(record.Headers, format.ExceptionMessage); cause != nil {
				return fmt.Sprintf("The job has written dead letters, the first because of %q. ", cause)
			}
		}
	}
	return ""
}

// targetStep returns the step at which the scenario aims. A member must have settled.
func (r *scenarioRun) targetStep() step {
	r.Helper()
	steps := r.steps()
	return steps[slices.IndexFunc(steps, func(s step) bool { return s.name == r.target.name })]
}

// ownsRequest reports whether a request is part of one of the step's transactions.
func (s step) ownsRequest(req kmsg.Request) bool {
	_, ok := format.ParseTransactionalID(s.env.Prefix, transactionalID(req))
	return ok || !s.inJob()
}

func transactionalID(req kmsg.Request) string {
	switch req := req.(type) {
	case *kmsg.TxnOffsetCommitRequest:
		return req.TransactionalID
	case *kmsg.EndTxnRequest:
		return req.TransactionalID
	case *kmsg.ProduceRequest:
		if req.TransactionID != nil {
			return *req.TransactionID
		}
	}
	return ""
}

// workMatcher returns a function that is shown all requests of a member, and picks the step's with the given API key. In
// a step with state, it picks none before a snapshot is produced, and so spares transactions that only pass the time on.
func (r *scenarioRun) workMatcher(key kmsg.Key) func(kmsg.Request) bool {
	s := r.targetStep()
	topics := []string{s.env.State}
	if r.target.hasLookupResults {
		topics = slices.Concat(s.links, s.outputs)
	}
	var ids [][16]byte
	for _, topic := range topics {
		ids = append(ids, r.brokers.TopicInfo(topic).TopicID)
	}

	working := make(map[string]bool)
	return func(req kmsg.Request) bool {
		if !s.ownsRequest(req) {
			return false
		}
		if produce, ok := req.(*kmsg.ProduceRequest); ok && slices.ContainsFunc(produce.Topics, func(t kmsg.ProduceRequestTopic) bool {
			return slices.Contains(topics, t.Topic) || slices.Contains(ids, t.TopicID)
		}) {
			working[transactionalID(req)] = true
		}
		return req.Key() == key.Int16() && (s.isSource || working[transactionalID(req)])
	}
}

// propagationDelay is ample virtual time for events to pass through the steps of a job, unless Persist delays them.
const propagationDelay = 2 * time.Second

// produceNextThirdUntil writes the next third of the events. For a job, it writes the others too unless done then holds.
func (r *scenarioRun) produceNextThirdUntil(done func() bool) {
	r.Helper()
	r.produceNextThird()
	for r.isJob && r.nextEvent < len(r.service.Events) {
		time.Sleep(propagationDelay)
		if done() {
			return
		}
		r.produceNextThird()
	}
}

// hasOnlyFixedTables reports whether all of a step's inputs are tables that no event changes, as after Cluster.CreateTable.
func (r *scenarioRun) hasOnlyFixedTables(s step) bool {
	_, sources := graph(r.steps()).upstreamOf(s.inputs())
	reachesStep := func(e *kgo.Record) bool { return slices.Contains(sources, cmp.Or(e.Topic, r.env.Input)) }
	return len(s.timedInputs()) == 0 && !slices.ContainsFunc(r.service.Events, reachesStep)
}
