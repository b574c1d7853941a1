package relational

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file draws a job's operations, and has the functions that a user would pass to them.

// row is the value of every table and event.
type row struct {
	Key, Ref    string // Ref is the foreign key and the group. It is empty if there is none
	N           int64
	Count       int64  `json:",omitempty"` // how many rows or events an aggregate has
	Version     int    `json:",omitempty"` // the position of a source's record in the history, from 1
	IsDeletion  bool   `json:",omitempty"` // for Latest
	Left, Right *row   `json:",omitempty"` // what a join has combined
	List        string `json:",omitempty"` // the text of a ranking
	Fault       fault  `json:",omitempty"` // what an event does to its aggregates
	Change      change `json:",omitempty"` // how an event changes its aggregates
	Padding     string `json:",omitempty"` // decides how many events fit into a pack
	Extra       int64  `json:",omitempty"` // the field that a deploy has added to a result
}

var keys = []string{"a", "b", "c", "d", "e"}

// pinned is the key of a row that refers to itself, and is the only one in its group. Only its N changes.
const pinned = "pinned"

// The job's sources.
const (
	changesTopic = "changes" // for Latest
	eventsTopic  = "events"  // for updating windows and Total
	probesTopic  = "probes"  // for lookups
)

var tableTopics = []string{"first", "second"}

type kind string

const (
	fromTable kind = "table"
	latest    kind = "latest"
	join      kind = "join"
	regroup   kind = "regroup"
	rollUp    kind = "rollup" // updating windows, regrouped by their key

	keyTotal  kind = "total"
	mapped    kind = "map"
	top       kind = "top"
	outerJoin kind = "outer"
)

// table is one table of a job. It is written to the topic output(name).
type table struct {
	name        string
	kind        kind
	topic       string // of fromTable, latest, rollUp and keyTotal
	left, right *table // only the joins have right, and a rollUp that joins its windows
	edition

	isInner      bool // for join, like the next two
	byPrimaryKey bool
	projects     bool // most changes of the inputs leave the result unchanged

	listLength int // for top, and for a rollUp that ranks each key's windows instead of adding them up

	byRecordKey        bool          // for latest, rollUp and keyTotal
	onlyCounts         bool          // for rollUp, like the remaining fields
	size, advance, gap time.Duration // gap is for sessions
	expiry
}

func output(name string) string { return "out-" + name }

func (t *table) windowsName() string { return t.name + "-windows" }
func (t *table) lookupName() string  { return "lookup-" + t.name }

// isPermanent reports whether some rows of the table may come from windows or totals, which cannot be deleted.
func (t *table) isPermanent() bool {
	return t != nil && (t.keepsDroppedWindows() || t.kind == keyTotal || t.left.isPermanent() || t.right.isPermanent())
}

func (t *table) foreignKey(key string, left row) (string, bool) {
	if t.byPrimaryKey {
		return key, true
	}
	if t.left.isComputed() {
		return t.group(key, left)
	}
	return groupOf(key, left)
}

func (t *table) combine(left row, right *row) (row, bool) {
	result := row{Key: left.Key, Ref: left.Ref, N: left.N + int64(t.revision)}
	if right != nil {
		result.Ref = right.Ref
		result.N += right.N
	}

	if t.projects {
		result.N %= 2
	} else {
		result.Left, result.Right = &left, right
	}
	if t.hasExtra {
		result.Extra = extraOf(left)
	}

	needsRight := t.isInner != (t.revision == 2)
	return result, right != nil || !needsRight
}

func groupOf(_ string, r row) (string, bool) { return r.Ref, r.Ref != "" }

// total returns the row of a group. Its foreign key changes with its sum.
func total(group string, sum, count int64) row {
	switch {
	case sum == 0 && count == 0:
		return row{}
	case group == pinned:
		return row{Key: group, Ref: pinned, N: sum, Count: count}
	}
	return row{Key: group, Ref: keys[uint64(sum)%uint64(len(keys))], N: sum, Count: count}
}

// addRight returns the amount of a window that is joined to the row of its key.
func addRight(amount int64, right *row) int64 {
	if right == nil {
		return amount
	}
	return amount + right.N
}

// add is the function of a Regroup. A group of a revision does not depend on the row's key.
func (t *table) add(sum, r row, sign int) row {
	group, _ := t.group("", r)
	amount := r.N * int64(1+t.revision)
	next := total(group, sum.N+int64(sign)*amount, sum.Count+int64(sign))
	if t.hasExtra {
		next.Extra = sum.Extra + int64(sign)*extraOf(r)
	}
	return next
}

// addEvent returns the aggregate of a Total or a window with one more event.
func addEvent(sum, e row) row {
	if e.Change != "" {
		return row{N: e.Change.apply(sum.N, e.N)}
	}
	return row{N: sum.N + e.N, Count: sum.Count + 1}
}

// addToTotal is addEvent for a Total, whose rows have a foreign key.
func addToTotal(sum, e row) row {
	next := addEvent(sum, e)
	return total(e.Key, next.N, next.Count)
}

// deletesTotal reports whether a Total deletes its key. Only an aggregate that recurs returns to zero, and the key "a" keeps its zero.
func deletesTotal(key string, sum row) bool { return sum.N == 0 && sum.Count == 0 && key != "a" }

// convert is the function of a MapTable. Half of the changes of N leave its result as it is.
func (t *table) convert(key string, r row) (row, bool) {
	n := r.N + int64(t.revision)
	return row{Key: r.Key, Ref: r.Ref, N: n / 2, Count: r.Count, Version: r.Version}, n%4 != 3 || key == pinned
}

// bothSides returns the row of an outer join. Different sides give different rows.
func bothSides(key string, left, right *row) row {
	result := row{Key: key, Left: left, Right: right}
	for _, side := range []*row{right, left} {
		if side != nil {
			result.Ref = side.Ref
			result.N += side.N
		}
	}
	return result
}

// ranking returns the row of a group, given its list and the highest score. Different lists give different rows.
func ranking(group string, list any, highest int64) row {
	result := total(group, highest, 1)
	result.List = text(list)
	return result
}

// conditions are the settings of a job, none of which may change its results.
type conditions struct {
	localStores, deadLetters, otherCodec, bounded bool
}

type plan struct {
	conditions
	repairs
	deploys
	routes     bool                 // the changes of each table also go to computed topics
	slides     bool                 // the final count has sliding windows
	options    []persistence.Option // of each member
	partitions int32
	isNarrow   bool     // each source has one partition, so that its keys reach a link in the order of writing
	tables     []*table // inputs come before their consumers
	lookups    []*table // a final count follows the first

	// The job's functions share these with the test.
	calls         *callCounts  // nil unless the run checks that it has groups
	obstacle      *obstacle    // nil unless the run makes calls stuck
	refusedInRows atomic.Int64 // how many rows for which isRefused holds have reached countVersions
}

// newPlan returns a plan that only copies the tables' topics. The first three seeds have each condition both on and off.
func newPlan(r *rand.Rand, seed uint64) *plan {
	p := &plan{
		partitions:  2 + r.Int32N(2),
		localStores: seed/2%2 == 1,
		deadLetters: seed%3 == 1,
		otherCodec:  seed%7%3 == 2,
		bounded:     seed%5 == 2,
	}
	for _, topic := range tableTopics {
		p.tables = append(p.tables, &table{name: topic, kind: fromTable, topic: topic})
	}
	return p
}

// randomPlan draws a job of joins and sums.
func randomPlan(r *rand.Rand, seed uint64) *plan {
	p := newPlan(r, seed)
	p.add(r, []kind{join, rollUp, latest, rollUp, regroup, join}[seed%6])
	for range 1 + r.IntN(2) {
		p.add(r, faketest.Pick(r, join, join, regroup))
	}
	p.lookups = slices.Compact([]*table{p.tables[len(p.tables)-1], faketest.Pick(r, p.tables...)})
	return p
}

// randomRankingPlan draws a job that has a Total, a MapTable, a Top and an OuterJoinTables, and one more operation.
func randomRankingPlan(r *rand.Rand, seed uint64) *plan {
	p := newPlan(r, seed)
	kinds := []kind{keyTotal, mapped, top, outerJoin, []kind{rollUp, join, regroup, latest}[seed%4]}
	r.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	for _, k := range kinds {
		p.add(r, k)
		if added := p.tables[len(p.tables)-1]; k == top || k == rollUp {
			added.listLength = 1 + r.IntN(3)
		}
	}
	p.lookups = []*table{faketest.Pick(r, p.tables[len(tableTopics):]...)}
	return p
}

func (p *plan) add(r *rand.Rand, k kind) {
	input := func() *table { // prefers the newest table, to form chains
		return faketest.Pick(r, p.tables[len(p.tables)-1], faketest.Pick(r, p.tables...))
	}

	t := &table{name: fmt.Sprint(k, len(p.tables)), kind: k}
	switch k {
	case latest:
		t.topic = changesTopic
		t.byRecordKey = r.IntN(2) == 0
	case keyTotal:
		t.topic = eventsTopic
		t.byRecordKey = r.IntN(2) == 0
	case regroup, mapped, top:
		t.left = input()
	case outerJoin:
		t.left = input()
		t.right = faketest.Pick(r, p.tables...)
	case join:
		t.left = input()
		t.right = faketest.Pick(r, p.tables...)
		t.isInner = r.IntN(2) == 0
		t.byPrimaryKey = r.IntN(5) == 0
		t.projects = r.IntN(4) == 0
	case rollUp:
		t.topic = eventsTopic
		t.byRecordKey = r.IntN(2) == 0
		t.onlyCounts = r.IntN(3) == 0
		t.gap = faketest.Pick(r, 0, time.Hour)
		t.size = faketest.Pick(r, time.Hour, 3*time.Hour, day)
		t.advance = faketest.Pick(r, t.size, t.size/3)
	}
	p.tables = append(p.tables, t)
}

// topics returns the source topics of the tables of the given kinds.
func (p *plan) topics(kinds ...kind) (topics []string) {
	for _, t := range p.tables {
		if slices.Contains(kinds, t.kind) && !slices.Contains(topics, t.topic) {
			topics = append(topics, t.topic)
		}
	}
	return topics
}

func (p *plan) String() string {
	lines := []string{fmt.Sprintf("%+v, %d partitions, routes: %t, slides: %t", p.conditions, p.partitions, p.routes, p.slides)}
	for _, t := range p.tables {
		lines = append(lines, fmt.Sprintf("%p %+v, looked up: %t", t, *t, slices.Contains(p.lookups, t)))
	}
	return strings.Join(lines, "\n")
}
