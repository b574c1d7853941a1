package relational

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/stream"
)

// This file draws the changes that a deploy makes to a job. It makes only changes that the documentation allows.

// deploys is the part of a plan that concerns further versions of the job. The zero value is a job that never changes.
type deploys struct {
	isDeployedAgain    bool
	removed            []string // for Config.Removed
	restoresDefinition bool
	lastName           int // makes the names of operations and topics unique
	pace               *pace
	previous           map[*table]edition // before the last deploy
}

// edition is the part of a table that concerns further versions of the job.
type edition struct {
	revision        int      // of a join or regroup, and of a private MapTable; below revisions
	canGainExtra    bool     // the results of a join or regroup have the type narrow, until hasExtra is set
	hasExtra        bool     // they have the type wide
	wideVersion     int      // the codec version of that type
	hasRowsConsumer bool     // Table.Rows writes to rowsTopic
	isPrivate       bool     // a MapTable with one consumer and no output, so that its function may change with that consumer's revision
	passesOldRows   bool     // an outer join leaves extraCheck to the later tables
	isPaced         bool     // the table passes through pace.mapTable
	moreOutputs     []string // the topics of further To calls
	lookedUpSince   int      // the length of the history when the table's lookup was added
}

const revisions = 4

// narrow and wide are two versions of a result's type.
type (
	narrow struct{ Row row }
	wide   struct {
		Row   row
		Added int64 `json:",omitempty"`
	}
)

func toNarrow(r row) narrow { return narrow{Row: r} }
func (n narrow) row() row   { return n.Row }

func toWide(r row) wide {
	w := wide{Row: r, Added: r.Extra}
	w.Row.Extra = 0
	return w
}

func (w wide) row() row {
	w.Row.Extra = w.Added
	return w.Row
}

// extraOf returns what a row contributes to the added field. It is never zero.
func extraOf(r row) int64 { return 1 + r.N*r.N }

// group returns a row's group in the table's revision. Behind a FromTable, each revision admits the same rows.
func (t *table) group(key string, r row) (string, bool) {
	switch {
	case t.revision == 1 && r.Ref != "":
		next := slices.Index(manyKeys, r.Ref) + 1
		return manyKeys[next%len(manyKeys)], true
	case t.revision == 2 && t.left.isComputed():
		return groupByAmount(r)
	}
	return groupOf(key, r)
}

// groupByAmount admits rows that groupOf does not, and the reverse.
func groupByAmount(r row) (string, bool) {
	if r.N%3 == 1 {
		return "", false
	}
	return manyKeys[uint64(r.N)%uint64(len(manyKeys))], true
}

// isComputed reports whether a step has stored the table's rows, or those that it maps.
func (t *table) isComputed() bool {
	if t.kind == mapped {
		return t.left.isComputed()
	}
	return t.kind != fromTable
}

func (t *table) isRevisable() bool { return t.kind == join || t.kind == regroup }

// isReplaceable reports whether the table would have the same rows under a new name. One that folds events would lack the earlier ones.
func (t *table) isReplaceable() bool { return t.left != nil && !t.isPrivate && t.isComputed() }

func (t *table) dependsOn(other *table) bool {
	return t != nil && (t == other || t.left.dependsOn(other) || t.right.dependsOn(other))
}

func (t *table) outputs() []string {
	if t.isPrivate {
		return nil
	}
	return append([]string{output(t.name)}, t.moreOutputs...)
}

// pace slows the job's functions down, so that a backfill of a few rows has several pages. A nil value never does.
type pace struct{ isSlow atomic.Bool }

func (p *pace) delay() {
	if p != nil && p.isSlow.Load() {
		time.Sleep(100 * time.Millisecond)
	}
}

func (p *pace) mapTable(t rows) rows {
	return stream.MapTable(t, func(_ string, r row) (row, bool) {
		p.delay()
		return r, true
	})
}

func (p *pace) outputCodec() flow.Codec[row] {
	plain := flow.JSON[row](1)
	if p == nil {
		return plain
	}

	encode := func(r row) ([]byte, error) {
		p.delay()
		return plain.Encode(r)
	}
	return flow.NewCodec("paced", 1, encode, func(data []byte) (row, error) { return plain.Decode(data, 1) })
}

// randomDeployPlan draws the first version of a job. Any three consecutive seeds have each kind of table that stores its rows.
func randomDeployPlan(r *rand.Rand, seed uint64) *plan {
	p := newPlan(r, seed)
	p.bounded = false
	p.partitions = 2
	p.deploys = deploys{isDeployedAgain: true, pace: new(pace)}
	p.tables = p.tables[:1+r.IntN(2)]

	kinds := [][]kind{{keyTotal, join}, {latest, top}, {outerJoin, regroup}}[seed%3]
	if seed%4 == 3 {
		kinds = append([]kind{rollUp}, kinds...)
	}
	for _, k := range kinds {
		p.addBehind(r, k, p.pick(r, func(*table) bool { return true }))
	}
	p.lookups = []*table{p.pick(r, (*table).isComputed)}
	return p
}

// pick returns a table that is not private and for which accepts holds, or nil.
func (p *plan) pick(r *rand.Rand, accepts func(*table) bool) *table {
	candidates := slices.DeleteFunc(slices.Clone(p.tables), func(t *table) bool { return t.isPrivate || !accepts(t) })
	if len(candidates) == 0 {
		return nil
	}
	return faketest.Pick(r, candidates...)
}

func (p *plan) newName(prefix kind) string {
	p.lastName++
	return fmt.Sprint(prefix, p.lastName)
}

// addBehind adds a table that reads in, unless its kind reads events.
func (p *plan) addBehind(r *rand.Rand, k kind, in *table) *table {
	other := p.pick(r, func(*table) bool { return true })
	isRevisable := k == join || k == regroup
	if isRevisable && in.isComputed() && r.IntN(3) == 0 {
		in = &table{name: p.newName(mapped), kind: mapped, left: in, isPrivate: true}
		p.tables = append(p.tables, in)
	}

	p.add(r, k)
	t := p.tables[len(p.tables)-1]
	t.name = p.newName(k)
	t.onlyCounts = false // the events of these runs do not count themselves
	t.canGainExtra = isRevisable && r.IntN(4) > 0
	t.wideVersion = 1 + r.IntN(2)
	t.hasRowsConsumer = k != mapped && r.IntN(4) > 0 // the step of a MapTable may have run, and then refuses that consumer
	t.isPaced = r.IntN(2) == 0
	t.passesOldRows = k == outerJoin && p.lastName%2 == 1

	if k == top {
		t.listLength = 1 + r.IntN(3)
	}
	if t.left != nil {
		t.left = in
	}
	if t.right != nil {
		t.right = other
	}
	if t.right != nil && !in.isPrivate && r.IntN(3) == 0 {
		t.left, t.right = t.right, t.left
	}
	return t
}

// changeJob makes up to three changes. The last one usually needs a backfill.
func (r *run) changeJob() {
	if r.canRollBack() && r.random.IntN(3) == 0 {
		r.rollBack()
		return
	}
	r.rememberEditions()

	backfilled := []func() string{ // by weight
		r.addOperation, r.addOperation, r.addOutput, r.addLookup,
		r.revise, r.revise, r.revise, r.changeField, r.changeField, r.replaceOperation,
	}
	others := []func() string{r.removeOperation, r.removeOutput, r.removeOutput}

	for range r.random.IntN(3) {
		r.makeOneOf(slices.Concat(backfilled, others))
	}
	if r.random.IntN(8) == 0 { // it may only take something away from a running backfill
		r.makeOneOf(append(others, r.addLookup, r.addOutput))
	} else {
		r.makeOneOf(backfilled)
	}
}

func (r *run) makeOneOf(changes []func() string) {
	var description string
	for description == "" {
		description = faketest.Pick(r.random, changes...)()
	}
	r.t.Log("deploy:", description)
}

// The methods below describe their change, or return "" if the job has nothing that they could change.

func (r *run) addOperation() string {
	const maxTables = 7 // each step costs CPU time
	if len(r.tables) >= maxTables {
		return r.removeOperation()
	}

	k := faketest.Pick(r.random, regroup, regroup, regroup, join, join, top, outerJoin, mapped)
	in := r.pick(r.random, (*table).isComputed)
	return fmt.Sprintf("add %s behind %s", r.addBehind(r.random, k, in).name, in.name)
}

func (r *run) addOutput() string {
	t := r.pick(r.random, (*table).isComputed)
	topic := output(r.newName("copy"))
	t.moreOutputs = append(t.moreOutputs, topic)
	return fmt.Sprintf("write %s to %s", t.name, topic)
}

func (r *run) removeOutput() string {
	t := r.pick(r.random, func(t *table) bool { return len(t.moreOutputs) > 0 })
	if t == nil {
		return ""
	}

	t.moreOutputs = t.moreOutputs[:len(t.moreOutputs)-1]
	return "remove the newest output of " + t.name
}

func (r *run) addLookup() string {
	const maxLookups = 3
	t := r.pick(r.random, func(t *table) bool { return t.isComputed() && !slices.Contains(r.lookups, t) })
	if t == nil || len(r.lookups) >= maxLookups {
		return ""
	}

	t.lookedUpSince = len(r.history)
	r.lookups = append(r.lookups, t)
	return "look up " + t.name
}

// revise often returns to an earlier revision, because there are few.
func (r *run) revise() string {
	t := r.pick(r.random, (*table).isRevisable)
	if t == nil {
		return ""
	}

	t.revision = (t.revision + 1 + r.random.IntN(revisions-1)) % revisions
	if t.left.isPrivate {
		t.left.revision = t.revision
	}
	return fmt.Sprintf("give %s revision %d", t.name, t.revision)
}

// changeField adds the field, or drops it again.
func (r *run) changeField() string {
	t := r.pick(r.random, func(t *table) bool { return t.canGainExtra })
	if t == nil {
		return ""
	}

	t.hasExtra = !t.hasExtra
	if !t.hasExtra {
		return "drop a field of " + t.name
	}
	return "add a field to " + t.name
}

// replaceOperation gives an operation and all later ones new names and topics.
func (r *run) replaceOperation() string {
	first := r.pick(r.random, (*table).isReplaceable)
	if first == nil {
		return ""
	}

	oldName := first.name
	for _, t := range r.tables {
		if t.dependsOn(first) {
			r.listAsRemoved(t)
			t.name = r.newName(t.kind)
			t.moreOutputs = nil
			t.lookedUpSince = len(r.history)
		}
	}
	first.isInner = !first.isInner // no revision is needed for that under a new name
	return fmt.Sprintf("replace %s with %s", oldName, first.name)
}

// removeOperation removes a table that no other one reads. The first lookup stays, so that the job always has a computed table.
func (r *run) removeOperation() string {
	last := r.pick(r.random, func(t *table) bool {
		isRead := slices.ContainsFunc(r.tables, func(other *table) bool { return other.left == t || other.right == t })
		return t.isReplaceable() && !isRead && t != r.lookups[0]
	})
	if last == nil {
		return ""
	}

	r.listAsRemoved(last)
	isGone := func(t *table) bool { return t == last || (t == last.left && t.isPrivate) }
	r.tables = slices.DeleteFunc(r.tables, isGone)
	r.lookups = slices.DeleteFunc(r.lookups, isGone)
	return "remove " + last.name
}

func (p *plan) listAsRemoved(t *table) {
	if t.kind != mapped { // it has no step
		p.removed = append(p.removed, t.name)
	}
	if slices.Contains(p.lookups, t) {
		p.removed = append(p.removed, t.lookupName())
	}
}
