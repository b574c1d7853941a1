package persistencetest

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// outcome is the state and output that a read_committed consumer sees after a run.
type outcome struct {
	snapshotTopic string // set only if the service overrides the cluster's snapshot topic
	state         map[string]string
	entries       map[string]map[string]string // see entriesByName
	outputs       map[string][]*kgo.Record
	external      map[string]string // the result of Service.External
	isJob         bool
	hasTicks      bool
	api           api
	rejectTopics  []string // the outputs that hold a job's late records and dead letters
	targets       []target // see scenarioRun.findTargets
	lookupSources []string // see graph.lookupSources
	unrepeatable  []string // the topics that outputs omits; see graph.unrepeatableOutputs
	lateWarnings  []string // the log lines about late events; they are not compared
}

// withoutRepeatedDeadLetters returns records without the dead letters that an event has beyond those in want. It keeps all dead
// letters of an event that has none in want.
func withoutRepeatedDeadLetters(records, want []*kgo.Record) (kept []*kgo.Record) {
	missing := make(map[string]int) // by origin
	for _, r := range want {
		if originalID := format.OriginalRecordID(r); originalID != "" {
			missing[originalID]++
		}
	}

	for _, r := range records {
		originalID := format.OriginalRecordID(r)
		count, isExpected := missing[originalID]
		if isExpected && count == 0 {
			continue
		}
		if isExpected {
			missing[originalID]--
		}
		kept = append(kept, r)
	}
	return kept
}

func (s Service) compare(want, got outcome, h hints) (differences []string) {
	stateHint := cmp.Or(h.lostEvent, wrongStateCause)
	differences = slices.Concat(
		compareValues("state", want.state, got.state, stateHint),
		compareValues("external value", want.external, got.external, cmp.Or(h.external, "a side effect was lost, or is not idempotent")))
	entryNames := slices.AppendSeq(slices.Collect(maps.Keys(want.entries)), maps.Keys(got.entries))
	slices.Sort(entryNames)
	for _, name := range slices.Compact(entryNames) {
		differences = append(differences, compareValues(name, want.entries[name], got.entries[name], stateHint)...)
	}
	for _, topic := range slices.Sorted(maps.Keys(want.outputs)) {
		unmatched, equal := slices.Clone(got.outputs[topic]), s.Equal
		if equal == nil || slices.Contains(want.rejectTopics, topic) {
			equal = sameKeyAndValue
		}
		for _, w := range want.outputs[topic] {
			i := slices.IndexFunc(unmatched, func(g *kgo.Record) bool { return equal(w, g) })
			if i < 0 {
				differences = append(differences, fmt.Sprintf("topic %s is missing the record %q=%.200q: %s", topic, w.Key, w.Value, cmp.Or(h.lostEvent, "it was lost or has different content")))
				continue
			}
			unmatched = slices.Delete(unmatched, i, i+1)
		}
		for _, g := range unmatched {
			duplicate := slices.ContainsFunc(want.outputs[topic], func(w *kgo.Record) bool { return equal(w, g) })
			detail, hint := "which a run without faults does not produce", h.extraOutput
			if duplicate {
				detail, hint = "which is a duplicate", cmp.Or(h.extraOutput, duplicateCause)
			}
			if hint != "" {
				detail += ": " + hint
			}
			differences = append(differences, fmt.Sprintf("topic %s has the record %q=%.200q, %s", topic, g.Key, g.Value, detail))
		}
	}
	return differences
}

// compareValues returns a failure message for each key whose value differs. noun names the values.
func compareValues(noun string, want, got map[string]string, hint string) (differences []string) {
	for _, key := range slices.Sorted(maps.Keys(want)) {
		switch value, ok := got[key]; {
		case !ok:
			differences = append(differences, fmt.Sprintf("key %q has no %s, want %.200q: %s", key, noun, want[key], hint))
		case value != want[key]:
			differences = append(differences, fmt.Sprintf("key %q has %s %.200q, want %.200q: %s", key, noun, value, want[key], hint))
		}
	}
	for _, key := range slices.Sorted(maps.Keys(got)) {
		if _, ok := want[key]; !ok {
			differences = append(differences, fmt.Sprintf("key %q has %s %.200q, want none: %s", key, noun, got[key], hint))
		}
	}
	return differences
}

func sameKeyAndValue(a, b *kgo.Record) bool {
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value)
}

// checkComparable rejects the result of a run without faults if it could not show a lost or duplicated
// event, so that every scenario would pass. snapshots are all records of the snapshot topics.
func (s Service) checkComparable(o outcome, snapshots []*kgo.Record) error {
	snapshots = slices.DeleteFunc(slices.Clone(snapshots), func(r *kgo.Record) bool { return format.BelongsToPartition(r.Key) })
	hasOutputs := len(o.external) > 0
	for _, records := range o.outputs {
		hasOutputs = hasOutputs || len(records) > 0
	}
	if !hasOutputs && len(o.state) == 0 && len(o.unrepeatable) > 0 {
		return fmt.Errorf("the outputs %q depend on when the rows of a table change, and there is nothing else to compare; write the table with Table.To too", o.unrepeatable)
	}
	if !hasOutputs && len(snapshots) == 0 {
		return errors.New("the service wrote neither snapshots nor outputs, so there is nothing to compare; if it does write, list its topics in Service.Outputs or set Service.External")
	}

	var empty *kgo.Record
	for _, snapshot := range snapshots {
		switch {
		case snapshot.Value == nil:
		case format.KindOf(snapshot.Headers) != format.KindSnapshot: // the content is in collections
			return nil
		case string(bytes.TrimSpace(snapshot.Value)) != "{}":
			return nil
		default:
			empty = snapshot
		}
	}
	if empty == nil || s.EmptyStates {
		return nil
	}

	// flow.New has verified that flow.JSON stores the state's type, so a set of keys that is observable
	// through its outputs needs no declaration.
	if hasOutputs && slices.ContainsFunc(empty.Headers, isFlowJSON) {
		return nil
	}
	return fmt.Errorf("every state is stored as {}, for example the state of key %q, so its content is lost at each restart; encoding/json stores only exported fields. If the states are meant to be empty, set Service.EmptyStates", empty.Key)
}

func isFlowJSON(h kgo.RecordHeader) bool {
	return h.Key == "flow.codec" && bytes.HasPrefix(h.Value, []byte("json/"))
}

// entriesByName groups entries for compareValues: by a noun that names the collection and the subkey, and then by
// key. Generations are left out, because they are random.
func entriesByName(entries map[string][]format.Entry) map[string]map[string]string {
	byName := make(map[string]map[string]string)
	for key, all := range entries {
		for _, e := range all {
			name := fmt.Sprintf("entry %s[%q]", e.Collection, subkeyText(e))
			if byName[name] == nil {
				byName[name] = make(map[string]string)
			}
			byName[name][key] = string(e.Value)
		}
	}
	return byName
}
