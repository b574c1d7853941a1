package links

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

const sourceGroup = "j.source-visits"

func sourceOffsets(s *streamtest.Cluster) kadm.Offsets {
	fetched, err := s.Kadm.FetchOffsets(s.Ctx, sourceGroup)
	require.NoError(s, err)
	return fetched.Offsets()
}

func TestASourceWithOnlyOutputsSurvivesExpiredOffsets(t *testing.T) {
	tier.Long(t)
	for _, option := range []persistence.Option{nil, streamtest.FromTheEnd, persistence.SharedTransactions(persistence.ShareAlways)} {
		streamtest.Run(t, 2, func(s *streamtest.Cluster) {
			m := s.StartJob(streamtest.CopyJob(), option).AwaitReady()
			s.Send("visits", 0, 0, "a")
			s.Expect("a")
			m.Stop()
			s.Send("visits", 0, 0, "b")
			s.Send("visits", 1, 0, "c")
			s.ExpireOffsets(sourceGroup)
			s.StartJob(streamtest.CopyJob(), option)
			s.Expect("a", "b", "c")
			require.NotContains(s, s.Logged(), "mismatch")
		})
	}
}

// Kafka can commit a transaction's records and lose its offsets, for example if it skips the marker in __consumer_offsets.
func TestASourceRepeatsNothingIfItsLastOffsetCommitIsLost(t *testing.T) {
	copies := []string{"a", "b", "c"}
	for name, c := range map[string]struct {
		job    func() *stream.Job
		option persistence.Option
		want   []string
	}{
		"an output": {streamtest.CopyJob, nil, copies},
		"a link":    {func() *stream.Job { return streamtest.VisitJob(stream.Config{}, "sum") }, nil, []string{"sum a 1", "sum b 1", "sum c 1"}},

		"OffsetMissing=Fail":    {streamtest.CopyJob, persistence.OnMismatch(persistence.OffsetMissing, persistence.Fail), copies},
		"OffsetMissing=Rebuild": {streamtest.CopyJob, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild), copies},
		"the whole log is read": {streamtest.CopyJob, persistence.OnMismatch(persistence.SourceAboveInput, persistence.Refuse), copies},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				process := func(visit string, results int) {
					s.Send("visits", 0, 0, visit)
					m := s.StartJob(c.job(), c.option)
					s.Expect(c.want[:results]...)
					m.Stop()
				}
				process("a", 1)
				earlier := sourceOffsets(s)
				process("b", 2)

				require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, sourceGroup, earlier))
				process("c", 3)

				require.Contains(s, s.Logged(), "resuming after that transaction")
			})
		})
	}
}

// A partition's first shared transaction amends the log end in its offsets, but not in its position record. That record then has
// the same end as the commit before it.
func TestASourceRepeatsNothingIfItsFirstSharedCommitIsLost(t *testing.T) {
	const partitions = 8
	streamtest.Run(t, partitions, func(s *streamtest.Cluster) {
		var want []string
		processInFirst := func(count int32) {
			var records []*kgo.Record
			for p := range count {
				visit := fmt.Sprint("visit-", len(want))
				want = append(want, visit)
				records = append(records, &kgo.Record{Topic: "visits", Partition: p, Timestamp: s.Epoch, Value: fmt.Appendf(nil, "%q", visit)})
			}
			s.ProduceAll(records...)
			s.Expect(want...)
		}

		m := s.StartJob(streamtest.CopyJob()).AwaitReady()
		time.Sleep(5 * time.Second) // the claims must not count as commits that partitions make together
		processInFirst(partitions)
		processInFirst(partitions)
		processInFirst(1) // partition 0 returns to its own producer
		processInFirst(1)
		earlier := sourceOffsets(s)
		processInFirst(partitions)

		stopWithoutFinalCommit(s, m)
		require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, sourceGroup, earlier))
		s.StartJob(streamtest.CopyJob())
		processInFirst(partitions)
	})
}

// stopWithoutFinalCommit leaves the topics and the offsets as a crash would.
func stopWithoutFinalCommit(s *streamtest.Cluster, m *streamtest.Member) {
	var hasStopped atomic.Bool
	s.Fake.ControlKey(kmsg.TxnOffsetCommit.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		s.Fake.KeepControl()
		if hasStopped.Load() {
			return nil, nil, false
		}
		return nil, kerr.NetworkException, true
	})

	m.Cancel()
	_ = m.Wait() // it may report the failed commit
	hasStopped.Store(true)
}

// Until compaction, the state topic also has the higher positions from before the rewind.
func TestARewindContinuesAfterItsOffsetHasExpired(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a", "b")
		m := s.StartJob(streamtest.CopyJob())
		s.Expect("a", "b")
		m.Stop()

		s.SetSourceOffset(0)
		failing := stream.NewJob("j", stream.Config{})
		stream.From(failing, "visits", stream.Source[string]{}).Filter(func(string) bool { panic("a bad deploy") }).To("out", nil, nil)
		require.ErrorContains(s, s.StartJob(failing).Wait(), "a bad deploy")
		s.ExpireOffsets(sourceGroup)

		s.StartJob(streamtest.CopyJob())
		s.Expect("a", "b", "a", "b")
	})
}

// A source with a link cannot be rewound, but it can gain the link during a rewind.
func TestARewindContinuesAfterItsSourceHasGainedALink(t *testing.T) {
	for _, fault := range []string{"the commit is lost", "the offset expires"} {
		t.Run(fault, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				newJob := func(hasLink bool, onVisit func()) *stream.Job {
					j := stream.NewJob("j", stream.Config{})
					visits := stream.From(j, "visits", stream.Source[string]{}).Filter(func(string) bool {
						onVisit()
						return true
					})
					visits.To("clicks", nil, nil)
					if hasLink {
						forward := func(k *stream.Key[string, int, string], e stream.Event[string]) error {
							k.Emit(e.Value)
							return nil
						}
						stream.Fold("sum", streamtest.ByValue(visits), forward, nil, stream.AnyOrder()).To("out", nil, nil)
					}
					return j
				}

				var visits []string
				for i := range 40 {
					visits = append(visits, fmt.Sprint("visit-", i))
				}
				s.Send("visits", 0, 0, visits...)
				m := s.StartJob(newJob(false, func() {}))
				s.AwaitRecords("clicks", len(visits))
				m.Stop()

				s.SetSourceOffset(0)
				require.ErrorContains(s, s.StartJob(newJob(false, func() { panic("a bad deploy") })).Wait(), "a bad deploy")
				rewound := sourceOffsets(s)

				// A visit takes a second of virtual time, so that the member stops in the middle of the rewind.
				m = s.StartJob(newJob(true, func() { time.Sleep(time.Second) }))
				s.Await("an output", func() bool { return len(s.Outputs()) > 0 })
				m.Stop()
				require.Less(s, sourceOffsets(s)["visits"][0].At, int64(len(visits)))

				if fault == "the commit is lost" {
					require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, sourceGroup, rewound))
				} else {
					s.ExpireOffsets(sourceGroup)
				}
				s.StartJob(newJob(true, func() {}))
				s.Expect(visits...)
			})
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
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := streamtest.VisitJob(config, step)
			s.Send("visits", 0, 0, "a")
			s.Send("visits", 0, 5, "a")
			m := s.StartJob(j)
			s.Expect(step + " a 1")
			s.Send("visits", 0, 0, "late")
			time.Sleep(40 * time.Second)
			m.Stop()
			processed, err := s.Kadm.FetchOffsets(s.Ctx, "j."+step)
			require.NoError(s, err)
			s.DeleteRecordsBefore(processed.Offsets())
			s.ExpireOffsets(m.Description().Groups()...)
			s.Send("visits", 0, 0, "late")
			s.Send("visits", 0, 5, "a")
			s.Send("visits", 0, 9, "a")
			s.StartJob(j).AwaitReady()
			s.Expect(step+" a 1", step+" a 2")
			require.Len(s, s.Read("j.late", 0), 2)
		})
	}
}

func TestABoundedRunStaysEndedWithoutItsOffsets(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		bounded := stream.Config{Bounded: true}
		s.CountOneVisit(bounded)
		s.ExpireOffsets(sourceGroup, "j.sum")
		s.Send("visits", 0, 1, "a")
		require.NoError(s, s.StartJob(streamtest.VisitJob(bounded, "sum")).Wait())
		s.Expect("sum a 1")
	})
}

// A plain flow leaves what a step without positions has stored.
func TestAPositionIsNotTrustedAfterAnOwnerThatStoresNone(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		first := stream.NewJob("j", stream.Config{})
		stream.From(first, "visits", stream.Source[string]{}).To("out", nil, nil)
		s.StartJob(first).AwaitReady().Stop()
		plain, err := flow.New(flow.Spec[[]byte]{Codec: flow.Bytes(), Fold: func(_ context.Context, k *flow.Key[[]byte], r *kgo.Record) error {
			k.Unchanged()
			k.Emit(&kgo.Record{Topic: "out", Value: r.Value})
			return nil
		}})
		require.NoError(s, err)
		newModule := func() *persistence.Module {
			module, err := persistence.New(s.MemberOptions(persistence.SnapshotTopic("j.source-visits.state"), persistence.TransactionalIDPrefix(sourceGroup),
				persistence.Kafka(kgo.ConsumerGroup(sourceGroup), kgo.ConsumeTopics("visits")))...)
			require.NoError(s, err)
			return module
		}
		refused := newModule()
		go plain.Run(s.Ctx, refused)
		s.Await("a refusal", func() bool {
			partitions := refused.Health().Partitions
			return len(partitions) > 0 && strings.Contains(fmt.Sprint(partitions[0].Err), "the partition belongs to a step of a job")
		})
		require.NoError(s, refused.Close(s.Ctx))

		s.LabelAsFormat1("source-visits")
		module := newModule()
		go plain.Run(s.Ctx, module)
		s.Send("visits", 0, 0, "a")
		s.Expect("a")
		require.NoError(s, module.Close(s.Ctx))
		s.Send("visits", 0, 0, "b")
		s.ExpireOffsets(sourceGroup)
		s.RequireRefusal(streamtest.CopyJob(), "--group j.source-visits --topic visits:0 ")
		s.SetSourceOffset(1)
		s.StartJob(streamtest.CopyJob())
		s.Expect("a", "b")
	})
}

func TestASourceIsNeitherRewoundNorSkippedByAccident(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		j := streamtest.VisitJob(stream.Config{}, "sum")
		s.Send("visits", 0, 0, "b")
		s.SetSourceOffset(2)
		require.ErrorIs(s, s.StartJob(j).Wait(), persistence.OffsetAhead)
		s.SetSourceOffset(0)
		s.RequireRefusal(j, "would count twice; stop all members, and delete the group's offsets")
		s.ExpireOffsets(sourceGroup)
		s.StartJob(j)
		s.Expect("sum a 1", "sum b 1")
	})
}

// moveKeepingMetadata sets the source's offset as a program does that fetches the commit, changes its offset and commits it again.
func moveKeepingMetadata(s *streamtest.Cluster, offset int64) {
	commit := sourceOffsets(s)["visits"][0]
	commit.At = offset
	require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, sourceGroup, kadm.OffsetsList{commit}.Offsets()))
}

func TestASourceWithALinkRefusesARewindThatKeepsTheMetadata(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		j := streamtest.VisitJob(stream.Config{}, "sum")
		s.Send("visits", 0, 0, "b")

		moveKeepingMetadata(s, 0)
		s.RequireRefusal(j, "would count twice; stop all members, and delete the group's offsets")

		s.ExpireOffsets(sourceGroup)
		s.StartJob(j)
		s.Expect("sum a 1", "sum b 1")
	})
}

func TestASourceRefusesASkipThatKeepsTheMetadataUntilItIsUndone(t *testing.T) {
	for _, processed := range []int64{0, 1} {
		t.Run(fmt.Sprint("from offset ", processed), func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				j := streamtest.VisitJob(stream.Config{}, "sum")
				want := []string{"sum b 1"}
				if processed > 0 {
					s.CountOneVisit(stream.Config{})
					want = append(want, "sum a 1")
				} else {
					s.StartJob(j).AwaitReady().Stop()
				}
				s.Send("visits", 0, 0, "b")

				moveKeepingMetadata(s, processed+1)
				require.ErrorIs(s, s.StartJob(j).Wait(), persistence.OffsetAhead)

				moveKeepingMetadata(s, processed)
				s.StartJob(j)
				s.Expect(want...)
			})
		})
	}
}

func TestKeptMetadataRevealsARewindToAnOlderBackup(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		const stateTopic = sourceGroup + ".state"
		s.CountOneVisit(stream.Config{})
		backup := s.Read(stateTopic, 0)

		j := streamtest.VisitJob(stream.Config{}, "sum")
		s.Send("visits", 0, 0, "b")
		m := s.StartJob(j)
		s.Expect("sum a 1", "sum b 1")
		m.Stop()

		s.DeleteTopics(stateTopic)
		s.CreateTopic(stateTopic, 1, map[string]string{"cleanup.policy": "compact"})
		require.NoError(s, s.Client().ProduceSync(s.Ctx, backup...).FirstErr())
		moveKeepingMetadata(s, 1)

		s.RequireRefusal(j, "the events before 2 have reached downstream steps")
	})
}

func TestASourceWithOnlyOutputsFollowsARewindThatKeepsTheMetadata(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a", "b")
		m := s.StartJob(streamtest.CopyJob())
		s.Expect("a", "b")
		m.Stop()

		moveKeepingMetadata(s, 1)
		s.StartJob(streamtest.CopyJob())
		s.Expect("a", "b", "b")
		require.Contains(s, s.Logged(), "OffsetBehind", "fencectl relies on this mismatch to refuse the partition")
	})
}

// Between runs, an operator lowers the source's offset or deletes it, and follows the advice of a refusal.
func TestEachVisitCountsOnceAfterRandomRewinds(t *testing.T) {
	for seed := range faketest.Seeds(8) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				random := rand.New(rand.NewPCG(seed, 0))
				j := streamtest.VisitJob(stream.Config{}, "sum")
				sharing := faketest.Pick(random, nil, persistence.SharedTransactions(persistence.ShareAlways))

				var want []string
				for range 5 {
					for range 1 + random.IntN(3) {
						s.Send("visits", 0, 0, "a")
						want = append(want, fmt.Sprint("sum a ", len(want)+1))
					}
					m := s.StartJob(j, sharing)
					s.Expect(want...)
					m.Stop()

					lower := random.Int64N(int64(len(want)))
					switch faketest.Pick(random, "nothing", "delete", "reset", "keep the metadata") {
					case "nothing":
						continue
					case "reset":
						s.SetSourceOffset(lower)
						s.RequireRefusal(j, "would count twice")
					case "keep the metadata":
						moveKeepingMetadata(s, lower)
						s.RequireRefusal(j, "would count twice")
					}
					s.ExpireOffsets(sourceGroup)
				}
			})
		})
	}
}

func TestTheEnvironmentCannotRebuildAStepWithALink(t *testing.T) {
	t.Setenv("PERSISTENCE_ON_MISMATCH", "OffsetMissing=Rebuild")
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		s.ExpireOffsets(sourceGroup)
		s.RequireRefusal(streamtest.VisitJob(stream.Config{}, "sum"), "start without the choice Rebuild")
	})
}

func TestASourceWithOnlyOutputsReadsARecreatedTopic(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a", "b")
		m := s.StartJob(streamtest.CopyJob())
		s.Expect("a", "b")
		m.Stop()
		s.ExpireOffsets(sourceGroup)
		s.DeleteTopics("visits")
		s.CreateTopic("visits", 1, nil)
		s.Producer = nil
		s.Send("visits", 0, 0, "c")
		s.StartJob(streamtest.CopyJob()).AwaitReady()
		s.Expect("a", "b", "c")
	})
}

func TestASourceWithALinkContinuesInARecreatedTopicOnRequest(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		j := streamtest.VisitJob(stream.Config{}, "sum")
		s.ExpireOffsets(sourceGroup)
		s.DeleteTopics("visits")
		s.CreateTopic("visits", 1, nil)
		s.Producer = nil
		s.Send("visits", 0, 0, "a")
		s.RequireRefusal(j, "delete topic j.source-visits.state, and set the offsets")
		require.NotContains(s, s.StartJob(j).Wait().Error(), "copy the snapshots")
		s.DeleteTopics("j.source-visits.state")
		s.SetSourceOffset(0)
		s.StartJob(j).AwaitReady()
		s.Expect("sum a 1", "sum a 2")
	})
}

// Without positions, a step's newest snapshot can be older than the purge.
func TestAStepWithoutAPositionCanAcceptAPurgedLink(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CountOneVisit(stream.Config{})
		j, snapshots := streamtest.VisitJob(stream.Config{RestoreDefinition: true}, "sum"), s.Read("j.sum.state", 0)
		m := s.StartJob(j).AwaitReady()
		time.Sleep(time.Second)
		m.Stop()
		s.DeleteRecordsBefore(s.Ends(streamtest.SumLink))
		s.DeleteTopics("j.sum.state")
		s.CreateTopic("j.sum.state", 1, map[string]string{"cleanup.policy": "compact"})
		require.NoError(s, s.Client().ProduceSync(s.Ctx, snapshots...).FirstErr())
		s.ExpireOffsets("j.sum")
		s.RequireRefusal(j, "Accept loses nothing")
		s.Send("visits", 0, 0, "a")
		s.StartJob(j, persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept))
		s.Expect("sum a 1", "sum a 2")
	})
}

func TestARemovedSourceReturnsAtItsOldOffset(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		both := streamtest.CopyJob()
		stream.From(both, "clicks", stream.Source[string]{}).To("out", nil, nil)
		s.Send("clicks", 0, 0, "a")
		m := s.StartJob(both).AwaitReady()
		s.Expect("a")
		m.Stop()
		one := stream.NewJob("j", stream.Config{Removed: []string{"source-clicks"}})
		stream.From(one, "visits", stream.Source[string]{}).To("out", nil, nil)
		s.StartJob(one).AwaitReady().Stop()
		s.ExpireOffsets("j.source-clicks")
		s.Send("clicks", 0, 0, "b")
		s.StartJob(both)
		s.Expect("a", "b")
	})
}

func TestASenderWithoutStateAndOffsetsDoesNotStartOver(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := streamtest.AsOfJob("j", "first", "rows")
		s.StartJob(j).AwaitReady().Stop()
		s.DeleteRecordsBefore(s.Ends("j.rows.state"))
		s.ExpireOffsets("j.rows")
		s.RequireRefusal(j, "run the job under a new name")
		s.StartJob(streamtest.AsOfJob("k", "first", "rows")).AwaitReady()
	})
}

func TestATableInARecreatedTopicKeepsItsOldRowsUntilTheyAreDeleted(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		addLength := func(sum int, word string, sign int) int { return sum + sign*len(word) }
		stream.Regroup("sum", streamtest.WordTableOf(j, "visits"), streamtest.ByInitial, addLength).ToTopic("out")
		s.ChangeTable(0, "old=a1 kept=a22")
		m := s.StartJob(j)
		s.ExpectRows(map[string]string{"a": "5"})
		m.Stop()

		s.DeleteTopics("visits")
		s.CreateTopic("visits", 1, nil)
		s.Producer = nil
		s.ChangeTable(0, "kept=a333")
		err := s.StartJob(j).Wait()
		require.ErrorContains(s, err, "delete topic j.sum-table.state, and set the offsets of group j.sum-table")
		require.ErrorContains(s, err, "stay in the results; write tombstones for them")

		s.DeleteTopics("j.sum-table.state")
		var start kadm.Offsets
		start.AddOffset("visits", 0, 0, -1)
		require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, "j.sum-table", start))
		s.StartJob(j)
		s.ExpectRows(map[string]string{"a": "6"})
		s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("old")})
		s.ExpectRows(map[string]string{"a": "4"})
	})
}

func TestAStepThatHasLostItsOffsetAndItsStateSaysWhatANewJobCosts(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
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
		s.Send("visits", 0, 0, "a")
		m := s.StartJob(newJob("j"))
		s.Expect("a")
		m.Stop()

		s.ExpireOffsets("j.first")
		s.DeleteRecords("j.first.state", 0, s.End("j.first.state", 0))
		s.RequireRefusal(newJob("j"), "were deleted; run the job under a new name, which repeats its outputs")

		s.StartJob(newJob("k"))
		s.Expect("a", "a")
	})
}
