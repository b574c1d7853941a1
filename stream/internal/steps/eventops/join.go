package eventops

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// Join adds a step that pairs the events of two streams that have the same key and are within a time range. kind is
// the word for joinKind in the stored definition.
func Join(name, operation string, left, right streams.Keyed, types untyped.JoinTypes, within Within,
	kind string, joinKind windowing.JoinKind) streams.Stream {
	u := left.Usage.Consume(operation).NewUsage(operation)
	u.Job.ConsumeAlso(right.Usage, operation)
	s := graph.NewKeyedStep(u.Job, name, definition.KindJoin, types.Key)
	s.SetWindows(fmt.Sprintf("%s(%v,%v)", kind, within.Before, within.After))
	s.ResultDelay = within.unmatchedWait(joinKind)

	stream := streams.Results(s, u, coding.Composite(types.Result, left.Codec, right.Codec))
	sides := joinSides{left.Link(s, graph.LeftSide, true), right.Link(s, graph.RightSide, true), s, types.Pair}

	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		var linkDelay time.Duration // known once the operation exists
		joinSpec := windowing.JoinSpec{Kind: joinKind, Left: graph.LeftSide, Right: graph.RightSide, Before: within.Before, After: within.After, Exact: true}
		if eventtime.ExpectsDelayed(s) { // a source without Grace lets delayed events in, which need their partners for longer
			joinSpec.ExtraRetention = within.extraRetention()
		}

		joinSpec.Output = func(k *call.Key, left, right *kgo.Record, at int64, cause windowing.PairCause) error {
			pair, err := sides.pairOf(left, right)
			if err != nil {
				return err
			}
			linkTime := k.Now().Add(-linkDelay).UnixMilli() // only the pair of a delayed event can be behind it

			hasNewTime := cause == windowing.Replay && s.Upstream.AnyWithArrivalTime // the time of its second arrival
			mayBeOutdated := cause == windowing.OvertakenReplay || hasNewTime
			return publish.Result(s, k, pair, eventtime.Arrival{EventTime: at, LinkOrderTime: linkTime, Redriven: mayBeOutdated}, untyped.UTC(at))
		}

		op, folds, err := windowing.Join(joinSpec)
		if err != nil {
			return program.Program{}, err
		}
		linkDelay = op.LinkDelay

		p := program.ForWindows(op)
		p.LinkDelayForDelayedEvents = true // in the links, a delayed event's pairs get linkTime, and not that event's ordering time
		p.Time.KeepsClosedState = joinSpec.ExtraRetention > 0

		// An inner join finds the same pairs in any order, but the event that comes second decides whether
		// they are late for later steps.
		p.Time.DependsOnOrder = joinKind != windowing.InnerJoin || len(s.Links) > 0

		p.Fold = func(_ context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
			if s.Job.Config.DeadLetters { // without them, the first pair stops the job, so this decoding is not needed
				if err := sides.checkReadable(k, record); err != nil {
					return err
				}
			}

			e := windowing.Event{Record: record, Time: a.EventTime, Now: a.OrderTime, IsReplay: a.Redriven}
			if sides.left[record.Topic] != nil {
				return folds.Left(k, e)
			}
			return folds.Right(k, e)
		}
		return p, nil
	})
	return stream
}

// Within mirrors stream.Within, which documents the fields.
type Within struct{ Before, After time.Duration }

// extraRetention returns how much longer a join keeps its events for delayed partners. The period is the width of the
// range, but between a minute and an hour, so it at most doubles a large state.
func (w Within) extraRetention() time.Duration {
	return min(max(w.Before+w.After, time.Minute), time.Hour)
}

// unmatchedWait returns how long a join waits before it emits an event without a partner.
func (w Within) unmatchedWait(kind windowing.JoinKind) time.Duration {
	switch kind {
	case windowing.LeftJoin:
		return w.After
	case windowing.OuterJoin:
		return max(w.Before, w.After)
	}
	return 0
}

// joinSides turns the stored records of a join into its results.
type joinSides struct {
	left, right map[string]untyped.Reader
	step        *graph.Step
	pair        untyped.PairFunc
}

// pairOf returns the result for two records, one of which may be nil. The result has the later of their
// times. It has the headers of the left record, or of the right record if there is no left one.
func (j joinSides) pairOf(left, right *kgo.Record) (pair untyped.Event, err error) {
	var l, r untyped.PairSide
	if right != nil {
		if pair, err = readStored(j.right, right); err != nil {
			return pair, err
		}
		r = untyped.PairSide{Value: pair.Value, Present: true}
	}
	if left != nil {
		e, err := readStored(j.left, left)
		if err != nil {
			return pair, err
		}
		if pair.Time.After(e.Time) {
			e.Time = pair.Time
		}
		pair = e
		l = untyped.PairSide{Value: e.Value, Present: true}
	}
	return untyped.WithValue(pair, j.pair(l, r)), nil
}

// checkReadable fails if an event that has just arrived cannot be decoded. On arrival, the event can still
// become a dead letter. Once it is stored, the same failure would stop the job; see readStored.
func (j joinSides) checkReadable(k *call.Key, record *kgo.Record) error {
	read := j.left[record.Topic]
	if read == nil {
		read = j.right[record.Topic]
	}
	_, _, err := read(untyped.Input{Record: record, EventTime: record.Timestamp, Call: k})
	return err
}

// readStored returns the event in a record that a step has stored, possibly under an earlier version of the
// job. Its error makes no dead letter.
func readStored(readers map[string]untyped.Reader, record *kgo.Record) (e untyped.Event, err error) {
	read := storedEventReader(readers, record.Topic)
	if read == nil {
		err = fmt.Errorf("stream: a stored event is from topic %s, which the step no longer reads; "+
			"restore that input, or give the step a new name, which loses its stored events", record.Topic)
		return e, failure.Fatal(err)
	}

	err = failure.ReadState(func() (err error) {
		e, _, err = read(untyped.Input{Record: record, EventTime: record.Timestamp})
		return err
	})
	return e, err
}

// storedEventReader returns the reader for the stored events of a link, or nil. If a deploy has removed the link, that is the
// reader of another link of the same side, because the links of a Merge share their codec.
func storedEventReader(readers map[string]untyped.Reader, link string) untyped.Reader {
	if read := readers[link]; read != nil {
		return read
	}

	sidePrefix := link[:strings.LastIndex(link, ".")+1] // the sender's name comes last, and has no dot
	for other, read := range readers {
		if strings.HasPrefix(other, sidePrefix) {
			return read
		}
	}
	return nil
}
