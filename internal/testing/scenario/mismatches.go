package scenario

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These scenarios make the committed offset, the snapshots and the input inconsistent, and test each
// Choice for the resulting Mismatch. The member folds each event once, by appending its value to its key's
// state.

// mismatchCase is one way to cause a mismatch, with the expected results.
type mismatchCase struct {
	mismatch persistence.Mismatch
	how      string // name suffix, if the mismatch has several cases
	// arrange causes the mismatch. It returns a backup of the earlier snapshots if repair needs one.
	arrange func(w *Env) []*kgo.Record
	// also lists other mismatches that arrange causes. They are accepted, except that OffsetMissing keeps
	// its default.
	also []persistence.Mismatch
	want map[persistence.Choice]outcome

	// remedy is the manual repair that the error describes. repair carries it out, and returns the options
	// for the next start.
	remedy   string
	repair   func(w *Env, e *persistence.MismatchError, backup []*kgo.Record) []persistence.Option
	repaired outcome
}

// outcome is the resume offset, the final state, and the events that were folded. Every case ends with one
// more event, with key c and value 9.
type outcome struct {
	resume    int64
	state     map[string]string
	processed string
}

type folded = map[string]string

func mismatchCases() []mismatchCase {
	const fail, accept, resume, rebuild = persistence.Fail, persistence.Accept, persistence.Resume, persistence.Rebuild
	const all = "a1 b1 a2 b2 a3 b3 c9"
	whole := folded{"a": "123", "b": "123", "c": "9"}
	six := []string{"a1", "b1", "a2", "b2", "a3", "b3"}
	return []mismatchCase{{
		mismatch: persistence.OffsetMissing,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			w.DeleteGroup()
			return nil
		},
		want:   map[persistence.Choice]outcome{fail: {}, resume: {6, whole, "c9"}, accept: {0, whole, "c9"}, rebuild: {0, whole, all}},
		remedy: "stop all members and set the group's offset to 6", repair: setOffset, repaired: outcome{6, whole, "c9"},
	}, {
		mismatch: persistence.OffsetAhead,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll("a1", "b1", "a2", "b2")
			w.events("a3", "b3")
			w.SetOffset(0, 5)
			return nil
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {5, folded{"a": "12", "b": "123", "c": "9"}, "b3 c9"}, resume: {4, whole, "a3 b3 c9"}, rebuild: {0, whole, all}},
		remedy: "stop all members and set the group's offset to 4", repair: setOffset, repaired: outcome{4, whole, "a3 b3 c9"},
	}, {
		mismatch: persistence.OffsetBehind,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			w.SetOffset(0, 1)
			return nil
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {1, whole, "c9"}, resume: {6, whole, "c9"}, rebuild: {0, whole, all}},
		remedy: "stop all members and set the group's offset to 6, and leave the choice at Accept", repair: setOffset, repaired: outcome{6, whole, "c9"},
	}, {
		mismatch: persistence.OffsetBelowInput,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll("a1", "b1")
			w.events("a2", "b2", "a3", "b3")
			w.DeleteRecords(w.Input, 0, 4)
			return nil
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {4, folded{"a": "13", "b": "13", "c": "9"}, "a3 b3 c9"}, rebuild: {4, folded{"a": "3", "b": "3", "c": "9"}, "a3 b3 c9"}},
		remedy: "write the lost events to the input again, if there is a copy, and start once with OnMismatch(OffsetBelowInput, Accept)",
		repair: func(w *Env, _ *persistence.MismatchError, _ []*kgo.Record) []persistence.Option {
			w.events("a2", "b2")
			return []persistence.Option{persistence.OnMismatch(persistence.OffsetBelowInput, accept)}
		},
		repaired: outcome{4, folded{"a": "132", "b": "132", "c": "9"}, "a3 b3 c9 a2 b2"},
	}, {
		mismatch: persistence.OffsetAboveInput,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			w.recreateInput()
			w.events("a7", "b8")
			return nil
		},
		also:   []persistence.Mismatch{persistence.OffsetMissing, persistence.InputRecreated, persistence.SourceAboveInput},
		want:   map[persistence.Choice]outcome{fail: {}, rebuild: {0, folded{"a": "7", "b": "8", "c": "9"}, "a7 b8 c9"}},
		remedy: withoutOrigin, repair: forgetOrigin(0), repaired: outcome{0, folded{"a": "1237", "b": "1238", "c": "9"}, "a7 b8 c9"},
	}, {
		mismatch: persistence.InputRecreated,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			w.recreateInput()
			w.events("a4", "b4", "a5", "b5", "a6", "b6", "a7")
			return nil
		},
		also: []persistence.Mismatch{persistence.OffsetMissing},
		want: map[persistence.Choice]outcome{fail: {}, accept: {6, folded{"a": "1237", "b": "123", "c": "9"}, "a7 c9"},
			rebuild: {0, folded{"a": "4567", "b": "456", "c": "9"}, "a4 b4 a5 b5 a6 b6 a7 c9"}},
		remedy: withoutOrigin, repair: forgetOrigin(0), repaired: outcome{0, folded{"a": "1234567", "b": "123456", "c": "9"}, "a4 b4 a5 b5 a6 b6 a7 c9"},
	}, {
		mismatch: persistence.InputRecreated, how: "AfterAToolHasSetTheOffset",
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			w.recreateInput()
			w.events("a4", "b4", "a5", "b5", "a6", "b6", "a7")
			w.SetOffset(0, 0)
			return nil
		},
		also: []persistence.Mismatch{persistence.OffsetBehind},
		want: map[persistence.Choice]outcome{fail: {}, accept: {0, folded{"a": "1237", "b": "123", "c": "9"}, "a7 c9"},
			rebuild: {0, folded{"a": "4567", "b": "456", "c": "9"}, "a4 b4 a5 b5 a6 b6 a7 c9"}},
		remedy: withoutOrigin, repair: forgetOrigin(0), repaired: outcome{0, folded{"a": "1234567", "b": "123456", "c": "9"}, "a4 b4 a5 b5 a6 b6 a7 c9"},
	}, {
		mismatch: persistence.SourceAboveInput,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			foreign := w.Records(0, "x", "from elsewhere")[0]
			foreign.Headers = format.AppendCommittable(format.NewHeaders(1).WithSource(nil, 50), 3, "")
			require.NoError(w, w.Admin.ProduceSync(w.Ctx, foreign).FirstErr())
			return nil
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {6, folded{"a": "123", "b": "123", "c": "9", "x": "from elsewhere"}, "c9"}, rebuild: {0, whole, all}},
		remedy: withoutOrigin, repair: forgetOrigin(6), repaired: outcome{6, folded{"a": "123", "b": "123", "c": "9", "x": "from elsewhere"}, "c9"},
	}, {
		mismatch: persistence.SnapshotsTruncated,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			backup := w.Read(w.State, 0)
			w.Recreate(w.State)
			w.copyTo(w.State, backup[:2])
			return backup
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {6, folded{"a": "1", "b": "1", "c": "9"}, "c9"}, resume: {2, whole, "a2 b2 a3 b3 c9"}, rebuild: {0, whole, all}},
		remedy: fromBackup, repair: restore, repaired: outcome{6, whole, "c9"},
	}, {
		mismatch: persistence.SnapshotsTruncated, how: "InALongerRecreatedTopic",
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			backup := w.Read(w.State, 0)
			end := w.End(w.State, 0)
			w.Recreate(w.State)
			for w.End(w.State, 0) <= end {
				w.Put("x", "from elsewhere")
			}
			return backup
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {6, folded{"c": "9", "x": "from elsewhere"}, "c9"}, rebuild: {0, whole, all}},
		remedy: fromBackup, repair: restore, repaired: outcome{6, whole, "c9"},
	}, {
		mismatch: persistence.SnapshotsEmptied,
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			w.Settle()
			backup := w.Read(w.State, 0)
			w.DeleteRecords(w.State, 0, w.End(w.State, 0))
			return backup
		},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {6, folded{"c": "9"}, "c9"}, resume: {0, whole, all}, rebuild: {0, whole, all}},
		remedy: fromBackup, repair: restore, repaired: outcome{6, whole, "c9"},
	}, {
		mismatch: persistence.SnapshotsEmptied, how: "AfterAToolHasSetTheOffset",
		arrange: func(w *Env) []*kgo.Record {
			w.foldAll(six...)
			backup := w.Read(w.State, 0)
			w.SetOffset(0, 6)
			w.Recreate(w.State)
			return backup
		},
		also:   []persistence.Mismatch{persistence.OffsetBehind},
		want:   map[persistence.Choice]outcome{fail: {}, accept: {6, folded{"c": "9"}, "c9"}, resume: {0, whole, all}, rebuild: {0, whole, all}},
		remedy: fromBackup, repair: restore, repaired: outcome{6, whole, "c9"},
	}}
}

func setOffset(w *Env, e *persistence.MismatchError, _ []*kgo.Record) []persistence.Option {
	w.SetOffset(0, e.Committable)
	return nil
}

const fromBackup = "stop all members, recreate the snapshot topic from a backup of its committed records, headers included, and delete the group's offsets"

func restore(w *Env, _ *persistence.MismatchError, backup []*kgo.Record) []persistence.Option {
	w.Recreate(w.State)
	w.copyTo(w.State, backup)
	offsets := make(kadm.TopicsSet)
	offsets.Add(w.Input, 0)
	w.Eventually("the offsets are deleted", func() bool {
		rs, err := kadm.NewClient(w.Admin).DeleteOffsets(w.Ctx, w.Group, offsets)
		return err == nil && rs.Error() == nil
	})
	return nil
}

const withoutOrigin = "stop all members, copy the snapshots to a new snapshot topic without the headers flow.sources and persistence.*, and set the group's offsets to the first events that are not in the snapshots; the header persistence.kind must stay"

func forgetOrigin(next int64) func(*Env, *persistence.MismatchError, []*kgo.Record) []persistence.Option {
	return func(w *Env, _ *persistence.MismatchError, _ []*kgo.Record) []persistence.Option {
		all := w.Read(w.State, 0)
		for _, r := range all {
			r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool {
				return strings.HasPrefix(h.Key, "persistence.") && h.Key != "persistence.kind"
			})
		}
		w.State += "-new"
		w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact"})
		w.copyTo(w.State, all)
		w.SetOffset(0, next)
		return nil
	}
}

// copyTo writes records without a transaction, and so without markers.
func (w *Env) copyTo(topic string, all []*kgo.Record) {
	w.Helper()
	for _, r := range all {
		w.Eventually("the leader knows the topic", func() bool {
			err := w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: topic, Key: r.Key, Value: r.Value, Headers: r.Headers}).FirstErr()
			if !errors.Is(err, kerr.UnknownTopicID) {
				require.NoError(w, err)
			}
			return err == nil
		})
	}
}

var reconciliationScenarios = []Scenario{
	{Name: "ARefusedPartitionDoesNotStopTheOthers", Run: oneRefusedPartition, Partitions: 4},
	{Name: "ANewServiceCanStartAtAManuallySetOffset", Run: startAtManualOffset},
	{Name: "ATopicThatNeverHeldSnapshotsCanBeRecreated", Run: recreateUnusedTopic},
	{Name: "LostSnapshotsNeedToBeAcceptedOnlyOnce", Run: acceptedOnce},
	{Name: "AStatelessServiceAcceptsAManuallySetOffset", Run: statelessManualOffset},
}

// One input partition ends below its committed offset, and is refused. The others are served, and so is
// this one once its log has grown to that offset.
func oneRefusedPartition(w *Env) {
	w.Produce(2, "1", "2")
	w.SetOffset(2, 3)
	m := w.Start(false, persistence.OnMismatch(persistence.OffsetAboveInput, persistence.Refuse),
		persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
	for id, o := range m.OwnAll(3) {
		require.NotEqualValues(w, 2, id)
		require.NoError(w, o.Write(w.Ctx, snapshots("k", "1")...))
	}
	var refused error
	w.Eventually("the partition is refused", func() bool {
		_, refused = m.Module.Partition(2)
		return errors.Is(refused, persistence.OffsetAboveInput)
	})
	var mismatch *persistence.MismatchError
	require.ErrorAs(w, refused, &mismatch)
	require.EqualValues(w, 2, mismatch.Partition)
	h := m.Module.Health()
	require.Equal(w, persistence.StageRefused, h.Partitions[2].Stage)
	require.ErrorIs(w, h.Partitions[2].Err, persistence.OffsetAboveInput)
	require.NoError(w, h.Alive())
	require.EqualValues(w, 3, w.Committed(2).Offset, "nothing was changed")

	w.Produce(2, "3", "4")
	o := m.Own()
	require.EqualValues(w, 2, o.ID())
	require.Equal(w, "4", string(o.Events(w, 1)[0].Value))
	require.NoError(w, o.Write(w.Ctx, snapshots("k", "1")...))
	require.NoError(w, m.Stop())
}

// A new service with a manually set offset looks like a service that has lost its snapshots, so the
// operator must accept the mismatch once.
func startAtManualOffset(w *Env) {
	w.events("a1", "b1", "a2")
	w.SetOffset(0, 2)
	_, err := w.fold()
	require.ErrorIs(w, err, persistence.SnapshotsEmptied)
	require.ErrorContains(w, err, "OnMismatch(SnapshotsEmptied, Accept) continues at the group's offset with any remaining snapshots")
	require.ErrorContains(w, err, "which is correct for a service that has had none")
	got, err := w.fold(persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
	require.ErrorIs(w, err, kit.ErrDone)
	require.Equal(w, outcome{2, folded{"a": "2"}, "a2"}, got)
	_, err = w.fold()
	require.ErrorIs(w, err, kit.ErrDone)
}

// Events that wrote no snapshot advance the offset, and recreating the snapshot topic then loses nothing.
func recreateUnusedTopic(w *Env) {
	w.Produce(0, "1", "2")
	m := w.Start(false)
	o := m.Own()
	require.NoError(w, o.Advance(o.Events(w, 2)[1]))
	require.NoError(w, m.Stop())
	w.Recreate(w.State)
	m = w.Start(false)
	require.EqualValues(w, 2, m.Own().Resume())
	require.NoError(w, m.Stop())
}

// The acceptance is remembered even if no snapshot has been written since.
func acceptedOnce(w *Env) {
	w.foldAll("a1", "b1")
	w.Settle()
	w.DeleteRecords(w.State, 0, w.End(w.State, 0))
	m := w.Start(false, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
	require.EqualValues(w, 2, m.Own().Resume())
	require.NoError(w, m.Stop())
	m = w.Start(false)
	require.EqualValues(w, 2, m.Own().Resume())
	require.NoError(w, m.Stop())

	w.foldAll("a2")
	w.Settle()
	w.DeleteRecords(w.State, 0, w.End(w.State, 0))
	require.ErrorIs(w, w.Start(false).Wait(), persistence.SnapshotsEmptied)
}

// Without snapshots, the offset only has to be within the input's log.
func statelessManualOffset(w *Env) {
	w.Produce(0, "1", "2", "3")
	w.SetOffset(0, 100)
	without := []persistence.Option{persistence.SnapshotTopic(""), persistence.Stateless()}
	resumed := func() (at int64, err error) {
		err = w.Handle(func(_ context.Context, p *persistence.Partition) error {
			at = p.Resume()
			return kit.ErrDone
		}, nil, without...).Wait()
		return at, err
	}
	_, err := resumed()
	require.ErrorIs(w, err, persistence.OffsetAboveInput)
	require.ErrorContains(w, err, "stop all members and set the group's offset to the next event to process.\nOr")
	require.NotContains(w, err.Error(), "snapshot")
	w.SetOffset(0, 2)
	at, err := resumed()
	require.ErrorIs(w, err, kit.ErrDone)
	require.EqualValues(w, 2, at)
}

func mismatchScenarios() (all []Scenario) {
	for _, d := range mismatchCases() {
		for _, choice := range slices.Sorted(maps.Keys(d.want)) { // Half needs the same order in every process
			want := d.want[choice]
			all = append(all, Scenario{Name: fmt.Sprintf("%v%sIsDecidedBy%v", d.mismatch.String(), d.how, choice), Run: func(w *Env) { d.run(w, choice, want) }})
		}
		all = append(all, Scenario{Name: fmt.Sprintf("%v%sIsDecidedByRefuse", d.mismatch.String(), d.how), Run: d.refuse})
	}
	return append(all, reconciliationScenarios...)
}

func (d mismatchCase) run(w *Env, choice persistence.Choice, want outcome) {
	backup := d.arrange(w)
	w.events("c9")
	committed := w.Committed(0)

	reported := make(map[persistence.Mismatch]*persistence.MismatchError)
	chosen := make(map[persistence.Mismatch]persistence.Choice)
	opts := []persistence.Option{
		persistence.OnMismatch(d.mismatch, choice),
		persistence.WithTrace(persistence.Trace{Mismatch: func(i persistence.MismatchInfo) { reported[i.Mismatch], chosen[i.Mismatch] = i.MismatchError, i.Choice }}),
	}
	if choice != persistence.Fail {
		opts = append(opts, d.acceptOthers()...)
	}
	got, err := w.fold(opts...)
	require.Equal(w, choice, chosen[d.mismatch], "%v", chosen)
	for m := range reported {
		require.Contains(w, append(d.also, d.mismatch), m)
	}
	if choice == persistence.Fail {
		require.ErrorIs(w, err, d.mismatch)
		require.ErrorContains(w, err, d.mismatch.String())
		require.ErrorContains(w, err, d.remedy)
		require.Equal(w, committed.Offset, w.Committed(0).Offset, "nothing was changed")
		want = d.repaired
		got, err = w.fold(d.repair(w, reported[d.mismatch], backup)...)
	}
	require.ErrorIs(w, err, kit.ErrDone)
	require.Equal(w, want, got)

	found, err := inspect.Service{Client: w.Admin, Group: w.Group, Input: w.Input, Snapshots: w.State}.Inspect(w.Ctx)
	require.NoError(w, err)
	if choice == persistence.Accept && d.mismatch == persistence.SourceAboveInput {
		require.Equal(w, []persistence.Mismatch{d.mismatch}, kit.Mismatches(found[0]), "accepting this mismatch does not remove it")
		return
	}
	require.Empty(w, kit.Mismatches(found[0]), "no mismatch remains")
	again, err := w.fold()
	require.ErrorIs(w, err, kit.ErrDone)
	require.Equal(w, want.state, again.state)
}

func (d mismatchCase) acceptOthers() (opts []persistence.Option) {
	for _, m := range d.also {
		if m != persistence.OffsetMissing {
			opts = append(opts, persistence.OnMismatch(m, persistence.Accept))
		}
	}
	return opts
}

// refuse checks that with Refuse the member keeps running without the partition, and changes nothing.
func (d mismatchCase) refuse(w *Env) {
	d.arrange(w)
	committed, end := w.Committed(0), w.End(w.State, 0)
	m := w.Start(false, append(d.acceptOthers(), persistence.OnMismatch(d.mismatch, persistence.Refuse))...)
	w.Eventually("the partition is refused", func() bool {
		_, err := m.Module.Partition(0)
		return errors.Is(err, d.mismatch)
	})
	require.NoError(w, m.Module.Health().Alive())
	require.NoError(w, m.Stop())
	require.Equal(w, committed, w.Committed(0))
	require.Equal(w, end, w.End(w.State, 0))
}

// recreateInput recreates the input topic, and waits until Kafka has deleted the group's offsets with it.
func (w *Env) recreateInput() {
	w.Helper()
	w.Recreate(w.Input)
	w.Eventually("the group's offset is gone", func() bool { return w.Committed(0).Offset < 0 })
}

// events produces events: the first character is the key, the rest the value.
func (w *Env) events(es ...string) {
	w.Helper()
	for _, e := range es {
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte(e[:1]), Value: []byte(e[1:])}).FirstErr())
	}
}

// foldAll produces events and folds them.
func (w *Env) foldAll(es ...string) {
	w.Helper()
	w.events(es...)
	_, err := w.fold()
	require.ErrorIs(w, err, kit.ErrDone)
}

// fold runs a member until it has folded everything that is in the input's only
// partition.
func (w *Env) fold(opts ...persistence.Option) (outcome, error) {
	w.Helper()
	end := w.End(w.Input, 0)
	result := outcome{state: make(folded)}
	var processed []string
	err := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		result.resume = p.Resume()
		state, err := kit.RecoverStates(ctx, p)
		if err != nil {
			return err
		}
		for next := result.resume; next < end; {
			events, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, e := range events {
				next = e.Offset + 1
				batch := persistence.Batch{Through: e}
				if s, ok := state[string(e.Key)]; !ok || e.Offset > s.SourceOffset {
					s.Key, s.Value, s.SourceOffset = e.Key, append(s.Value, e.Value...), e.Offset
					state[string(e.Key)] = s
					batch.Snapshots = []persistence.Snapshot{s}
					processed = append(processed, string(e.Key)+string(e.Value))
				}
				if err := p.Apply(ctx, batch); err != nil {
					return err
				}
			}
		}
		for k, s := range state {
			result.state[k] = string(s.Value)
		}
		return kit.ErrDone
	}, nil, opts...).Wait()
	result.processed = strings.Join(processed, " ")
	return result, err
}
