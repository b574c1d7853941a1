package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/testing/logcheck"
)

// isPoison reports whether the fold rejects an input.
func isPoison(number int) bool { return number%97 == 13 }

// input is one record of the input log.
type input struct {
	number int
	key    string
}

// output is the record that a fold emits: the input's number, and the key's count so far.
type output struct {
	number int
	count  int
	key    string
}

// state is the state of a key.
type state struct {
	Count int
	Last  int // number of the last input
	Sum   int
}

// fold returns the state after an input that is not poison.
func (s state) fold(number int) state {
	return state{Count: s.Count + 1, Last: number, Sum: s.Sum + number}
}

// logs holds what a read_committed consumer has read.
type logs struct {
	inputs       []input // in order for each partition
	outputs      []output
	dead         []int
	states       map[string]state
	acknowledged map[int]struct{} // inputs that Kafka acknowledged
	hasTotals    bool             // the states include those of totalOf
}

// result holds the counts and the violations of a run.
type result struct {
	inputs               int
	kills, pauses        int
	others               int      // graceful stops and operator actions
	lost                 []string // inputs whose output or dead letter is missing
	duplicated           []string // inputs with more than one output or dead letter
	wrong                []string // all other violations
	ahead                []string // committed offsets ahead of what was persisted
	outputs, deadLetters int
	disk                 *diskCounts  // nil without -store
	loop                 *loopCounts  // nil if the service of loop.go does not run
	job                  *jobCounts   // nil if no job runs
	tables               *tableCounts // nil without -tables
}

// check compares the logs with a sequential model of the inputs.
func check(l logs) result {
	v := result{inputs: len(l.inputs), outputs: len(l.outputs), deadLetters: len(l.dead)}
	model := make(map[string]state)
	counts := make(map[int]int)                                 // for each input, its key's count after the fold
	got, want := make(map[string][]int), make(map[string][]int) // the inputs that have outputs, by key
	var wantDead []int
	for _, in := range l.inputs {
		if _, twice := counts[in.number]; twice {
			v.wrong = append(v.wrong, fmt.Sprintf("input %d is in the log twice: the test's producer duplicated it", in.number))
		}
		if isPoison(in.number) {
			wantDead = append(wantDead, in.number)
		} else {
			model[in.key], want[in.key] = model[in.key].fold(in.number), append(want[in.key], in.number)
		}
		counts[in.number] = model[in.key].Count
		if key, isCounted := totalOf(in.number); isCounted && l.hasTotals {
			model[key] = model[key].mix(in.number)
		}
	}
	for n := range l.acknowledged {
		if _, ok := counts[n]; !ok {
			v.wrong = append(v.wrong, fmt.Sprintf("input %d was acknowledged and is not in the log: the cluster lost it", n))
		}
	}
	for _, o := range l.outputs {
		got[o.key] = append(got[o.key], o.number)
		if count, ok := counts[o.number]; ok && o.count != count {
			v.wrong = append(v.wrong, fmt.Sprintf("input %d of key %s has count %d, want %d", o.number, o.key, o.count, count))
		}
	}
	keys := maps.Clone(got)
	maps.Copy(keys, want)
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		v.add("output for key "+key, logcheck.Compare(got[key], want[key]), counts)
	}
	// Dead letters have no order across keys.
	v.add("dead letter", logcheck.Compare(slices.Sorted(slices.Values(l.dead)), slices.Sorted(slices.Values(wantDead))), counts)
	for _, key := range slices.Sorted(maps.Keys(model)) {
		if got := l.states[key]; got != model[key] {
			v.wrong = append(v.wrong, fmt.Sprintf("the state of key %s is %+v, want %+v", key, got, model[key]))
		}
	}
	for key := range l.states {
		if _, ok := model[key]; !ok {
			v.wrong = append(v.wrong, fmt.Sprintf("key %s has a state, and no inputs", key))
		}
	}
	return v
}

// add records the differences in one kind of record. inputs has an entry for each input that exists.
func (v *result) add(kind string, diff logcheck.Diff[int], inputs map[int]int) {
	note := func(list *[]string, problem string, numbers ...int) {
		for _, n := range numbers {
			*list = append(*list, fmt.Sprintf("input %d: %s %s", n, kind, problem))
		}
	}
	note(&v.lost, "is missing", diff.Lost...)
	note(&v.duplicated, "is repeated", diff.Duplicated...)
	note(&v.wrong, "is out of order", diff.Reordered...)
	for _, n := range diff.Unexpected {
		if _, exists := inputs[n]; exists {
			note(&v.duplicated, "is not expected", n)
		} else {
			note(&v.wrong, "has no input", n)
		}
	}
}

func (v result) ok() bool {
	return v.inputs > 0 && len(v.lost)+len(v.duplicated)+len(v.wrong)+len(v.ahead) == 0
}

// String lists the first violations of each kind, followed by a summary line.
func (v result) String() string {
	status := "ok"
	var b strings.Builder
	if !v.ok() {
		status = "failed"
		for _, found := range []struct {
			what string
			list []string
		}{{"lost", v.lost}, {"duplicated", v.duplicated}, {"wrong", v.wrong}, {"ahead", v.ahead}} {
			for i, line := range found.list {
				if i == 5 {
					fmt.Fprintf(&b, "%s: and %d more\n", found.what, len(found.list)-i)
					break
				}
				fmt.Fprintf(&b, "%s: %s\n", found.what, line)
			}
		}
	}
	fmt.Fprintf(&b, "%s: inputs=%d kills=%d lost=%d duplicated=%d wrong=%d ahead=%d outputs=%d dead=%d paused=%d disturbed=%d",
		status, v.inputs, v.kills+v.pauses, len(v.lost), len(v.duplicated), len(v.wrong), len(v.ahead), v.outputs, v.deadLetters, v.pauses, v.others)
	if v.disk != nil {
		fmt.Fprint(&b, " ", v.disk)
	}
	if v.loop != nil {
		fmt.Fprint(&b, " ", v.loop)
	}
	if v.tables != nil {
		fmt.Fprint(&b, " ", v.tables)
	}
	if v.job != nil {
		fmt.Fprint(&b, " ", v.job)
	}
	return b.String()
}
