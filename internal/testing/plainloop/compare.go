package plainloop

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// comparedPart says how much of a partition compare has already seen.
type comparedPart struct {
	records int
	outputs int

	// These fields replace the others in a history with ticks or named states.
	covered []int64 // by input, an offset up to which the snapshots cover the records
	resets  []int   // for each loss of offsets, the ID of the first call after it
}

// fetchCommitted returns a function that reports whether a record is below the group's current offset.
func (r *run) fetchCommitted() func(*script) bool {
	offsets := r.fetchCommits()
	return func(s *script) bool {
		committed, isFound := offsets.Lookup(r.topics[s.input], s.partition)
		return isFound && s.offset < committed.At
	}
}

// compare checks that each partition's results are those of the plain loop up to the last committed record. No member may run.
func (r *run) compare() {
	r.awaitEmptyGroup()
	if r.hasNamedStates {
		r.difference = cmp.Or(r.difference, r.compareValues())
		return
	}

	calls := r.copyCalls()
	outputs := make(map[int32][]callOutput)
	for _, o := range r.readOutputs() {
		partition := calls[o.call].script.partition
		outputs[partition] = append(outputs[partition], o)
	}

	for partition := range r.partitions {
		states := r.env.Values(partition)
		isCommitted := r.fetchCommitted()

		compare := r.comparePartition
		if len(r.ticks) > 0 {
			compare = r.compareJournal
		}

		if err := compare(partition, isCommitted, states, outputs[partition]); err != nil {
			r.difference = cmp.Or(r.difference, fmt.Errorf("partition %d differs from the plain loop: %w", partition, err))
		}
	}
}

func (r *run) comparePartition(partition int32, isCommitted func(*script) bool, states map[string]string, outputs []callOutput) error {
	part := &r.compared[partition]
	scripts := r.scriptsOf(partition)
	for len(scripts) > 0 && !isCommitted(scripts[len(scripts)-1]) {
		scripts = scripts[:len(scripts)-1]
	}

	wantStates, effects := plainLoop(scripts)
	var want []output
	for _, e := range effects[part.records:] {
		want = append(want, e.outputs...)
	}

	var got []output
	for _, o := range outputs[part.outputs:] {
		got = append(got, o.output)
	}
	*part = comparedPart{records: len(scripts), outputs: len(outputs)}

	if err := compareOutputs(got, want); err != nil {
		return err
	}

	if !maps.Equal(states, wantStates) {
		return fmt.Errorf("the states are %q instead of %q", states, wantStates)
	}
	return nil
}

// compareJournal is comparePartition for a history with ticks. It starts from the beginning each time.
func (r *run) compareJournal(partition int32, isCommitted func(*script) bool, states map[string]string, outputs []callOutput) error {
	part := &r.compared[partition]
	j := newJournal(r.features, r.scriptsOf(partition), r.note)
	part.covered = j.covered

	calls := r.copyCalls()
	byCall := make(map[int][]output)
	var committed []call // in the order of their outputs
	for i, o := range outputs {
		byCall[o.call] = append(byCall[o.call], o.output)
		if i > 0 && o.call == outputs[i-1].call {
			continue
		}
		if i > 0 && o.call < outputs[i-1].call && calls[o.call].loop == sequential {
			return fmt.Errorf("an output of call %d follows one of call %d", o.call, outputs[i-1].call)
		}
		committed = append(committed, calls[o.call])
	}
	if len(committed) != len(byCall) {
		return errors.New("the outputs of two calls are interleaved")
	}

	j.allowSilence(calls)
	for _, c := range calls {
		for _, reset := range part.resets {
			if reset == c.id {
				j.addReset()
			}
		}
		if c.script.partition != partition {
			continue
		}

		if byCall[c.id] != nil { // concurrent calls need not commit in the order in which they have begun
			c, committed = committed[0], committed[1:]
		}
		if err := j.add(c, byCall[c.id]); err != nil {
			return fmt.Errorf("%v: %w", c, err)
		}
	}

	if r.quietSince > 0 {
		if err := j.rules.checkReached(r.quietSince); err != nil {
			return fmt.Errorf("on the quiet topic, %w", err)
		}
	}
	return j.finish(isCommitted, states)
}

// compareValues is compare for a history with named states. It starts from the beginning each time.
func (r *run) compareValues() error {
	calls := r.copyCalls()
	byCall := make(map[int][]output)
	var committed []call // in the order of their outputs
	for _, o := range r.readOutputs() {
		if byCall[o.call] == nil {
			committed = append(committed, calls[o.call])
		}
		byCall[o.call] = append(byCall[o.call], o.output)
	}

	j := newValueJournal(r.History, r.scripts, r.note)
	for partition := range r.compared {
		r.compared[partition].covered = j.covered[partition]
	}

	for _, c := range committed {
		if err := j.add(c, byCall[c.id]); err != nil {
			return fmt.Errorf("key %q differs from the plain loop: %v: %w", c.script.key, c, err)
		}
	}

	stored := make(map[slot]storedValue)
	for partition := range r.partitions {
		for s, v := range r.readValues(partition) {
			if r.partitionOf(s.key) != partition {
				return fmt.Errorf("%s is in partition %d, which does not have its key's records", s, partition)
			}
			stored[s] = v
		}
	}
	return j.finish(r.fetchCommitted(), stored)
}

// readValues returns the committed values of a partition's named states.
func (r *run) readValues(partition int32) map[slot]storedValue {
	values := make(map[slot]storedValue)
	for _, record := range r.env.Read(r.env.State, partition) {
		key, isNamed := format.ParseNamedKey(string(record.Key))
		s := slot{key.Owner, key.State, key.ID}
		if record.Value == nil {
			delete(values, s)
			continue
		}

		var stored storedValue
		require.True(r.env, isNamed, "the state key %q", record.Key)
		require.NoError(r.env, json.Unmarshal(record.Value, &stored.value))
		_, stored.deadline = format.CutNamedHeaders(record.Headers)
		values[s] = stored
	}
	return values
}

// callOutput is a committed output, with the ID of the call that has written it.
type callOutput struct {
	output
	call int
}

// readOutputs returns the committed outputs of all partitions, in order.
func (r *run) readOutputs() (outputs []callOutput) {
	calls := r.copyCalls()
	for _, record := range r.env.Read(outputTopic, 0) {
		idText, cause, isDeadLetter := strings.Cut(header(record, format.ExceptionMessage), " ")
		id, err := strconv.Atoi(cmp.Or(idText, header(record, callHeader)))
		require.NoError(r.env, err)

		s := calls[id].script
		o := emitted(s, string(record.Key), string(record.Value))
		if isDeadLetter {
			require.Equal(r.env, strconv.Itoa(s.id), string(record.Value), "the value of a dead letter")
			o = deadLetterOf(s, cause)
		}
		outputs = append(outputs, callOutput{o, id})
	}
	return outputs
}

func header(record *kgo.Record, key string) string {
	for _, h := range record.Headers {
		if h.Key == key {
			return string(h.Value)
		}
	}
	return ""
}
