package tableops

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// Top adds the steps of a Top. newList turns a group's first rows into the group's value.
func (op *Operation) Top(n int, scoreType reflect.Type, score func(value any) any, newList func([]untyped.Row) any) Table {
	r := &ranking{Operation: op, n: n, score: score, newList: newList}
	return r.addSteps(scoreType)
}

const rankedName = "ranked"

var (
	cutoffState = newStateCodec("table-top", rows.Cutoff.Encode, rows.ParseCutoff)

	// See rows.EntryKey for both.
	rankedRows = flow.NewMap[string](rankedName, flow.Bytes())
	finalRows  = flow.NewMap[string]("final", flow.Bytes()) // the sort keys of those ranked rows that cannot change any more
)

// ranking has the folds of a Top. Package rows describes its steps.
type ranking struct {
	*Operation
	n       int
	score   func(value any) any
	newList func([]untyped.Row) any

	lastStep   *graph.Step
	changeLink string
}

// addSteps adds a step that remembers the sort key of each row, and one that ranks each group.
func (r *ranking) addSteps(scoreType reflect.Type) Table {
	if r.n < 1 {
		r.job.Failf("Top %s: n is %d; it must be at least 1", r.name, r.n)
	}

	sender := r.input.senderFor(r.name, "-table")
	first := newHelperStep(r.job, r.name, "-rows", definition.KindTableRows, r.input.Keys)
	r.input.link(sender, first, "in", true)
	setRoutingFold(first, r.foldRow, nil)

	r.lastStep = graph.NewKeyedStep(r.job, r.name, definition.KindTop, r.keys.GoType)
	r.lastStep.Ranking = fmt.Sprintf("top %d by %s", r.n, rows.ScoreKind(scoreType))
	r.changeLink = r.input.addLink(first, r.lastStep, "in")
	p := program.Program{
		Codec: cutoffState, Collections: stepopts.DeclareAll([]flow.Collection{rankedRows, finalRows}),
		Recompute: recomputeIfPending(r.emitList),
	}
	setRowFold(r.lastStep, p, r.foldChange)
	r.lastStep.StoredRow = r.storedList
	r.lastStep.QueriedRow = r.queriedList

	rowCodec := coding.Composite(r.valueType.Elem(), r.input.values.Codec)
	return ResultTable(r.lastStep, r.function, r.keys, r.valueType, coding.List(r.valueType, rowCodec))
}

// foldRow replaces the remembered sort key of a row, and sends the change to its old and its new group.
func (r *ranking) foldRow(k *call.Key, change rows.Message) error {
	keyed, err := r.withSortKey(k.Key(), change)
	if err != nil {
		return err
	}

	old := k.State.(*rows.Stored).Message
	updated, err := old.Apply(keyed)
	if err != nil {
		return err
	}
	storeMessage(k, updated)

	leave, enter := rows.Rerank(old, updated, k.KeyString(), change.Value)
	if leave != (rows.RankChange{}) {
		if change.Kind == rows.Final { // this step forgets the row, but it stays in its group
			leave.Kind = rows.Final
		}
		send(k, r.changeLink, old.Ref, leave.Encode())
	}
	if enter != (rows.RankChange{}) {
		send(k, r.changeLink, updated.Ref, enter.Encode())
	}
	return nil
}

// withSortKey returns a change with the row's group, and with its sort key instead of its value. A row in no group has neither.
func (r *ranking) withSortKey(encodedKey []byte, change rows.Message) (rows.Message, error) {
	keyed := change
	keyed.Value = ""
	if change.Kind != rows.Present {
		return keyed, nil
	}

	decoded, err := r.decodeRow(encodedKey, change.Value)
	if err != nil {
		return keyed, err
	}
	group, err := r.ref(decoded.TypedKey, decoded.Value)
	if err != nil || group == nil {
		return keyed, err
	}

	keyed.Ref = string(group)
	keyed.Value = rows.SortKey(r.score(decoded.Value), decoded.TypedKey)
	return keyed, nil
}

func (r *ranking) decodeRow(encodedKey []byte, encodedValue string) (untyped.Row, error) {
	key, keyErr := r.input.Keys.Decode(encodedKey)
	value, valueErr := r.input.values.Decode(encodedValue)
	return untyped.Row{TypedKey: key, Value: value}, cmp.Or(keyErr, valueErr)
}

// foldChange applies a change to a group's rows, and emits the list if that changes.
func (r *ranking) foldChange(k *call.Key, record *kgo.Record) error {
	change, err := rows.ParseRankChange(record.Value)
	if err != nil {
		return err
	}
	if change.Kind == rows.Final {
		return r.markFinal(k, change.From)
	}

	// This is decided first, because repeatsRow compares the change with the entry that is about to be replaced.
	mayChangeList := k.State.(*rows.Cutoff).IsAffectedBy(change)
	changesList := mayChangeList && !r.repeatsRow(k, change)
	if mayChangeList {
		cancelRewriteIfMoved(k, change.From, change.To.SortKey)
		markIfRowsMayBeOld(k)
	}

	ranked := rankedRows.Of(k)
	if change.From != "" && change.From != change.To.SortKey {
		ranked.Delete(rows.EntryKey(change.From))
	}
	if change.Kind == rows.Present {
		ranked.Put(rows.EntryKey(change.To.SortKey), change.To.EntryValue())
	}

	if !changesList {
		return nil
	}
	return r.emitList(k)
}

// repeatsRow reports whether a change leaves its row with the same sort key and value.
func (r *ranking) repeatsRow(k *call.Key, change rows.RankChange) bool {
	if change.From != change.To.SortKey {
		return false
	}

	key := rows.EntryKey(change.From)
	value, _ := rankedRows.Of(k).Get(key)
	stored, err := rows.ParseRanked(key, value)
	if err != nil { // emitList reports a malformed entry
		return false
	}
	return stored.Value != "" && r.input.values.DecodeAlike(stored.Value, change.To.Value)
}

// emitList emits the group's first rows, and remembers where they end. A group without rows is deleted.
func (r *ranking) emitList(k *call.Key) error {
	first, err := rows.FirstRanked(rankedRows.Of(k).All(), r.n)
	if err != nil {
		return err
	}
	if len(first) == 0 {
		k.Delete()
		return publish.Row(r.lastStep, k, untyped.Row{Kind: rows.Deleted, Key: k.Key()})
	}

	*k.State.(*rows.Cutoff) = rows.CutoffOf(first, r.n)
	return computeOrPostpone(k, func() error {
		list, err := r.decodeList(first)
		if err != nil {
			return err
		}
		return publish.Row(r.lastStep, k, untyped.Row{Key: k.Key(), Value: list})
	})
}

// storedList is the graph.StoredRowFunc of the last step.
func (r *ranking) storedList(k *call.Key) (list any, present bool, err error) {
	first, err := rows.FirstRanked(rankedRows.Of(k).All(), r.n)
	if err != nil {
		return nil, false, err
	}
	list, err = r.decodeList(first)
	return list, len(first) > 0, err
}

// queriedList is the graph.QueriedRowFunc of the last step. Each attempt is one read, so that the list is
// that of one commit.
func (r *ranking) queriedList(ctx context.Context, f *engine.Flow, a engine.Answer) (list any, present bool, err error) {
	ctx = entries.InPartition(ctx, a.Partition)

	// rows.FirstRanked needs one entry beyond the list to know that it is complete, and more if long sort keys begin
	// alike. The cap on n keeps the limit from overflowing.
	for limit := min(r.n, math.MaxInt/4) + 1; ; limit *= 2 {
		read, err := f.ReadEntries(ctx, a.Key, entries.Query{Name: rankedName, Limit: limit})
		if err != nil {
			return nil, false, err
		}

		wantsMore := true
		first, err := rows.FirstRanked(func(yield func(string, []byte) bool) {
			for i := 0; i < len(read) && wantsMore; i++ {
				wantsMore = yield(read[i].Subkey, read[i].Value)
			}
		}, r.n)
		if err != nil {
			return nil, false, err
		}

		if isComplete := !wantsMore || len(read) < limit; isComplete {
			list, err = r.decodeList(first)
			return list, len(first) > 0, err
		}
	}
}

// decodeList returns a group's row in the table.
func (r *ranking) decodeList(first []rows.Ranked) (_ any, err error) {
	list := make([]untyped.Row, len(first))
	for i, ranked := range first {
		list[i], err = r.decodeRow([]byte(ranked.Key), ranked.Value)
		if err != nil {
			return nil, err
		}
	}
	return r.newList(list), nil
}

// markFinal notes that a row will not change again. A final row below n others can never be in the list, so
// it is dropped.
func (r *ranking) markFinal(k *call.Key, sortKey string) error {
	final := finalRows.Of(k)
	final.Put(rows.EntryKey(sortKey), rows.Ranked{SortKey: sortKey}.EntryValue())
	if final.Len() <= r.n {
		return nil
	}

	all, err := rows.FirstRanked(final.All(), final.Len())
	if err != nil {
		return err
	}
	lowest := rows.EntryKey(all[len(all)-1].SortKey)
	final.Delete(lowest)
	rankedRows.Of(k).Delete(lowest)
	return nil
}
