package tableops

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
)

// This file keeps the rows that a backfill has yet to reach from failing the job.
//
// Until the backfills of earlier steps have ended, a step can get rows in their old schema. If a function fails
// then, the key's result becomes pending. The key's next change or the step's own backfill computes the result, and
// only a failure in that backfill stops the job.

// A key with a pending result has one of these timers, which never fire. Unlike a field, a timer fits the
// state of every step.
const (
	pendingChange  = "pending change"
	pendingRewrite = "pending rewrite"
)

// farFuture is so far in the future that the timers never fire.
var farFuture = time.Date(9000, 1, 1, 0, 0, 0, 0, time.UTC)

func isPending(k *call.Key) bool { return k.HasTimer(pendingChange) || k.HasTimer(pendingRewrite) }

// setPending marks the key's result as pending. The timer's name remembers whether the consumers are owed a
// change or only a rewrite.
func setPending(k *call.Key) {
	if k.IsRewrite {
		k.SetTimer(pendingRewrite, farFuture)
	} else {
		k.SetTimer(pendingChange, farFuture)
	}
}

func clearPending(k *call.Key) {
	if isPending(k) {
		k.CancelTimer(pendingChange)
		k.CancelTimer(pendingRewrite)
	}
}

// computeOrPostpone calls compute, which must have no effect if it fails. A failure that an old row may have
// caused makes the result pending.
func computeOrPostpone(k *call.Key, compute func() error) error {
	backfill := k.Backfill()
	// Without a backfill of this step, nothing would ever compute a pending result.
	if !backfill.Recomputes {
		return compute()
	}

	err := usercode.Guard(compute)
	switch {
	case err == nil:
		clearPending(k)
	case backfill.AwaitsEarlier && !failure.SparesRecord(err):
		setPending(k)
		return nil
	}
	return err
}

// recomputeIfPending returns call.Spec.Recompute for a step that computes only its pending results
// again.
func recomputeIfPending(compute func(*call.Key) error) func(*call.Key) error {
	return func(k *call.Key) error {
		if !isPending(k) {
			k.Skip()
			return nil
		}
		return compute(k)
	}
}

// routeFunc is the fold of an operation's first step, which finds the group or foreign key of a row. It has
// no effect if it fails.
type routeFunc func(k *call.Key, change rows.Message) error

// setRoutingFold completes the first step of an operation. That step normally keeps only a part of each row, so it
// stores the whole change while the change is pending. routeAgain recomputes a key without a pending change, and is
// nil unless the operation is a Regroup.
func setRoutingFold(s *graph.Step, route routeFunc, routeAgain func(*call.Key) error) {
	routeEncoded := func(k *call.Key, encoded []byte) error {
		change, err := rows.ParseMessage(encoded)
		if err != nil {
			return err
		}

		// The next step would add an old row to its sum, and a failure there cannot be postponed.
		state := k.State.(*rows.Stored)
		if isRegroup := routeAgain != nil; isRegroup && k.Backfill().AwaitsEarlier && change.Kind == rows.Present {
			setPending(k)
		} else {
			err = computeOrPostpone(k, func() error { return route(k, change) })
		}

		state.Pending = ""
		if k.Backfill().Recomputes && isPending(k) {
			state.Pending = string(encoded)
		}
		return err
	}

	p := program.Program{
		Codec: rowState,
		Recompute: func(k *call.Key) error {
			switch pending := k.State.(*rows.Stored).Pending; {
			case pending != "":
				return routeEncoded(k, []byte(pending))
			case routeAgain != nil:
				return routeAgain(k)
			}
			k.Skip()
			return nil
		},
	}
	setRowFold(s, p, func(k *call.Key, record *kgo.Record) error { return routeEncoded(k, record.Value) })
}
