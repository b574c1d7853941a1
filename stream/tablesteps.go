package stream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/rows"
)

// This file has the steps of the operations on tables. They call the user's functions and codecs, and package rows decides the rest.

var rowState = tableState("table-row", rows.Stored.Encode, rows.ParseStored)

var latestState = tableState("table-latest", rows.Latest.Encode, rows.ParseLatest)

var groupState = tableState("table-group", rows.Group.Encode, rows.ParseGroup)

var parentState = tableState("table-parent", rows.Parent.Encode, rows.ParseParent)

var joinedState = tableState("table-joined", rows.Joined.Encode, rows.ParseJoined)

var subscribers = flow.NewMap[string]("subscribers", flow.Bytes()) // see rows.SubscriberEntry

func tableState[S any](id string, encode func(S) []byte, parse func([]byte) (S, error)) codecs.Untyped {
	return codecs.Erase(flow.NewCodec(id, 1, func(state S) ([]byte, error) { return encode(state), nil }, parse))
}

// newPart adds a step that prepares the rows for the last step of the named operation.
func (j *jobGraph) newPart(operation, suffix, kind string, keys *keyType) *step {
	s := j.newStep(operation+suffix, kind)
	s.PartOf = operation
	s.setKey(keys.goType)
	return s
}

// foldsInGroups is for a step whose result is a table, and whose keys usually have many events.
var foldsInGroups = call.FoldPromises{FoldsInGroups: true}

// setRowFold completes a step whose inputs all carry rows.
func (s *step) setRowFold(spec call.Spec, fold func(*call.Key, *kgo.Record) error) {
	spec.KeepsEvent = true // these folds assign to no field of their records, so they need no copies
	spec.StaysEncoded = spec.Codec == rowState || spec.Codec == parentState || spec.Codec == joinedState

	if recompute := spec.Recompute; recompute != nil {
		spec.Recompute = func(k *call.Key) error {
			setRewrite(k, true)
			return recompute(k)
		}
	}

	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		foldRow := func(_ context.Context, k *call.Key, record *kgo.Record, _ arrival) error {
			noteCause(k, record)
			return fold(k, record)
		}
		return s.complete(program{spec: spec, fold: foldRow}, layout)
	}
}

// awaitTable makes the inputs that the step has so far wait for those that are added afterwards.
func (s *step) awaitTable() {
	for i := range s.Inputs {
		s.Inputs[i].AwaitsTable = true
	}
}

// checkRows returns the mistake of a step that cannot take the changes of a table, but gets them.
func (s *step) checkRows() error {
	i := slices.IndexFunc(s.Inputs, func(in definition.Input) bool { return in.IsTable })
	if i < 0 {
		return nil
	}

	switch {
	case s.Kind == definition.KindSource, definition.IsTableKind(s.Kind):
		// These steps are made for rows.
	case s.Kind != definition.KindFold || s.hasTimer:
		return fmt.Errorf("step %q needs event time, which the rows from step %q lack; use Regroup, JoinTables, Lookup or a Fold "+
			"without timers, or read the events with From", s.Name, s.Inputs[i].From)
	case s.InOrder:
		return fmt.Errorf("step %q cannot sort the rows from step %q among its events, because they have no event time; "+
			"add AnyOrder, or use Lookup", s.Name, s.Inputs[i].From)
	}
	return nil
}

// send emits a copy of an encoded message to the next step of an operation.
func send(k *call.Key, link, key string, message []byte) {
	if !k.IsRewrite {
		k.Send(link, key, message)
		return
	}

	record := &kgo.Record{Topic: link, Key: []byte(key), Value: append([]byte{}, message...)}
	markRewrite(k, record)
	k.Emit(record)
}

// sendMessage is like send, and encodes a typical message without an allocation.
func sendMessage(k *call.Key, link, key string, m rows.Message) {
	var buffer [256]byte
	send(k, link, key, m.Append(buffer[:0]))
}

// keepRow replaces a state of rowState. The zero value deletes it.
func keepRow(k *call.Key, m rows.Message) {
	switch stored := k.State.(*rows.Stored); {
	case m == stored.Message && stored.Pending == "":
		k.Unchanged()
	case m == rows.Message{}:
		k.Delete()
	default:
		stored.Message = m
	}
}

// update emits the row of the call's key, unless it is the same as last. It returns the encoded row that the consumers now have.
func (t table) update(k *call.Key, last string, value any, present bool) (string, error) {
	r := row{kind: rows.Deleted}
	if present {
		r = row{value: value}
	}
	m, err := r.message(t.values)
	if err != nil || t.values.Same(last, m.Value) {
		return last, err
	}

	checkRewrite(k, t.values, last, m.Value)
	r.key = k.Key()
	return m.Value, t.step.emitRow(k, r)
}

// latest is Latest without its types.
func latest(name string, in keyed, keys *keyType, valueType reflect.Type, isDeleted func(any) bool) table {
	s := newKeyedStep(in.usage.consume("Latest"), name, definition.KindLatest, keys.goType)
	readers := in.connect(s, true)
	result := s.resultTable("Latest", keys, valueType, in.codec)
	result.keyCodec = in.keyCodec
	result.storesRows(func(state codecs.Pointer) string { return state.(*rows.Latest).Value })
	s.State = linkEncoding(s, result.values.Codec, "see Stream.WithCodec")

	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		l := &latestStep{result: result, isDeleted: isDeleted, keepsDeletions: isDeleted != nil && !s.ReadsOnlyRows()}
		p := program{spec: call.Spec{Codec: latestState}, fold: l.warnOfRevivals(s.readEvents(readers, l.fold))}
		if l.keepsDeletions {
			p.time.keep = deletionMemory
		}
		return s.complete(p, layout)
	}
	return result
}

// deletionMemory is how long a Latest remembers a deletion, in event time.
const deletionMemory = 24 * time.Hour

// latestStep has the fold of a Latest.
type latestStep struct {
	result         table
	isDeleted      func(any) bool // may be nil
	keepsDeletions bool           // an older event can follow a deletion; Key.Now is then the time up to which those are forgotten
}

// fold lets an event replace or delete its key's row, unless the key has had a newer one.
func (l *latestStep) fold(_ context.Context, k *call.Key, record *kgo.Record, e event, a arrival) error {
	stored := k.State.(*rows.Latest)
	version, replaces := stored.Next(a.own, a.sequence, time.Now().UnixMilli())

	// A replay has lost its place among the events of its time, and in its sequence.
	isKnownNewest := a.own > stored.Time && a.sequence == "" && !l.mayHaveForgotten(k, a)
	if l.result.step.origins.haveArrivalTime && k.Exists() { // the time of a replay is that of its second arrival
		isKnownNewest = false
	}

	isFromFuture := version.ReadAt != 0
	if isFromFuture && k.Exists() { // a wrong clock does not show which event is newer
		isKnownNewest = false
	}

	switch {
	case a.redriven && !isKnownNewest:
		return errLate
	case !replaces && !l.isRow(record): // a change from Table.Rows has no time to compare, so it always replaces the row
		k.Unchanged()
		return nil
	}

	present := l.isDeleted == nil || !l.isDeleted(e.Value)
	value, err := l.result.update(k, stored.Value, e.Value, present)
	if err == nil {
		l.keep(k, rows.Latest{Version: version, Value: value})
	}
	return err
}

// isRow reports whether a record derives from Table.Rows, so that its time means nothing.
func (l *latestStep) isRow(record *kgo.Record) bool {
	return slices.ContainsFunc(l.result.step.Inputs, func(in definition.Input) bool { return in.IsTable && in.Topic == record.Topic })
}

// keep replaces the key's state, and schedules the end of a deletion.
func (l *latestStep) keep(k *call.Key, next rows.Latest) {
	stored := k.State.(*rows.Latest)
	switch {
	case next == *stored:
		k.Unchanged()
	case next.Value == "" && l.keepsDeletions:
		// A deletion that is itself delayed gets the whole period too, because it shows that such old events are still coming.
		stepTime := k.Now().Add(deletionMemory).UnixMilli()
		k.ExpireAt(utc(max(next.CredibleTime(), stepTime)))
	case next.Value == "": // no older event can follow, so the deletion need not be remembered
		k.Delete()
	case stored.Value == "" && k.Exists(): // the row is back, and must not expire with its deletion
		k.ExpireAt(time.Time{})
	}
	*stored = next
}

// mayHaveForgotten reports whether the key can have had a deletion that is newer than an event, and has expired.
func (l *latestStep) mayHaveForgotten(k *call.Key, a arrival) bool {
	return l.keepsDeletions && !k.Exists() && a.own < k.Now().UnixMilli()
}

// warnOfRevivals logs the first event that may have brought a deleted row back. If such events were late instead, a load that is
// not sorted by time would lose most of its rows.
func (l *latestStep) warnOfRevivals(fold recordFold) recordFold {
	var once sync.Once
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
		err := fold(ctx, k, record, a)
		mayHaveRevived := l.mayHaveForgotten(k, a) && k.State.(*rows.Latest).Value != "" && !l.isRow(record)
		if !mayHaveRevived {
			return err
		}

		if p := ownerctx.Handle[persistence.Partition](ctx); p != nil { // a test driver has none
			once.Do(func() {
				p.Logger().Warn("an event that is older than the remembered deletions has added a row, which is wrong if a newer event had deleted it; "+
					"to remember deletions longer, raise Source.Wait", "key", fmt.Sprintf("%.100s", k.KeyString()), "older_by", k.Now().Sub(utc(a.own)))
			})
		}
		return err
	}
}

// takesSequences reports whether the step's links say from which key of a fold an event stems. A lookup only passes that on.
func (s *step) takesSequences() bool {
	return s.followsFold && (s.Kind == definition.KindLatest || s.Kind == definition.KindLookup)
}

// sequenceOf returns the value of format.StreamSequence for a result, which is empty if no fold has ordered it.
func sequenceOf(sender *step, c *fanOut, result event) []byte {
	if sender.Kind == definition.KindFold {
		return rows.SequenceOf(sender.Name, result.Key)
	}
	return []byte(c.sequence)
}

// lookupPersistInterval is how long a lookup may leave its copy of a row unwritten. No result waits for that write, and a transaction
// for each change of a busy table would slow down the transactions that results do wait for.
const lookupPersistInterval = 500 * time.Millisecond

// lookup is Lookup without its types. The step's state is its copy of each key's row.
func lookup(name string, events keyed, t table, types joinTypes) untyped {
	j := events.usage.consume("Lookup")
	j.consumeAlso(t.usage, "Lookup")
	sender := t.senderFor(name, "-table")
	s := newKeyedStep(j, name, definition.KindLookup, types.key)

	readers := events.link(s, leftSide, true)
	s.awaitTable()
	eventsAreRows := s.EmitsRows
	tableLink := t.link(sender, s, rightSide, false)
	s.EmitsRows = eventsAreRows // the table's changes cause no results

	stored := &lookupRows{table: t, hasDeadLetters: j.config.DeadLetters}
	pair := func(ctx context.Context, k *call.Key, _ *kgo.Record, e event, a arrival) error {
		k.Unchanged()
		right, err := stored.decode(ctx, k.KeyString(), k.State.(*rows.Stored).Value)
		if err != nil {
			return err
		}
		return s.publish(k, withValue(e, types.pair(pairSide{e.Value, true}, right)), a, e.Time)
	}

	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		foldEvent := s.readEvents(readers, pair)
		spec := call.Spec{Codec: rowState}
		spec.RanksInputs = len(readers) > 1 // later steps order the results of one time as they would the merged events

		if len(s.Links) == 0 { // otherwise an unwritten row would hold back the time of the later steps
			spec.Persist = call.Every(lookupPersistInterval)
		}

		foldEither := func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
			if record.Topic == tableLink {
				return storeRow(k, record)
			}
			return foldEvent(ctx, k, record, a)
		}
		return s.complete(program{spec: spec, fold: foldEither}, layout)
	}
	return results(s, j.newUsage("Lookup"), coding.Composite(types.result, events.codec, t.values.Codec))
}

// storeRow applies a change of the table to a lookup's copy of the row.
func storeRow(k *call.Key, record *kgo.Record) error {
	m, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}
	m, err = k.State.(*rows.Stored).After(m)
	keepRow(k, m)
	return err
}

// tableOperation is what Regroup, Top and JoinTables share. Each begins with a step that finds the group or foreign key of each row.
// Total has only their last step.
type tableOperation struct {
	job            *jobGraph
	function, name string
	options        settings
	in             table
	ref            refFunc

	// These describe the result.
	keys      *keyType
	valueType reflect.Type
	codec     *coding.Codec
}

// begin starts an operation on t, and records the mistakes in its arguments.
func (t table) begin(function, name string, hasFunctions bool, options settings) *tableOperation {
	j := t.usage.consume(function)
	j.require(hasFunctions, function+" "+name, "a function")
	options.check(j, name)
	op := &tableOperation{job: j, function: function, name: name, options: options, in: t}
	refuseCollections(j, name, len(options.collections))
	return op
}

// setTypes completes the operation. codec is nil if there is no StateCodec, or if that is for another type.
func (op *tableOperation) setTypes(keys *keyType, ref refFunc, valueType reflect.Type, codec *coding.Codec) {
	op.keys = keys
	op.ref = ref
	op.valueType = valueType
	op.codec = codec
	if codec == nil && op.options.codec != nil {
		op.job.failf("step %q: StateCodec: got a codec for %v, but the result is a %v", op.name, op.options.codecType, valueType)
	}
}

// newResult adds the last step. Without a StateCodec, the codec of its results derives from those of the inputs.
func (op *tableOperation) newResult(kind string, inputs ...*coding.Codec) table {
	s := newKeyedStep(op.job, op.name, kind, op.keys.goType)
	result := s.resultTable(op.function, op.keys, op.valueType, cmp.Or(op.codec, coding.Derive(op.valueType, inputs...)))
	s.State = linkEncoding(s, result.values.Codec, "see StateCodec")
	s.setRevision(op.options)
	s.setWorkers(op.options)
	return result
}

// place returns the message for a row, with its group or foreign key.
func (op *tableOperation) place(r *row) (rows.Message, error) {
	m, err := r.message(op.in.values)
	if err != nil || r.kind != rows.Present {
		return m, err
	}
	if err := r.decodeKey(op.in.keys); err != nil {
		return m, err
	}

	ref, err := op.ref(r.typedKey, r.value)
	m.Ref = string(ref)
	return m, err
}

// placeEncoded is place for a message.
func (op *tableOperation) placeEncoded(key []byte, m rows.Message) (rows.Message, error) {
	value, err := op.in.values.Decode(m.Value)
	if err != nil {
		return m, err
	}
	return op.place(&row{kind: m.Kind, origin: m.Origin, key: key, value: value, encoded: m.Value, encodedBy: op.in.values})
}

// regroup adds the steps of a Regroup: one that remembers each row and its group, and one that sums up each group.
func (op *tableOperation) regroup(add rows.AddFunc) table {
	// If the first step read a topic itself, no step would see that a key is in two partitions, and it would count twice.
	sender := op.in.senderFor(op.name, "-table")
	first := op.job.newPart(op.name, "-rows", definition.KindTableRows, op.in.keys)
	op.in.link(sender, first, "in", true)
	result := op.newResult(definition.KindRegroup, op.in.values.Codec)

	g := &regrouping{tableOperation: op, add: add, deltas: op.in.addLink(first, result.step, "in")}
	g.sampleKeysIn(first)
	g.sums = newSumKind(result, hasRows, storeGroupSum)
	g.sums.hold = holdGroupSum
	result.storesRows(func(state codecs.Pointer) string { return state.(*rows.Group).Shown() })

	first.setPlaceFold(g.foldRow, g.addAgain)
	result.step.setRowFold(call.Spec{Codec: groupState, FoldPromises: foldsInGroups}, g.foldDelta)
	return result
}

// regrouping has the folds of a Regroup.
type regrouping struct {
	*tableOperation
	add    rows.AddFunc
	sums   *sumKind
	deltas string // the link between them
}

// foldRow replaces the remembered row, and sends the difference to its old and its new group.
func (g *regrouping) foldRow(k *call.Key, change rows.Message) error {
	change, err := g.placeEncoded(k.Key(), change)
	if err != nil {
		return err
	}
	return g.replaceRow(k, change)
}

// addAgain implements call.BackfillSettings.Recompute. It sends an outdated row to its group, which may be another one now.
func (g *regrouping) addAgain(k *call.Key) error {
	stored := k.State.(*rows.Stored).Message
	if stored.Ref == "" || stored.ID == k.Recomputed() {
		k.Skip()
		return nil
	}
	return g.foldRow(k, stored)
}

// replaceRow is foldRow for a change that has its group.
func (g *regrouping) replaceRow(k *call.Key, change rows.Message) error {
	sampleRowGroup(k, change)

	if change.Ref == "" { // only the origin of a row in no group is needed
		change.Value = ""
	} else {
		change.ID = k.Recomputed()
	}

	old := k.State.(*rows.Stored).Message
	now, err := old.After(change)
	if err != nil {
		return err
	}
	keepRow(k, now)
	if change.Kind == rows.Final { // a final row is forgotten, but stays in its sum
		return nil
	}

	leave, enter := rows.Move(old, now)
	if leave != (rows.Delta{}) {
		send(k, g.deltas, old.Ref, leave.Encode())
	}
	if enter != (rows.Delta{}) {
		send(k, g.deltas, now.Ref, enter.Encode())
	}
	return nil
}

// foldDelta updates a group's sum, which is emitted at the end of the call. A group without rows is deleted.
func (g *regrouping) foldDelta(k *call.Key, record *kgo.Record) error {
	delta, err := rows.ParseDelta(record.Value)
	if err != nil {
		return err
	}

	// This member has taken its partition just before a deploy. It would count the row as outdated, and nothing would send it again.
	if max(delta.OldStamp, delta.NewStamp) > k.Recomputed() {
		return failure.Fatal(errors.New("stream: another version of the job computes the sums again; run only that version"))
	}

	group := k.State.(*rows.Group)
	*group = group.WithStamp(k.Recomputed())
	sum, err := g.sums.next(k, group.Sum)
	if err != nil {
		return err
	}

	// A delta with only outdated rows adds nothing. It still needs the running sum from above, whose Finish emits the new sum once the
	// last outdated row has left.
	delta = group.CountOutdated(delta)
	if delta.Old == "" && delta.New == "" {
		return nil
	}

	others := group.Without(delta.Old)
	if others.Rows == 0 { // the sum starts over from the zero value
		sum.value = nil
	}
	sum.value, err = g.sum(sum.value, others, delta)
	*group = others.With(delta.New)
	return err
}

func hasRows(k *call.Key) bool { return k.State.(*rows.Group).Rows > 0 }

// holdGroupSum implements sumKind.hold. A change of a held sum is pending, so that the complete sum is not taken for a rewrite.
func holdGroupSum(k *call.Key, sumBefore string) (shown string, stays bool) {
	group := k.State.(*rows.Group)
	wasHeld := group.IsHeld
	shown, stays = group.Hold(sumBefore)

	switch {
	case stays && !k.IsRewrite:
		setPending(k)
	case wasHeld && !stays:
		clearPending(k)
	}
	return shown, stays
}

func storeGroupSum(k *call.Key, sum string) {
	group := k.State.(*rows.Group)
	group.Sum = sum
	if group.Rows == 0 && group.Outdated == 0 {
		k.Delete()
	}
}

// sum applies a delta to the sum of a group from which its old row has been counted out.
func (g *regrouping) sum(sum any, others rows.Group, delta rows.Delta) (any, error) {
	old, oldErr := g.in.values.Decode(delta.Old)
	now, newErr := g.in.values.Decode(delta.New)
	sample, sampleErr := g.in.values.Decode(others.Samples[0])
	if err := cmp.Or(oldErr, newErr, sampleErr); err != nil {
		return nil, storedRowError(err)
	}

	// If the old row was the only one, the sum has already started over, and has nothing to take out.
	tried := now // so a mistake shows before the first row leaves
	if delta.Old != "" && others.Rows > 0 {
		sum = g.add(sum, old, -1)
		tried = old
	}
	if delta.New != "" {
		sum = g.add(sum, now, +1)
	}

	// The check that add is reversible needs another row of the group.
	if others.Samples[0] == "" {
		return sum, nil
	}
	return sum, rows.CheckReversible(g.add, sample, tried)
}

// storedRowError adds the remedy to the error for a row that a Regroup or JoinTables has stored, and can no longer decode.
func storedRowError(err error) error {
	if failure.SparesRecord(err) {
		return err
	}
	return fmt.Errorf("%w; if a field that a FromTable has gained is at fault, raise the step's stream.Revision, which checks all rows again", err)
}

// join adds the three steps of a JoinTables. The first subscribes each left row to its foreign key, the second answers with the
// right row, and the last joins the two.
func (op *tableOperation) join(right table, join func(left any, right pairSide) (any, bool)) table {
	j := op.job
	j.consumeAlso(right.usage, op.function)
	t := &tableJoin{tableOperation: op, right: right, combine: join}
	t.addFirst()

	sender := right.senderFor(op.name, "-table")
	match := j.newPart(op.name, "-match", definition.KindTableMatch, right.keys)
	t.subscriptions = match.addLink(t.first, leftSide, nil)
	match.awaitTable() // otherwise a left row could first be joined without a right row that is older
	right.link(sender, match, rightSide, false)
	nextPage := func(_ context.Context, k *call.Key, timer string) error {
		k.IsRewrite = timer == rewritePageTimer
		return t.answerPage(k)
	}
	match.setRowFold(call.Spec{Codec: parentState, Collections: declareAll([]flow.Collection{subscribers}), Timer: nextPage}, t.foldMatch)

	t.result = op.newResult(definition.KindTableJoin, op.in.values.Codec, right.values.Codec)
	t.result.keyCodec = op.in.keyCodec
	t.leftRows = op.in.addRowLink(t.first, t.result.step, leftSide)
	t.answers = right.addLink(match, t.result.step, rightSide)
	if t.first.source != nil { // it reads the left table's topic itself, so this is the first link with those rows
		t.result.step.rowSources[t.leftRows] = op.in.rowSource()
	}
	t.result.storesRows(func(state codecs.Pointer) string { return state.(*rows.Joined).Result })

	resultSpec := call.Spec{Codec: joinedState}
	resultSpec.Recompute = t.joinAgain
	t.result.step.setRowFold(resultSpec, t.foldJoined)
	return t.result
}

// tableJoin has the folds of a JoinTables. Package rows describes its steps.
type tableJoin struct {
	*tableOperation
	right, result table
	combine       func(left any, right pairSide) (any, bool)
	first         *step

	subscriptions, leftRows, answers string // links
}

// addFirst adds the first step. It reads a topic itself, except with a KeyCodec, whose failure in call.Spec.Key could not be retried,
// and with NewestWins.
func (t *tableJoin) addFirst() {
	topic := t.in.topic
	couldReadTopic := topic != nil && topic.hasNaturalKeys
	if couldReadTopic && !topic.newestWins {
		t.first = t.job.newPart(t.name, "-rows", definition.KindTableRows, t.in.keys)
		topic.connect(t.first)
		t.in.mapping.describe(t.first, topic.name)
		t.first.setRowFold(call.Spec{Codec: rowState, Key: topic.stateKey, TableSettings: call.TableSettings{RowReader: topic.rowReader(t.first, t.sendRow)}}, t.foldTopicRow)
		return
	}

	sender := t.in.senderFor(t.name, "-left")
	if couldReadTopic { // a step cannot replace its input, so a new one takes the place of that above
		t.first = t.job.newPart(t.name, "-newest-rows", definition.KindTableRows, t.in.keys)
		t.first.Replaces = t.name + "-rows"
		t.first.replacedSource = topic.name
	} else {
		t.first = t.job.newPart(t.name, "-rows", definition.KindTableRows, t.in.keys)
	}
	t.in.link(sender, t.first, "in", false)
	t.first.setPlaceFold(t.foldLinkedRow, nil)
}

// foldTopicRow is the fold of a first step that reads the left table's topic itself.
func (t *tableJoin) foldTopicRow(k *call.Key, record *kgo.Record) error {
	r, err := t.in.topic.take(t.first, k, record)
	if err != nil || r.key == nil { // without a key, the record has become a dead letter, and changes no row
		k.Unchanged()
		return err
	}
	if string(r.key) != k.KeyString() { // the row would be stored under the placeholder
		return fmt.Errorf("stream: decoding the key %.100q has given two results; if that can fail at times, do it in a TableTopic.KeyCodec", record.Key)
	}
	return t.sendRow(k, r)
}

func (t *tableJoin) sendRow(k *call.Key, r row) error {
	r, err := t.in.mapping.applyAll(r)
	if err != nil {
		return err
	}
	m, err := t.place(&r)
	if err == nil {
		t.sendLeft(k, m)
	}
	return err
}

func (t *tableJoin) foldLinkedRow(k *call.Key, change rows.Message) error {
	m, err := t.placeEncoded(k.Key(), change)
	if err == nil {
		t.sendLeft(k, m)
	}
	return err
}

// sendLeft moves a left row's subscription to its foreign key m.Ref, and sends the row to the last step. The ID 0 means no subscription.
func (t *tableJoin) sendLeft(k *call.Key, m rows.Message) {
	old := k.State.(*rows.Stored).Message
	unused := 1 + rand.Uint64N(replacingIDs-1) // a counter would restart after a deletion
	if t.first.Replaces != "" {
		unused += replacingIDs
	}
	now := rows.Resubscribe(old, m.Ref, unused)
	keepRow(k, now)

	if old != now && old.ID != 0 {
		sendMessage(k, t.subscriptions, old.Ref, rows.Message{Kind: rows.Deleted, ID: old.ID, Ref: k.KeyString()})
	}
	if old != now && now.ID != 0 {
		sendMessage(k, t.subscriptions, now.Ref, rows.Message{ID: now.ID, Ref: k.KeyString()})
	}
	sendMessage(k, t.leftRows, k.KeyString(), rows.Message{Kind: m.Kind, Origin: m.Origin, ID: now.ID, Value: m.Value})
}

// foldMatch is the fold of the second step, whose keys are the foreign keys. It takes a subscription or a change of the right row.
func (t *tableJoin) foldMatch(k *call.Key, record *kgo.Record) error {
	m, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}

	parent := k.State.(*rows.Parent)
	if record.Topic == t.subscriptions {
		if m.Kind == rows.Present && m.ID >= replacingIDs {
			if err := t.closeReplaced(k, m); err != nil {
				return err
			}
		}
		t.subscribe(k, m)
	} else {
		changed, err := parent.SetRight(m)
		if err != nil || !changed {
			k.Unchanged()
			return err
		}

		// The pages start over, and still owe some subscribers an earlier change.
		k.IsRewrite = k.IsRewrite && !k.HasTimer(pageTimer)
		if k.HasTimer(rewritePageTimer) {
			k.CancelTimer(rewritePageTimer)
		}
		if err := t.answerPage(k); err != nil {
			return err
		}
	}

	if parent.Right.Value == "" && subscribers.Of(k).Len() == 0 {
		k.Delete()
	}
	return nil
}

// subscribe opens or closes a subscription, and answers it.
func (t *tableJoin) subscribe(k *call.Key, m rows.Message) {
	entry, value := rows.SubscriberEntry(m)
	if m.Kind == rows.Present {
		subscribers.Of(k).Put(entry, value)
	} else {
		subscribers.Of(k).Delete(entry)
	}
	sendMessage(k, t.answers, m.Ref, k.State.(*rows.Parent).Answer(m))
}

const (
	pageBytes      = 1 << 20 // limits the answers of one call, which commit together
	answerOverhead = 256     // the memory of a record besides its key and value
)

// These timers continue the answers to a change, and those to a rewrite.
const (
	pageTimer        = "page"
	rewritePageTimer = "rewrite page"
)

// answerPage sends the right row to the next subscribers. If some remain, a timer continues at once.
func (t *tableJoin) answerPage(k *call.Key) error {
	parent := k.State.(*rows.Parent)
	timer := pageTimer
	if k.IsRewrite {
		timer = rewritePageTimer
	}

	room := pageBytes
	for entry, value := range subscribers.Of(k).From(parent.Next) {
		if room <= 0 {
			parent.Next = entry
			k.SetTimer(timer, k.Now())
			return nil
		}

		subscription, err := rows.ParseSubscriber(entry, value)
		if err != nil {
			return failure.Fatal(err) // a dead letter of the timer would drop the remaining answers
		}
		sendMessage(k, t.answers, subscription.Ref, parent.Answer(subscription))
		room -= answerOverhead + len(subscription.Ref) + len(parent.Right.Value)
	}
	parent.Next = ""
	return nil
}

// foldJoined is the fold of the last step. It takes a left row or an answer, in either order, and emits the result if that changes.
func (t *tableJoin) foldJoined(k *call.Key, record *kgo.Record) error {
	m, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}

	joined := k.State.(*rows.Joined)
	var pair rows.Pair
	var changed bool
	if record.Topic == t.answers {
		pair, changed = joined.SetAnswer(m)
	} else {
		pair, changed, err = joined.SetLeft(m)
	}
	if joined.IsEmpty() { // Delete takes effect when the call returns, so the result's deletion is still emitted
		k.Delete()
	}
	if !changed {
		return err
	}
	return t.updateResult(k, pair)
}

// joinAgain implements call.BackfillSettings.Recompute, with the rows that are stored beside the result.
func (t *tableJoin) joinAgain(k *call.Key) (err error) {
	joined := k.State.(*rows.Joined)
	before := joined.Result
	if pair, complete := joined.Current(); complete {
		err = t.updateResult(k, pair)
	} else {
		err = t.deleteUnreadableResult(k)
	}

	if joined.Result == before {
		k.Skip()
	}
	return err
}

// deleteUnreadableResult is joinAgain for a row that awaits its answer. No step could use a result of a form that the codec does not
// read, so that result is deleted until the answer arrives.
func (t *tableJoin) deleteUnreadableResult(k *call.Key) error {
	_, err := t.result.values.Decode(k.State.(*rows.Joined).Result)
	if err == nil || failure.SparesRecord(err) {
		return err
	}
	return t.updateResult(k, rows.Pair{})
}

// updateResult joins a pair, and emits the result if that changes.
func (t *tableJoin) updateResult(k *call.Key, pair rows.Pair) error {
	joined := k.State.(*rows.Joined)
	compute := func() error {
		value, present, err := t.joinEncoded(pair.Left, pair.Right)
		if err != nil {
			return err
		}

		result, err := t.result.update(k, joined.Result, value, present)
		if err == nil {
			joined.Result = result
		}
		return err
	}

	if pair.Left == "" { // a deletion has no old row, and its key may not last until the backfill
		clearPending(k)
		return compute()
	}
	return computeOrPostpone(k, compute)
}

// joinEncoded calls the user's join. "" stands for no row, and without a left row there is no result.
func (t *tableJoin) joinEncoded(left, right string) (value any, present bool, err error) {
	l, leftErr := t.in.values.Decode(left)
	r, rightErr := t.right.values.Decode(right)
	if err := cmp.Or(leftErr, rightErr); err != nil {
		return nil, false, storedRowError(err)
	}
	if left == "" {
		return nil, false, nil
	}

	value, present = t.combine(l, pairSide{r, right != ""})
	return value, present, nil
}
