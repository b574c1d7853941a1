package oracle

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/cachedstore"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

const jobName = "job"

type (
	rows    = stream.Stream[row]
	keyed   = stream.Keyed[string, row]
	pair    = stream.Pair[row, row]
	foldKey = stream.Key[string, foldState, row]
)

func millis(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

func (p plan) job() *stream.Job {
	config := stream.Config{DeadLetters: p.DeadLetters}
	if p.Gates {
		config.Persist = flow.Every(time.Second) // a change without a result then commits later, and a crash can lose it
	}
	if p.LocalStore {
		config.StepOptions = func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(cachedstore.New(store.Memory(0)))}
		}
	}
	job := stream.NewJob(jobName, config)

	streams := make(map[string]rows)
	for _, topic := range p.Sources {
		streams[topic] = stream.From(job, topic, p.source(topic))
	}

	for _, s := range p.Steps {
		var inputs []rows
		for _, name := range s.Inputs {
			inputs = append(inputs, p.prepare(s, streams[name]))
		}
		streams[s.Name] = stream.TryMap(p.addStep(s, inputs), copyKeyAndTime)
		streams[s.Name].To(s.Name, nil, nil)
		p.addRoutes(s, streams[s.Name])
	}
	for _, t := range p.Tables {
		p.addTable(t, streams)
	}
	return job
}

func (p plan) source(topic string) stream.Source[row] {
	source := stream.Source[row]{
		Wait:        millis(p.Wait),
		Grace:       millis(p.Grace),
		IdleTimeout: millis(p.IdleTimeout),
	}
	if p.OwnTime[topic] {
		source.Time = func(e stream.Event[row]) (time.Time, error) { return time.UnixMilli(e.Value.At), nil }
	}
	return source
}

func copyKeyAndTime(e stream.Event[row]) (row, error) {
	e.Value.Key = string(e.Key)
	e.Value.At = e.Time.UnixMilli()
	return e.Value, nil
}

// prepare adds the stateless operations before a step.
func (p plan) prepare(s step, in rows) rows {
	if s.Sample > 1 {
		in = in.Filter(s.keeps)
	}
	if p.DeadLetters {
		in = stream.TryMap(in, func(e stream.Event[row]) (row, error) { return e.Value, p.failure(s, "map", e.Value) })
	}
	return in
}

// failure returns an error for a few rows, if the job has dead letters. Its text matches failurePattern.
func (p plan) failure(s step, function string, r row) error {
	if p.DeadLetters && hash(s.Name+function+r.ID)%23 == 0 {
		return fmt.Errorf("<%s refuses %s>", s.Name, r.ID)
	}
	return nil
}

func (p plan) addStep(s step, inputs []rows) rows {
	switch s.Kind {
	case count:
		return stream.Map(stream.Count(s.Name, group(s, inputs...), windows(s, 0)), func(w stream.Windowed[string, int64]) row {
			return row{ID: windowID(s, w.Key, w.Start.UnixMilli()), Value: fmt.Sprint(w.Value)}
		})
	case aggregate:
		return stream.Map(stream.Aggregate(s.Name, group(s, inputs...), windows(s, 0), collect), func(w stream.Windowed[string, []row]) row {
			return row{ID: windowID(s, w.Key, w.Start.UnixMilli()), Value: ids(w.Value)}
		})
	case innerJoin, leftJoin, outerJoin:
		return addJoin(s, group(s, inputs[0]), group(s, inputs[1]))
	case asOf:
		return addAsOf(s, group(s, inputs[0]), group(s, inputs[1]))
	case gate:
		return p.addGate(s, group(s, inputs...))
	default:
		return p.addFold(s, inputs)
	}
}

func group(s step, inputs ...rows) keyed {
	in := inputs[0]
	if len(inputs) > 1 {
		in = stream.Merge(in, inputs[1:]...)
	}

	switch s.Keying {
	case by:
		return stream.By(in, s.keyOf)
	case coPartitioned:
		return stream.CoPartitioned(stream.ByRecordKey(in), nil)
	default:
		return stream.ByRecordKey(in)
	}
}

func windows(s step, grace time.Duration) window.Windows {
	switch {
	case s.Gap > 0:
		return window.Sessions(millis(s.Gap), grace)
	case s.Difference > 0:
		return window.Sliding(millis(s.Difference), grace)
	case s.Size == s.Advance:
		return window.Tumbling(millis(s.Size), grace)
	default:
		return window.Hopping(millis(s.Size), millis(s.Advance), grace)
	}
}

// collect lists the events in the order of the calls. It sorts only neighbors of the same time.
func collect(list []row, e stream.Event[row]) ([]row, error) {
	added := row{ID: e.Value.ID, At: e.Time.UnixMilli()}
	i := len(list)
	for i > 0 && list[i-1].At == added.At && list[i-1].ID > added.ID {
		i--
	}
	return slices.Insert(list, i, added), nil
}

func addJoin(s step, left, right keyed) rows {
	join := stream.Join[string, row, row]
	switch s.Kind {
	case leftJoin:
		join = stream.LeftJoin
	case outerJoin:
		join = stream.OuterJoin
	}

	pairs := join(s.Name, left, right, stream.Within{Before: millis(s.Before), After: millis(s.After)})
	return stream.Map(pairs, func(p pair) row { return row{ID: pairID(s, p.Left, p.Right)} })
}

func addAsOf(s step, events, table keyed) rows {
	pairs := stream.AsOf(s.Name, events, table, isDeletion)
	return stream.Map(pairs, func(p pair) row {
		result := row{ID: resultID(s, *p.Left)}
		if p.Right != nil {
			result.Value = cmp.Or(version(*p.Right), "a deleted row")
		}
		return result
	})
}

type foldState struct {
	Events     int
	Last       int64 // the time of the last event
	Sum        int   // of the hashes of all events
	BeforeLast int   // the sum when the time changed to Last
}

func (p plan) addFold(s step, inputs []rows) rows {
	apply := func(k *foldKey, r row, at time.Time) error {
		if at.UnixMilli() != k.State.Last {
			k.State.Last = at.UnixMilli()
			k.State.BeforeLast = k.State.Sum
		}
		k.State.Sum += hash(r.ID)
		k.State.Events++

		result := row{ID: resultID(s, r), Total: k.State.Events}
		if s.Kind != total {
			result.Value = strconv.Itoa(k.State.BeforeLast)
		}
		k.Emit(result)
		if s.Timeout > 0 {
			k.SetTimer("quiet", at.Add(millis(s.Timeout)))
		}

		// A failure comes last, so that the job has effects to undo.
		return p.failure(s, "fold", r)
	}

	var timer func(*foldKey, string) error
	if s.Timeout > 0 {
		timer = func(k *foldKey, _ string) error {
			k.Emit(row{ID: timerID(s, k.Key, k.State.Events)})
			return nil
		}
	}
	var options []stream.StepOption
	if s.AnyOrder {
		options = append(options, stream.AnyOrder())
	}

	if len(inputs) == 2 && s.Keying == by {
		both := stream.Both(group(s, inputs[0]), group(s, inputs[1]))
		return stream.Fold(s.Name, both, func(k *foldKey, e stream.Event[pair]) error {
			return apply(k, *cmp.Or(e.Value.Left, e.Value.Right), e.Time)
		}, timer, options...)
	}
	return stream.Fold(s.Name, group(s, inputs...), func(k *foldKey, e stream.Event[row]) error {
		return apply(k, e.Value, e.Time)
	}, timer, options...)
}

// addGate lets events pass while their key is open. An event that opens has no other effect, and none at all on an open key.
func (p plan) addGate(s step, in keyed) rows {
	type gateKey = stream.Key[string, bool, row]

	take := func(k *gateKey, e stream.Event[row]) error {
		isOpener := opensGate(e.Time.UnixMilli())
		switch {
		case isOpener && !k.State:
			k.State = true
			k.SetTimer("close", e.Time.Add(millis(s.Timeout)))
		case !isOpener && k.State:
			k.Emit(row{ID: resultID(s, e.Value)})
		}
		return p.failure(s, "fold", e.Value)
	}
	shut := func(k *gateKey, _ string) error {
		k.State = false
		if hash(k.Key)%2 == 0 { // to the fold, a deleted key is the same
			k.Delete()
		}
		return nil
	}
	return stream.Fold(s.Name, in, take, shut)
}
