package persistencetest

import (
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file finds the outputs that Module.ProcessSequentially may repeat after an offset reset.
//
// A partition then resumes from the offset in its last snapshot. The records from there on have written no state, so they meet
// the same states as before, and a correct function writes the same outputs again.

// replayUncoveredRecords lets a member process the input after an offset reset, before any new event arrives. It notes the
// outputs that repeat an earlier output, unless the member has also replayed a record that the snapshots cover.
func (r *scenarioRun) replayUncoveredRecords() {
	r.Helper()
	coveredEnds := r.coveredEnds()
	earlier := make(map[string][]*kgo.Record)
	for _, topic := range r.service.Outputs {
		earlier[topic] = r.Read(topic)
	}

	var replayedCovered atomic.Bool
	m := r.startWith(&callInterceptor{onCall: func(id recordID) {
		if id.offset < coveredEnds[id.topicPartition] {
			replayedCovered.Store(true)
		}
	}})
	r.Settle(m)
	r.stop(m)
	if replayedCovered.Load() {
		return
	}

	r.expectedRepeats = make(map[recordID]bool)
	for topic, originals := range earlier {
		r.noteRepeats(originals, r.Read(topic))
	}
}

// coveredEnds returns the offset below which the snapshots cover each input partition.
func (r *scenarioRun) coveredEnds() map[topicPartition]int64 {
	r.Helper()
	inputsByID := make(map[string]string)
	for _, input := range r.inputs() {
		inputsByID[format.TopicID(r.env.Topic(input).ID)] = input
	}

	ends := make(map[topicPartition]int64)
	for _, snapshot := range r.Read(r.env.State) {
		primaryID, offsets := format.InputsOf(snapshot.Headers)
		for input, offset := range offsets {
			ends[topicPartition{input, snapshot.Partition}] = offset
		}
		if _, _, offset := format.SplitHeaders(snapshot.Headers); offset != format.Unknown {
			ends[topicPartition{inputsByID[primaryID], snapshot.Partition}] = offset
		}
	}
	return ends
}

// noteRepeats adds at most one repeat of each original to expectedRepeats. all holds the originals and the records of the replay.
func (r *scenarioRun) noteRepeats(originals, all []*kgo.Record) {
	equal := r.service.Equal
	if equal == nil {
		equal = sameKeyAndValue
	}

	unrepeated := slices.Clone(originals)
	for _, output := range all {
		isOriginal := slices.ContainsFunc(originals, func(original *kgo.Record) bool { return idOf(original) == idOf(output) })
		i := slices.IndexFunc(unrepeated, func(original *kgo.Record) bool { return equal(original, output) })
		if isOriginal || i < 0 {
			continue
		}
		unrepeated = slices.Delete(unrepeated, i, i+1)
		r.expectedRepeats[idOf(output)] = true
	}
}
