package stream_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

// copyJob has only a source's step.
func copyJob() *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "visits", stream.Source[string]{}).To("out", nil, nil)
	return j
}

// setSourceOffset does what kafka-consumer-groups.sh --reset-offsets does.
func (s *site) setSourceOffset(at int64) {
	var offsets kadm.Offsets
	offsets.AddOffset("visits", 0, at, -1)
	require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, "j.source-visits", offsets))
}

func TestASourceWithOnlyOutputsSurvivesExpiredOffsets(t *testing.T) {
	tier.Long(t)
	for _, option := range []persistence.Option{nil, fromTheEnd, persistence.SharedTransactions(persistence.ShareAlways)} {
		atSite(t, 2, func(s *site) {
			m := s.start(copyJob(), option).ready()
			s.send("visits", 0, 0, "a")
			s.expect("a")
			m.stop()
			s.send("visits", 0, 0, "b")
			s.send("visits", 1, 0, "c")
			s.expireOffsets("j.source-visits")
			s.start(copyJob(), option)
			s.expect("a", "b", "c")
			require.NotContains(s, s.logged(), "mismatch")
		})
	}
}

// Neither the late event nor the watermarks change a state.
func TestExpiredOffsetsKeepTheTimeAndRepeatNoLateRecord(t *testing.T) {
	tier.Long(t)
	stores := func(string) []persistence.Option {
		return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
	}
	for step, config := range map[string]stream.Config{"minutes": {}, "direct": {StepOptions: stores}} {
		atSite(t, 1, func(s *site) {
			j := siteJob(config, step)
			s.send("visits", 0, 0, "a")
			s.send("visits", 0, 5, "a")
			m := s.start(j)
			s.expect(step + " a 1")
			s.send("visits", 0, 0, "late")
			time.Sleep(40 * time.Second)
			m.stop()
			processed, err := s.admin.FetchOffsets(s.Ctx, "j."+step)
			require.NoError(s, err)
			s.deleteRecords(processed.Offsets())
			s.expireOffsets(m.Description().Groups()...)
			s.send("visits", 0, 0, "late")
			s.send("visits", 0, 5, "a")
			s.send("visits", 0, 9, "a")
			s.start(j).ready()
			s.expect(step+" a 1", step+" a 2")
			require.Len(s, s.Read("j.late", 0), 2)
		})
	}
}

func TestABoundedRunStaysEndedWithoutItsOffsets(t *testing.T) {
	atSite(t, 1, func(s *site) {
		bounded := stream.Config{Bounded: true}
		s.runOnce(bounded)
		s.expireOffsets("j.source-visits", "j.sum")
		s.send("visits", 0, 1, "a")
		require.NoError(s, s.start(siteJob(bounded, "sum")).wait())
		s.expect("sum a 1")
	})
}

// In release 0.4, a step is a plain flow, like the one here.
func TestAPositionIsNotTrustedAfterAnOwnerThatStoresNone(t *testing.T) {
	atSite(t, 1, func(s *site) {
		first := stream.NewJob("j", stream.Config{Format: 1}) // a plain flow refuses format 2
		stream.From(first, "visits", stream.Source[string]{}).To("out", nil, nil)
		s.start(first).ready().stop()
		plain, err := flow.New(flow.Spec[[]byte]{Codec: flow.Bytes(), Fold: func(_ context.Context, k *flow.Key[[]byte], r *kgo.Record) error {
			k.Unchanged()
			k.Emit(&kgo.Record{Topic: "out", Value: r.Value})
			return nil
		}})
		require.NoError(s, err)
		module, err := persistence.New(s.options(persistence.SnapshotTopic("j.source-visits.state"), persistence.TransactionalIDPrefix("j.source-visits"),
			persistence.Kafka(kgo.ConsumerGroup("j.source-visits"), kgo.ConsumeTopics("visits")))...)
		require.NoError(s, err)
		go plain.Run(s.Ctx, module)
		s.send("visits", 0, 0, "a")
		s.expect("a")
		require.NoError(s, module.Close(s.Ctx))
		s.send("visits", 0, 0, "b")
		s.expireOffsets("j.source-visits")
		s.refuses(copyJob(), "--group j.source-visits --topic visits:0 ")
		s.setSourceOffset(1)
		s.start(copyJob())
		s.expect("a", "b")
	})
}

func TestASourceIsNeitherRewoundNorSkippedByAccident(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		j := siteJob(stream.Config{}, "sum")
		s.send("visits", 0, 0, "b")
		s.setSourceOffset(2)
		require.ErrorIs(s, s.start(j).wait(), persistence.OffsetAhead)
		s.setSourceOffset(0)
		s.refuses(j, "would count twice; stop all members, and delete the group's offsets")
		s.expireOffsets("j.source-visits")
		s.start(j)
		s.expect("sum a 1", "sum b 1")
	})
}

func TestTheEnvironmentCannotRebuildAStepWithALink(t *testing.T) {
	t.Setenv("PERSISTENCE_ON_MISMATCH", "OffsetMissing=Rebuild")
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		s.expireOffsets("j.source-visits")
		s.refuses(siteJob(stream.Config{}, "sum"), "start without the choice Rebuild")
	})
}

func TestASourceWithOnlyOutputsReadsARecreatedTopic(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.send("visits", 0, 0, "a", "b")
		m := s.start(copyJob())
		s.expect("a", "b")
		m.stop()
		s.expireOffsets("j.source-visits")
		s.deleteTopics("visits")
		s.CreateTopic("visits", 1, nil)
		s.producer = nil
		s.send("visits", 0, 0, "c")
		s.start(copyJob()).ready()
		s.expect("a", "b", "c")
	})
}

func TestASourceWithALinkContinuesInARecreatedTopicOnRequest(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		j := siteJob(stream.Config{}, "sum")
		s.expireOffsets("j.source-visits")
		s.deleteTopics("visits")
		s.CreateTopic("visits", 1, nil)
		s.producer = nil
		s.send("visits", 0, 0, "a")
		s.refuses(j, "delete topic j.source-visits.state, and set the offsets")
		require.NotContains(s, s.start(j).wait().Error(), "copy the snapshots")
		s.deleteTopics("j.source-visits.state")
		s.setSourceOffset(0)
		s.start(j).ready()
		s.expect("sum a 1", "sum a 2")
	})
}

// Without positions, as after release 0.4, a step's newest snapshot can be older than the purge.
func TestAStepWithoutAPositionCanAcceptAPurgedLink(t *testing.T) {
	atSite(t, 1, func(s *site) {
		s.runOnce(stream.Config{})
		j, snapshots := siteJob(stream.Config{RestoreDefinition: true}, "sum"), s.Read("j.sum.state", 0)
		m := s.start(j).ready()
		time.Sleep(time.Second)
		m.stop()
		s.deleteRecords(s.ends(siteLink))
		s.deleteTopics("j.sum.state")
		s.CreateTopic("j.sum.state", 1, map[string]string{"cleanup.policy": "compact"})
		require.NoError(s, s.Client().ProduceSync(s.Ctx, snapshots...).FirstErr())
		s.expireOffsets("j.sum")
		s.refuses(j, "Accept loses nothing")
		s.send("visits", 0, 0, "a")
		s.start(j, persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept))
		s.expect("sum a 1", "sum a 2")
	})
}

func TestARemovedSourceReturnsAtItsOldOffset(t *testing.T) {
	atSite(t, 1, func(s *site) {
		both := copyJob()
		stream.From(both, "clicks", stream.Source[string]{}).To("out", nil, nil)
		s.send("clicks", 0, 0, "a")
		m := s.start(both).ready()
		s.expect("a")
		m.stop()
		one := stream.NewJob("j", stream.Config{Removed: []string{"source-clicks"}})
		stream.From(one, "visits", stream.Source[string]{}).To("out", nil, nil)
		s.start(one).ready().stop()
		s.expireOffsets("j.source-clicks")
		s.send("clicks", 0, 0, "b")
		s.start(both)
		s.expect("a", "b")
	})
}

func TestASenderWithoutStateAndOffsetsDoesNotStartOver(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := asOfJob("j", "first", "rows")
		s.start(j).ready().stop()
		s.deleteRecords(s.ends("j.rows.state"))
		s.expireOffsets("j.rows")
		s.refuses(j, "run the job under a new name")
		s.start(asOfJob("k", "first", "rows")).ready()
	})
}

func TestATableInARecreatedTopicKeepsItsOldRowsUntilTheyAreDeleted(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{})
		addLength := func(sum int, word string, sign int) int { return sum + sign*len(word) }
		stream.Regroup("sum", wordTableOf(j, "visits"), byInitial, addLength).ToTopic("out")
		s.changeTable(0, "old=a1 kept=a22")
		m := s.start(j)
		s.expectRows(map[string]string{"a": "5"})
		m.stop()

		s.deleteTopics("visits")
		s.CreateTopic("visits", 1, nil)
		s.producer = nil
		s.changeTable(0, "kept=a333")
		err := s.start(j).wait()
		require.ErrorContains(s, err, "delete topic j.sum-table.state, and set the offsets of group j.sum-table")
		require.ErrorContains(s, err, "stay in the results; write tombstones for them")

		s.deleteTopics("j.sum-table.state")
		var start kadm.Offsets
		start.AddOffset("visits", 0, 0, -1)
		require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, "j.sum-table", start))
		s.start(j)
		s.expectRows(map[string]string{"a": "6"})
		s.produceAll(&kgo.Record{Topic: "visits", Key: []byte("old")})
		s.expectRows(map[string]string{"a": "4"})
	})
}

func TestAStepThatHasLostItsOffsetAndItsStateSaysWhatANewJobCosts(t *testing.T) {
	atSite(t, 1, func(s *site) {
		newJob := func(name string) *stream.Job {
			j := stream.NewJob(name, stream.Config{})
			forward := func(k *stream.Key[string, int, string], e stream.Event[string]) error {
				k.State++
				k.Emit(e.Value)
				return nil
			}
			first := stream.Fold("first", stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{})), forward, nil)
			stream.Fold("second", stream.By(first, func(v string) string { return v }), forward, nil, stream.AnyOrder()).To("out", nil, nil)
			return j
		}
		s.send("visits", 0, 0, "a")
		m := s.start(newJob("j"))
		s.expect("a")
		m.stop()

		s.expireOffsets("j.first")
		s.DeleteRecords("j.first.state", 0, s.End("j.first.state", 0))
		s.refuses(newJob("j"), "were deleted; run the job under a new name, which repeats its outputs")

		s.start(newJob("k"))
		s.expect("a", "a")
	})
}
