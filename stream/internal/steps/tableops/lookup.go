package tableops

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// lookupPersistInterval is how long a lookup may leave its copy of a row unwritten. No result waits for that
// write, and a transaction for each change of a busy table would slow down the transactions that results do
// wait for.
const lookupPersistInterval = 500 * time.Millisecond

// Lookup adds a step that pairs each event with its key's current row. The step's state is its copy of each key's row.
func Lookup(name string, events streams.Keyed, t Table, types untyped.JoinTypes) streams.Stream {
	j := events.Usage.Consume("Lookup")
	j.ConsumeAlso(t.usage, "Lookup")
	sender := t.senderFor(name, "-table")
	s := graph.NewKeyedStep(j, name, definition.KindLookup, types.Key)

	readers := events.Link(s, graph.LeftSide, true)
	s.AwaitTable()
	tableLink := t.link(sender, s, graph.RightSide, false)

	stored := &lookupRows{table: t, hasDeadLetters: j.Config.DeadLetters}
	pair := func(ctx context.Context, k *call.Key, _ *kgo.Record, e untyped.Event, a eventtime.Arrival) error {
		k.Unchanged()
		right, err := stored.decode(ctx, k.KeyString(), k.State.(*rows.Stored).Value)
		if err != nil {
			return err
		}
		return publish.Result(s, k, untyped.WithValue(e, types.Pair(untyped.PairSide{Value: e.Value, Present: true}, right)), a, e.Time)
	}

	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		foldEvent := program.ReadEvents(s, readers, pair)
		p := program.Program{
			Codec:       rowState,
			RanksInputs: len(readers) > 1, // later steps order the results of one time as they would the merged events
		}

		if len(s.Links) == 0 { // otherwise an unwritten row would hold back the time of the later steps
			p.Persist = call.Every(lookupPersistInterval)
		}

		p.Fold = func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
			if record.Topic == tableLink {
				return storeRow(k, record)
			}
			return foldEvent(ctx, k, record, a)
		}
		return p, nil
	})
	return streams.Results(s, j.NewUsage("Lookup"), coding.Composite(types.Result, events.Codec, t.values.Codec))
}

// storeRow applies a change of the table to a lookup's copy of the row.
func storeRow(k *call.Key, record *kgo.Record) error {
	m, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}
	m, err = k.State.(*rows.Stored).Apply(m)
	storeMessage(k, m)
	return err
}

// lookupRows decodes the rows that a Lookup has stored. It is safe for concurrent use.
//
// A FromTable can gain a field in a rolling restart, so no backfill finds the stored rows that have a bad
// value in that field. With dead letters, such a row counts as missing, as it would if the job read its
// record now.
type lookupRows struct {
	table          Table
	hasDeadLetters bool
	warned         wait.Reminder
}

// decode returns the right side of an event's pair. Its error makes no dead letter.
func (l *lookupRows) decode(ctx context.Context, key, stored string) (untyped.PairSide, error) {
	var value any
	cause := usercode.Guard(func() (err error) {
		value, err = l.table.values.Decode(stored)
		return err
	})
	if cause == nil {
		return untyped.PairSide{Value: value, Present: stored != ""}, nil
	}

	if l.hasDeadLetters && l.isBadRecord(stored, cause) {
		l.warn(ctx, key, cause)
		return untyped.PairSide{}, nil
	}

	err := failure.ReadState(func() error { return cause })
	if topic := l.table.topic; topic != nil {
		err = fmt.Errorf("%w; if only this row is at fault, write the row again to topic %s, and restart", err, topic.Name)
	}
	return untyped.PairSide{}, err
}

// isBadRecord reports whether the producer's bytes are at fault, and not an upgrade function or a schema registry.
func (l *lookupRows) isBadRecord(stored string, cause error) bool {
	if usertopic.IsNotRecordsFault(cause) || errors.Is(cause, errdefs.ErrUnknownSchema) {
		return false
	}
	return l.table.rowSource() == definition.TopicRecords && l.table.values.HasNewestVersion(stored)
}

// warn logs a row that is treated as missing. Every event of the key meets the same row, so the warnings are
// throttled.
func (l *lookupRows) warn(ctx context.Context, key string, cause error) {
	p := ownerctx.Handle[persistence.Partition](ctx) // a test driver has none
	if p != nil && l.warned.Due(time.Now()) {
		p.Logger().Warn("a lookup treats a stored row as missing, because the row can no longer be decoded; "+
			"deploy a program that can decode it, or write the row again", "table", l.table.topic.Name, "key", fmt.Sprintf("%.100s", key), "error", cause)
	}
}
