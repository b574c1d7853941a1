package plainloop

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// comparedPart says how much of a partition compare has already seen.
type comparedPart struct {
	records   int
	outputs   int
	mayRepeat []*effect // since the last offset reset: the records of the reset inputs that follow the partition's last snapshot
}

// fetchCommitted returns a function that reports whether a record is below the group's current offset.
func (r *run) fetchCommitted() func(*script) bool {
	offsets, err := kadm.NewClient(r.env.Admin).FetchOffsets(r.env.Ctx, r.env.Group)
	if !errors.Is(err, kerr.GroupIDNotFound) { // the first member may not have joined yet
		require.NoError(r.env, err)
	}

	return func(s *script) bool {
		committed, isFound := offsets.Lookup(r.topics[s.input], s.partition)
		return isFound && s.offset < committed.At
	}
}

// compare checks that each partition's results are those of the plain loop up to the last committed record. No member may run.
func (r *run) compare() {
	r.awaitEmptyGroup()
	outputs := r.readOutputs()

	for partition := range r.partitions {
		states := r.env.Values(partition)
		isCommitted := r.fetchCommitted()

		scripts := r.scriptsOf(partition)
		for len(scripts) > 0 && !isCommitted(scripts[len(scripts)-1]) {
			scripts = scripts[:len(scripts)-1]
		}

		err := r.comparePartition(&r.compared[partition], scripts, states, outputs[partition])
		if err != nil && r.difference == nil {
			r.difference = fmt.Errorf("partition %d differs from the plain loop: %w", partition, err)
		}
	}
}

func (r *run) comparePartition(part *comparedPart, scripts []*script, states map[string]string, outputs []output) error {
	wantStates, effects := plainLoop(scripts)
	var want []output
	for _, e := range effects[part.records:] {
		want = append(want, e.outputs...)
	}

	added := outputs[part.outputs:]
	got := withoutRepeats(added, part.mayRepeat)
	if len(got) < len(added) {
		r.note(repeatedOutputs)
	}
	*part = comparedPart{records: len(scripts), outputs: len(outputs)}

	if r.isConcurrent { // only the records of one key have an order
		got = r.groupByKey(got)
		want = r.groupByKey(want)
	}
	if err := compareOutputs(got, want); err != nil {
		return err
	}

	if !maps.Equal(states, wantStates) {
		return fmt.Errorf("the states are %q instead of %q", states, wantStates)
	}
	return nil
}

// groupByKey sorts outputs by the keys of their input records, and keeps the order within each key. Each record without a key
// is a group of its own.
func (r *run) groupByKey(outputs []output) []output {
	groupOf := func(o output) string { return cmp.Or(r.scripts[o.record].key, strconv.Itoa(o.record)) }
	return slices.SortedStableFunc(slices.Values(outputs), func(a, b output) int { return cmp.Compare(groupOf(a), groupOf(b)) })
}

// readOutputs returns the committed outputs by input partition.
func (r *run) readOutputs() map[int32][]output {
	outputs := make(map[int32][]output)
	for _, record := range r.env.Read(outputTopic, 0) {
		if cause := header(record, format.ExceptionMessage); cause != "" {
			s := r.scriptWithID(string(record.Value))
			outputs[s.partition] = append(outputs[s.partition], deadLetterOf(s, cause))
		} else {
			s := r.scriptWithID(header(record, recordHeader))
			outputs[s.partition] = append(outputs[s.partition], emitted(s, string(record.Key), string(record.Value)))
		}
	}
	return outputs
}

func (r *run) scriptWithID(text string) *script {
	id, err := strconv.Atoi(text)
	require.NoError(r.env, err)
	return r.scripts[id]
}

func header(record *kgo.Record, key string) string {
	for _, h := range record.Headers {
		if h.Key == key {
			return string(h.Value)
		}
	}
	return ""
}
