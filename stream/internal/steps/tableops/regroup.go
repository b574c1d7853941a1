package tableops

import (
	"cmp"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/sampling"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
)

var groupState = newStateCodec("table-group", rows.Group.Encode, rows.ParseGroup)

// Regroup adds the steps of a Regroup: one that remembers each row and its group, and one that sums up each group.
func (op *Operation) Regroup(add rows.AddFunc) Table {
	// If the first step read a topic itself, no step would see that a key is in two partitions, and it would
	// count twice.
	sender := op.input.senderFor(op.name, "-table")
	first := newHelperStep(op.job, op.name, "-rows", definition.KindTableRows, op.input.Keys)
	op.input.link(sender, first, "in", true)
	result := op.newResult(definition.KindRegroup, op.input.values.Codec)

	g := &regrouping{Operation: op, add: add, deltaLink: op.input.addLink(first, result.step, "in")}
	g.sampleKeysIn(first)
	g.sums = newSumRules(result, hasRows, storeGroupSum)
	g.sums.keepOldSum = keepOldGroupSum
	result.declareStoredRows(func(state codecs.Pointer) string { return state.(*rows.Group).PublishedSum() })

	setRoutingFold(first, g.foldRow, g.addAgain)
	setRowFold(result.step, program.Program{Codec: groupState, FoldPromises: foldsKeyBatches}, g.foldDelta)
	return result
}

type regrouping struct {
	*Operation
	add       rows.AddFunc
	sums      *sumRules
	deltaLink string
}

// sampleKeysIn makes the first step of a Regroup sample its groups, if its rows come from a topic.
func (g *regrouping) sampleKeysIn(first *graph.Step) {
	if g.input.topic != nil {
		values := g.input.values
		first.AddGrouping(g.deltaLink, misread.Grouping{
			Step: g.name, Topic: g.input.topic.Name, Type: values.Codec.ValueType, KeyType: g.keys.GoType, Document: values.Document,
		})
	}
}

// foldRow replaces the remembered row, and sends the difference to its old and its new group.
func (g *regrouping) foldRow(k *call.Key, change rows.Message) error {
	change, err := g.routeMessage(k.Key(), change)
	if err != nil {
		return err
	}
	return g.replaceRow(k, change)
}

// addAgain is called by a backfill. It sends an outdated row to its group, which may be another one now.
func (g *regrouping) addAgain(k *call.Key) error {
	stored := k.State.(*rows.Stored).Message
	// The row is in no sum, or a change has already added it under this deploy.
	if stored.Ref == "" || stored.ID == k.Recomputed() {
		k.Skip()
		return nil
	}
	return g.foldRow(k, stored)
}

// replaceRow is foldRow for a change that has its group.
func (g *regrouping) replaceRow(k *call.Key, change rows.Message) error {
	sampling.RowGroup(k, change)

	// A row in no group never has to be subtracted, so only its source partition is kept.
	if change.Ref == "" {
		change.Value = ""
	} else {
		change.ID = k.Recomputed()
	}

	old := k.State.(*rows.Stored).Message
	updated, err := old.Apply(change)
	if err != nil {
		return err
	}
	storeMessage(k, updated)
	if change.Kind == rows.Final { // a final row is forgotten, but stays in its sum
		return nil
	}

	cancelRewriteIfMoved(k, old.Ref, updated.Ref)
	leave, enter := rows.Move(old, updated)
	if leave != (rows.Delta{}) {
		send(k, g.deltaLink, old.Ref, leave.Encode())
	}
	if enter != (rows.Delta{}) {
		send(k, g.deltaLink, updated.Ref, enter.Encode())
	}
	return nil
}

// foldDelta updates a group's sum, which is emitted at the end of the call. A group without rows is deleted.
func (g *regrouping) foldDelta(k *call.Key, record *kgo.Record) error {
	delta, err := rows.ParseDelta(record.Value)
	if err != nil {
		return err
	}

	// This member has taken its partition just before a deploy. It would count the row as outdated, and
	// nothing would send it again.
	if max(delta.OldDeploy, delta.NewDeploy) > k.Recomputed() {
		return failure.Fatal(errors.New("stream: another version of the job computes the sums again; run only that version"))
	}

	group := k.State.(*rows.Group)
	*group = group.WithDeployNumber(k.Recomputed())
	sum, err := g.sums.runningSumOf(k, group.Sum)
	if err != nil {
		return err
	}

	// A delta with only outdated rows adds nothing. It still needs the running sum from above, whose Finish
	// emits the new sum once the last outdated row has left.
	delta = group.CountOutdated(delta)
	if delta.Old == "" && delta.New == "" {
		return nil
	}

	others := group.Without(delta.Old)
	if others.Rows == 0 { // the sum starts over from the zero value
		sum.value = nil
	}
	sum.value, err = g.applyDelta(sum.value, others, delta)
	*group = others.With(delta.New)
	return err
}

// applyDelta applies a delta to the sum of a group. others is the group without the delta's old row.
func (g *regrouping) applyDelta(sum any, others rows.Group, delta rows.Delta) (any, error) {
	old, oldErr := g.input.values.Decode(delta.Old)
	updated, newErr := g.input.values.Decode(delta.New)
	sample, sampleErr := g.input.values.Decode(others.Samples[0])
	if err := cmp.Or(oldErr, newErr, sampleErr); err != nil {
		return nil, storedRowError(err)
	}

	// If the old row was the only one, the sum has already started over, and has nothing to take out.
	rowToCheck := updated // so a mistake shows before the first row leaves
	if delta.Old != "" && others.Rows > 0 {
		sum = g.add(sum, old, -1)
		rowToCheck = old
	}
	if delta.New != "" {
		sum = g.add(sum, updated, +1)
	}

	// The check that add is reversible needs another row of the group.
	if others.Samples[0] == "" {
		return sum, nil
	}
	return sum, rows.CheckReversible(g.add, sample, rowToCheck)
}

func hasRows(k *call.Key) bool { return k.State.(*rows.Group).Rows > 0 }

// keepOldGroupSum decides whether a group's consumers keep its old sum while a backfill adds its rows again. A
// change in that phase is pending, so that the complete sum is not taken for a rewrite.
func keepOldGroupSum(k *call.Key, sumBefore string) (published string, keepsOld bool) {
	group := k.State.(*rows.Group)
	publishedOldSum := group.PublishesOldSum
	published, keepsOld = group.KeepOldSum(sumBefore)

	switch {
	case keepsOld && !k.IsRewrite:
		setPending(k)
	case publishedOldSum && !keepsOld:
		clearPending(k)
	}
	return published, keepsOld
}

// storeGroupSum saves a group's sum, or deletes the group if it is empty. An empty group is kept while it still
// counts outdated rows, because their deltas are yet to arrive.
func storeGroupSum(k *call.Key, sum string) {
	group := k.State.(*rows.Group)
	group.Sum = sum
	if group.Rows == 0 && group.Outdated == 0 {
		k.Delete()
	}
}
