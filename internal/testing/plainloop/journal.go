package plainloop

import (
	"errors"
	"fmt"
	"maps"
	"slices"
)

// This file checks a partition of a history with ticks. The order of ticks and records depends on the faults, so the plain loop
// cannot predict it. Instead, each output names its call, and each call that writes has an output. The plain loop repeats those
// calls in their order, and a tickRules checks that order.
//
// A silent call, which writes nothing, leaves no trace in Kafka, and may come from a stale owner. It counts as done only if it is
// also silent in the plain loop at that point. For example:
//
//	call                     committed outputs   the plain loop
//	1: record 0              3                   must write the same 3
//	2: the tick for 10:01    none                writes something, so the tick is still due
//	3: the tick for 10:01    2                   writes 5, of which a part can have the first 2, so the tick must resume
//	4: the tick for 10:01    3                   must write the same 3
//	5: record 1, silent      none                writes nothing, so the record is done

// journal is the plain loop over the committed calls of one partition.
type journal struct {
	features
	note    func(situation)
	records []*script // in the order of their IDs
	rules   *tickRules

	states   map[string]string
	progress map[*script]*progress
	covered  []int64 // by input, the offset after the last record with a committed call
}

// progress is what is known of a record.
type progress struct {
	mayBeSilent bool // it has a silent call under ProcessAtomically, whose turn is unknown
	wasSilent   bool // it needs no further call, but may get one after a crash
	isClosed    bool // it must get no further call that writes
}

func newJournal(f features, records []*script, note func(situation)) *journal {
	j := &journal{
		features: f,
		note:     note,
		records:  records,
		states:   make(map[string]string),
		progress: make(map[*script]*progress),
		covered:  make([]int64, f.inputs),
	}
	for _, s := range records {
		j.progress[s] = new(progress)
	}
	j.rules = newTickRules(j)
	return j
}

// allowSilence takes the silent calls of ProcessAtomically in advance, because they can begin before or after the calls for other records.
func (j *journal) allowSilence(calls []call) {
	for _, c := range calls {
		if p := j.progress[c.script]; p != nil && c.isSilent && c.loop == atomically {
			p.mayBeSilent = true
		}
	}
}

// passSilentRecords finishes the records from allowSilence that are next in their inputs, if they are also silent in the plain loop.
func (j *journal) passSilentRecords() {
	isBlocked := make([]bool, j.inputs)
	for _, s := range j.records {
		if p := j.progress[s]; !isBlocked[s.input] && !j.isDone(s) {
			p.wasSilent = p.mayBeSilent && len(j.try(call{script: s}, nil).outputs) == 0
			isBlocked[s.input] = !p.wasSilent
		}
	}
}

// add takes the partition's next call, with the outputs that it has committed.
func (j *journal) add(c call, committed []output) error {
	j.passSilentRecords()
	if len(committed) == 0 {
		j.addUncommitted(c)
		return nil
	}

	e := j.try(c, committed)
	if err := compareOutputs(committed, e.outputs); err != nil {
		return err
	}

	var err error
	if c.isTick() {
		err = j.rules.addTick(c, e)
	} else {
		err = j.addRecord(c)
	}

	e.applyTo(j.states)
	return err
}

// try runs a call without changing the states. A sweep stops early if the committed outputs are those of its first parts.
func (j *journal) try(c call, committed []output) *effect {
	whole := newEffect(c.script, j.states)
	_ = c.script.call(whole) // the methods of effect cannot fail without stopAfter
	mayHaveParts := c.isTick() && j.hasSmallTransactions && whole.isSweep()
	if !mayHaveParts || len(committed) == 0 {
		return whole
	}

	part := newEffect(c.script, j.states)
	part.stopAfter = len(committed)
	if err := c.script.call(part); err != errEndOfPart {
		return whole
	}
	part.mayResume = true
	part.mustResume = len(part.outputs) < len(whole.outputs)
	return part
}

func (j *journal) addUncommitted(c call) {
	if !c.isSilent || c.loop == atomically || len(j.try(c, nil).outputs) > 0 {
		return
	}

	if c.isTick() {
		j.rules.addSilentTick(c)
	} else {
		j.progress[c.script].wasSilent = true
	}
}

func (j *journal) addRecord(c call) error {
	s := c.script
	p := j.progress[s]
	if p.isClosed {
		return errors.New("the record commits twice, or after a call that must follow it")
	}

	earlier := j.selectRecords(func(other *script) bool { return other.id < s.id && j.arePolledInOrder(other, s) })
	if missing := j.firstUndone(earlier); missing != nil {
		return fmt.Errorf("the record has overtaken record %d", missing.id)
	}
	if err := j.rules.addRecord(c); err != nil {
		return err
	}

	for _, done := range append(earlier, s) {
		*j.progress[done] = progress{isClosed: true}
	}
	j.covered[s.input] = s.offset + 1
	return nil
}

// arePolledInOrder is false for records of different inputs if timestamps can be wrong, because those decide the merge.
func (j *journal) arePolledInOrder(a, b *script) bool { return a.input == b.input || !j.hasWrongClocks }

func (j *journal) selectRecords(isSelected func(*script) bool) []*script {
	return slices.DeleteFunc(slices.Clone(j.records), func(s *script) bool { return !isSelected(s) })
}

func (j *journal) isDone(s *script) bool { return j.progress[s].isClosed || j.progress[s].wasSilent }

// firstUndone returns nil if all the records are done.
func (j *journal) firstUndone(records []*script) *script {
	if i := slices.IndexFunc(records, func(s *script) bool { return !j.isDone(s) }); i >= 0 {
		return records[i]
	}
	return nil
}

// addReset takes a loss of offsets, which lets no call commit again.
func (j *journal) addReset() {
	// The partition's time begins again. But the snapshots may resume it between two ticks of one time, of which the first has run.
	j.rules = &tickRules{journal: j, finished: j.rules.finished}
}

// finish compares the journal with the partition's offsets and states.
func (j *journal) finish(isCommitted func(*script) bool, states map[string]string) error {
	j.passSilentRecords()
	if missing := j.firstUndone(j.selectRecords(isCommitted)); missing != nil {
		return fmt.Errorf("the offset of record %d has committed without its writes", missing.id)
	}
	if !maps.Equal(states, j.states) {
		return fmt.Errorf("the states are %q instead of %q", states, j.states)
	}
	return nil
}
