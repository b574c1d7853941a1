package relational

import (
	"encoding/json"
	"slices"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/cachedstore"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

// This file builds the job of a plan. No source has a time setting.

const (
	jobName    = "job"
	finalCount = "final"          // the step behind the first lookup
	difference = 10 * time.Second // of its windows, if they slide
	day        = 24 * time.Hour
)

type (
	rows      = stream.Table[string, row]
	windowKey = stream.WindowKey[string]
	pair      = stream.Pair[row, row]
)

// backwards is a codec whose bytes are not JSON.
var backwards = flow.NewCodec("backwards", 1, func(r row) ([]byte, error) {
	data, err := json.Marshal(r)
	slices.Reverse(data)
	return data, err
}, func(data []byte) (r row, err error) {
	data = slices.Clone(data)
	slices.Reverse(data)
	err = json.Unmarshal(data, &r)
	return r, err
})

// codec returns nil for the default.
func (p *plan) codec() flow.Codec[row] {
	if p.otherCodec {
		return backwards
	}
	return nil
}

func (p *plan) stepOptions() []stream.StepOption {
	if p.otherCodec {
		return []stream.StepOption{stream.StateCodec(backwards)}
	}
	return nil
}

func (p *plan) job() *stream.Job { return p.draft().Job }

func (p *plan) draft() *draft {
	config := stream.Config{DeadLetters: p.deadLetters, Bounded: p.bounded, Partitions: p.partitions}
	config.Removed = slices.Clone(p.removed)
	config.RestoreDefinition = p.restoresDefinition
	if p.localStores {
		config.StepOptions = func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(cachedstore.New(store.Memory(0)))}
		}
	}
	job := &draft{Job: stream.NewJob(jobName, config), sources: make(map[string]stream.Stream[row])}

	built := make(map[*table]rows)
	for _, t := range p.tables {
		built[t] = p.buildTable(job, new(*t), built[t.left], built[t.right]) // a copy, because a deploy changes t
		if t.isPaced {
			built[t] = p.pace.mapTable(built[t])
		}
		for _, topic := range t.outputs() {
			built[t].To(topic, p.pace.outputCodec())
		}
		if p.routes {
			route(t.name, built[t])
		}
		if t.hasRowsConsumer {
			built[t].Rows().To(t.rowsTopic(), nil, nil)
		}
	}

	if p.readsRows {
		p.countVersions(built[p.tables[0]])
	}

	for i, t := range p.lookups {
		pairs := stream.Lookup(t.lookupName(), p.keyedSource(job, probesTopic, false), built[t])
		pairs.To(output(t.lookupName()), nil, nil)
		needsWindows := !p.readsRows && !p.isDeployedAgain // those jobs are cheaper without them
		if i == 0 && needsWindows {
			byKey := stream.By(pairs, func(p pair) string { return p.Left.Key })
			stream.Count(finalCount, byKey, p.finalWindows()).To(output(finalCount), nil, nil)
		}
	}
	return job
}

func (p *plan) finalWindows() window.Windows {
	if p.slides {
		return window.Sliding(difference, 0)
	}
	return window.Tumbling(time.Minute, 0)
}

// draft is a job that is being built.
type draft struct {
	*stream.Job
	sources map[string]stream.Stream[row]     // by topic, because From may read each only once
	served  func(*stream.Member) windowReader // nil unless the job serves windows
}

// source drops the events without a Key, which only pass the time.
func (p *plan) source(job *draft, topic string) stream.Stream[row] {
	events, isRead := job.sources[topic]
	if !isRead {
		events = stream.From(job.Job, topic, stream.Source[row]{Codec: p.codec()}).Filter(func(r row) bool { return r.Key != "" })
		job.sources[topic] = events
	}
	return events
}

func (p *plan) keyedSource(job *draft, topic string, byRecordKey bool) stream.Keyed[string, row] {
	events := p.source(job, topic)
	if byRecordKey {
		return stream.ByRecordKey(events)
	}
	return stream.By(events, func(r row) string { return r.Key })
}

func (p *plan) buildTable(job *draft, t *table, left, right rows) rows {
	checkLeft, checkRight := t.left.extraCheck(), t.right.extraCheck()

	switch t.kind {
	case fromTable:
		return stream.FromTable(job.Job, t.topic, p.tableTopic())
	case latest:
		return stream.Latest(t.name, p.keyedSource(job, t.topic, t.byRecordKey), func(r row) bool { return r.IsDeletion })
	case join, regroup:
		return p.buildRevisable(t, left, right)
	case keyTotal:
		return p.calls.count(stream.Total(t.name, p.keyedSource(job, t.topic, t.byRecordKey), func(sum row, e stream.Event[row]) (row, error) {
			p.calls.addEvent()
			next, err := p.applyFault(e.Value, sum, addToTotal(sum, e.Value))
			if err == nil && deletesTotal(e.Value.Key, next) {
				return sum, stream.ErrDeleteKey // the step must not keep this sum
			}
			return next, err
		}, p.stepOptions()...))
	case mapped:
		return stream.MapTable(left, func(key string, r row) (row, bool) {
			checkLeft(&r)
			return t.convert(key, r)
		})
	case top:
		return rank(t, left, groupOf, func(r row) int64 {
			checkLeft(&r)
			return r.N
		})
	case outerJoin:
		return stream.MapTable(stream.OuterJoinTables(t.name, left, right), func(key string, sides pair) (row, bool) {
			if !t.passesOldRows {
				checkLeft(sides.Left)
				checkRight(sides.Right)
			}
			return bothSides(key, sides.Left, sides.Right), true
		})
	}
	return p.buildRollUp(job, t, right)
}

// buildRevisable builds a JoinTables or a Regroup, with the type that its results have in this version of the job.
func (p *plan) buildRevisable(t *table, left, right rows) rows {
	switch {
	case t.hasExtra:
		results := buildAs(p, t, left, right, toWide, wide.row, stream.StateCodec(flow.JSON[wide](t.wideVersion)))
		return stream.MapTable(results, func(_ string, w wide) (row, bool) { return w.row(), true })
	case t.canGainExtra:
		results := buildAs(p, t, left, right, toNarrow, narrow.row, stream.StateCodec(flow.JSON[narrow](1)))
		return stream.MapTable(results, func(_ string, n narrow) (row, bool) { return n.row(), true })
	}

	same := func(r row) row { return r }
	return buildAs(p, t, left, right, same, same, p.stepOptions()...)
}

func buildAs[R any](p *plan, t *table, left, right rows, fromRow func(row) R, toRow func(R) row,
	options ...stream.StepOption) stream.Table[string, R] {
	if t.revision != 0 {
		options = append(options, stream.Revision(t.revision))
	}

	checkLeft, checkRight := t.left.extraCheck(), t.right.extraCheck()
	if t.kind == join {
		return stream.JoinTables(t.name, left, right, t.foreignKey, func(l row, r *row) (R, bool) {
			p.pace.delay()
			checkLeft(&l)
			checkRight(r)
			result, ok := t.combine(l, r)
			return fromRow(result), ok
		}, options...)
	}

	group := func(key string, r row) (string, bool) {
		p.pace.delay()
		checkLeft(&r)
		return t.group(key, r)
	}
	return stream.Regroup(t.name, left, group, func(sum R, r row, sign int) R {
		p.obstacle.delay(r)
		checkLeft(&r)
		return fromRow(t.add(toRow(sum), r, sign))
	}, options...)
}

func rank[K comparable, V any](t *table, in stream.Table[K, V], group func(K, V) (string, bool), score func(V) int64) rows {
	return stream.MapTable(stream.Top(t.name, in, t.listLength, group, score), func(group string, list []stream.Row[K, V]) (row, bool) {
		return ranking(group, list, score(*list[0].Value)), true
	})
}

func (p *plan) buildRollUp(job *draft, t *table, right rows) rows {
	events := p.keyedSource(job, t.topic, t.byRecordKey)
	windows := t.windows()
	if t.expires {
		windows = windows.Expiring()
	}

	if t.onlyCounts {
		counts := stream.UpdatingCount(t.windowsName(), events, windows)
		return rollUpWindows(p, job, t, counts, right, func(count int64) int64 { return count })
	}

	sums := stream.UpdatingAggregate(t.windowsName(), events, windows,
		func(sum row, e stream.Event[row]) (row, error) {
			return p.applyFault(e.Value, sum, addEvent(sum, e.Value))
		},
		func(a, b row) row { return row{N: a.N + b.N, Count: a.Count + b.Count} }, p.stepOptions()...)
	return rollUpWindows(p, job, t, sums, right, func(sum row) int64 { return sum.N })
}

func rollUpWindows[A any](p *plan, job *draft, t *table, windows stream.Table[windowKey, A], right rows, amount func(A) int64) rows {
	windows.To(output(t.windowsName()), flow.JSON[A](1))
	if p.routes {
		route(t.windowsName(), windows)
	}
	if t.isQueried {
		queryWindows(p, job, t, windows)
	}
	if t.right == nil {
		return combineWindows(p, t, windows, amount)
	}

	joined := stream.JoinTables(t.name+"-joined", windows, right,
		func(w windowKey, _ A) (string, bool) { return w.Key, true },
		func(a A, r *row) (int64, bool) { return addRight(amount(a), r), true })
	return combineWindows(p, t, joined, func(n int64) int64 { return n })
}

// combineWindows adds up each key's windows, or ranks them.
func combineWindows[A any](p *plan, t *table, windows stream.Table[windowKey, A], amount func(A) int64) rows {
	if t.listLength > 0 {
		amounts := stream.MapTable(windows, func(_ windowKey, a A) (int64, bool) { return amount(a), true })
		return rank(t, amounts, func(w windowKey, _ int64) (string, bool) { return w.Key, true }, func(n int64) int64 { return n })
	}

	return stream.Regroup(t.name, windows,
		func(w windowKey, _ A) (string, bool) { return w.Key, true },
		func(sum row, a A, sign int) row { return total("", sum.N+int64(sign)*amount(a), sum.Count+int64(sign)) },
		p.stepOptions()...)
}

func (t *table) windows() window.Windows {
	switch {
	case t.gap > 0:
		return window.Sessions(t.gap, 0)
	case t.advance < t.size:
		return window.Hopping(t.size, t.advance, 0)
	case t.size == day:
		return window.Days(time.UTC, 0)
	}
	return window.Tumbling(t.size, 0)
}
