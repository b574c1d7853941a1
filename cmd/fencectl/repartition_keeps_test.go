package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/stream"
)

// repartitionCount moves the state of the step "count", or of a service with the same names.
const repartitionCount = "repartition --group j.count --input visits --snapshots j.count.state --prefix j.count --settled"

func (f *jobFixture) expandVisitsTo(partitions int) {
	_, err := f.admin.UpdatePartitions(f.Ctx, partitions, "visits")
	require.NoError(f, err)
	f.producer = f.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
}

// countCommit returns the commit of group j.count for partition 0, which is zero if there is none.
func (f *jobFixture) countCommit() (int64, format.Metadata) {
	committed, _ := f.admin.FetchOffsets(f.Ctx, "j.count")
	meta, _ := format.ParseMetadata(committed["visits"][0].Metadata)
	return committed["visits"][0].At, meta
}

func (f *jobFixture) setCountCommit(offset int64, metadata string) {
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: "visits", At: offset, LeaderEpoch: -1, Metadata: metadata})
	require.NoError(f, f.admin.CommitAllOffsets(f.Ctx, "j.count", offsets))
}

func (f *jobFixture) awaitCountOffset(want int64) {
	f.await("the commit", func() bool {
		offset, _ := f.countCommit()
		return offset == want
	})
}

func TestRepartitionKeepsTheWaitOfAWindow(t *testing.T) {
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 1, 1)
	for name, losesOffsets := range map[string]bool{"with its commits": false, "if the offsets then expire": true} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				job := stream.NewJob("j", stream.Config{})
				perMinute("count", stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{Wait: 10 * time.Minute}))).To("out", nil, nil)
				visitAt := func(partitions int, minutes ...int) {
					for _, minute := range minutes {
						f.visit(0, minute, stays)
						f.visit(murmur2([]byte(leaves), partitions), minute, leaves)
					}
				}
				visitAt(1, 0, 5)
				stop := f.start(job)
				f.awaitCountOffset(4)
				stop()

				f.expandVisitsTo(2)
				f.call(exitOK, repartitionCount)
				if losesOffsets {
					stored := f.Read("j.count.state", 0)
					require.Contains(f, format.PositionOf(stored[len(stored)-1]), ";grace=600000")

					_, err := f.admin.DeleteGroup(f.Ctx, "j.count")
					require.NoError(f, err)
				}

				visitAt(2, 0, 0, 12)
				f.start(job)
				f.expect("out", "count "+stays+" 3", "count "+leaves+" 3")
			})
		})
	}
}

// storeCountState writes an input record for each key, then the snapshots, and a commit with the given offset and progress list.
func (f *jobFixture) storeCountState(recordKeys []string, committed int64, progress string, snapshots ...*kgo.Record) {
	f.CreateTopic("j.count.state", 1, map[string]string{"cleanup.policy": "compact"})
	var records []*kgo.Record
	for _, key := range recordKeys {
		records = append(records, &kgo.Record{Topic: "visits", Key: []byte(key)})
	}
	for _, r := range snapshots {
		r.Headers = format.AppendCommittable(r.Headers, committed, "")
	}
	f.produce(append(records, snapshots...)...)
	f.setCountCommit(committed, format.Metadata{End: int64(len(snapshots)), Progress: progress}.String())
}

// countState returns a snapshot. If writer is not empty, a header names that record key as its writer.
func countState(key string, source int64, writer string) *kgo.Record {
	var headers []kgo.RecordHeader
	if writer != "" {
		writers := format.Writers{Source: source, CompletedPrefix: -1, Recent: []format.Writer{{ID: format.WriterOfKey([]byte(writer)), Offset: source}}}
		headers = append(headers, kgo.RecordHeader{Key: format.WritersHeader, Value: format.AppendWriters(nil, format.Primary, writers)})
	}
	return &kgo.Record{Topic: "j.count.state", Key: []byte(key), Value: []byte("1"), Headers: format.NewHeaders(1).WithSource(headers, source)}
}

func ofFlow(snapshot *kgo.Record) *kgo.Record {
	snapshot.Headers = slices.Insert(snapshot.Headers, 0, kgo.RecordHeader{Key: format.FlowCodec, Value: []byte("json/1")})
	return snapshot
}

func TestRepartitionTracesAStateThatATimerHasWritten(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.storeCountState([]string{"ann", "bob"}, 2, "", ofFlow(countState("ann", 0, "")), ofFlow(countState("ann", 1, "")))
		f.expandVisitsTo(2)
		f.call(exitOK, repartitionCount)
	})
}

func TestRepartitionChecksTheKeyOfEveryState(t *testing.T) {
	const custom, unproven = "1 states that were written for records with other keys", "1 states that cannot be traced to a record"
	stays, leaves := keyAt(t, "ann/points", 0, 0), keyAt(t, "ann/points", 1, 1)
	for name, tc := range map[string]struct {
		state   *kgo.Record
		gap     int   // records between bob's first record and ann's record
		expired int64 // records that retention has deleted
		want    string
	}{
		"a state that would leave":             {state: countState(leaves, 1, ""), want: custom},
		"a state that would stay":              {state: countState(stays, 1, ""), want: custom},
		"a record far from the others":         {state: countState(leaves, 11_001, ""), gap: 11_000, want: custom},
		"a header that outlives its record":    {state: countState(leaves, 1, "ann"), expired: 2, want: custom},
		"an expired record":                    {state: countState("ann", 1, ""), expired: 2, want: unproven},
		"a flow's custom key":                  {state: ofFlow(countState(leaves, 1, "")), want: unproven},
		"a flow's key that other records have": {state: ofFlow(countState("ann", 2, "")), want: unproven},
		"no source offset":                     {state: countState(leaves, -1, ""), want: unproven},
		"the offset of another key":            {state: countState("ann", 2, ""), want: unproven},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				keys := append(slices.Repeat([]string{"bob"}, 1+tc.gap), "ann", "bob")
				f.storeCountState(keys, int64(len(keys)), "", countState("bob", 0, ""), tc.state)
				_, err := f.admin.DeleteRecords(f.Ctx, kadm.Offsets{"visits": {0: {Topic: "visits", At: tc.expired}}})
				require.NoError(f, err)
				f.expandVisitsTo(2)
				_, before := f.countCommit()

				require.Contains(f, f.call(exitProblem, repartitionCount), tc.want)
				_, after := f.countCommit()
				require.Equal(f, before, after)
				require.Len(f, f.Read("j.count.state", 0), 2)

				onceConfirmed := map[string]int{custom: exitProblem, unproven: exitOK}
				f.call(onceConfirmed[tc.want], repartitionCount+" --partitioner murmur2")
			})
		})
	}
}

// The record of ann has written the state of bob, and a record of bob has written the latest snapshot.
func TestRepartitionRefusesAStateThatAnotherKeyHasWrittenEarlier(t *testing.T) {
	tombstone := func(key string, source int64) *kgo.Record {
		r := countState(key, source, "")
		r.Value = nil
		return r
	}
	rebuild := tombstone("ann", -1) // a rebuild writes no tombstone for a deleted state
	rebuild.Headers = format.AppendRebuild(rebuild.Headers)

	for name, tc := range map[string]struct {
		between []*kgo.Record
		want    int
	}{
		"overwritten":         {nil, exitProblem},
		"deleted":             {[]*kgo.Record{tombstone("bob", 1)}, exitProblem},
		"deleted and rebuilt": {[]*kgo.Record{tombstone("bob", 1), rebuild, countState("ann", 0, "")}, exitOK},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				transfer := []*kgo.Record{countState("ann", 0, ""), countState("bob", 0, "ann")}
				deposit := []*kgo.Record{countState("bob", 2, "")}
				f.storeCountState([]string{"ann", "bob", "bob"}, 3, "", slices.Concat(transfer, tc.between, deposit)...)
				f.expandVisitsTo(2)

				output := f.call(tc.want, repartitionCount)
				if tc.want == exitProblem {
					require.Regexp(f, "1 states that records with other keys have written earlier, such as bob.*--partitioner murmur2", output)
					f.call(exitOK, repartitionCount+" --partitioner murmur2")
				}
				require.Equal(f, 2, f.PartitionsOf("j.count.state"))
			})
		})
	}
}

func TestRepartitionAcceptsAConfirmationForABatchThatHasPartlyExpired(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.storeCountState([]string{"ann", "bob"}, 2, "", countState("ann", 1, ""), countState("bob", 1, ""))
		require.NoError(f, fakekafka.DeleteRecords(f.cluster, "visits", 0, 1))
		f.expandVisitsTo(2)

		require.Contains(f, f.call(exitProblem, repartitionCount), "1 states that cannot be traced")
		f.call(exitOK, repartitionCount+" --partitioner murmur2")
	})
}

func TestRepartitionDoesNotTrustAStateThatIsInItsKeysPartitionByChance(t *testing.T) {
	ann, bob, points := keyAt(t, "ann", 0, 0), keyAt(t, "bob", 0, 0), keyAt(t, "ann/points", 0, 2)
	withJobFixture(t, 2, func(f *jobFixture) {
		f.storeCountState([]string{ann, bob}, 2, "", countState(points, 0, ""), countState(bob, 1, ""))
		f.Grow("j.count.state", 1)
		require.NoError(f, fakekafka.DeleteRecords(f.cluster, "visits", 0, 1))
		f.expandVisitsTo(4)

		require.Contains(f, f.call(exitProblem, repartitionCount), "1 states that cannot be traced")
		require.Len(f, f.Read("j.count.state", 0), 2)
		f.call(exitOK, repartitionCount+" --partitioner murmur2")
	})
}

// secondRecordIs returns a progress list in which the record at offset 1 has overtaken the record at offset 0.
func secondRecordIs(status format.RecordStatus) string {
	list := format.Progress{Runs: []format.StatusRun{{End: 1}, {End: 2, Status: status}}}
	return list.Encode()
}

func TestRepartitionLeavesNoUnfinishedRecordWithoutItsState(t *testing.T) {
	const backlog = "1 unprocessed records whose keys now belong in other partitions"
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 1, 1)
	deleted := countState(leaves, 1, "")
	deleted.Value = nil
	for name, tc := range map[string]struct {
		keys     []string
		progress string
		state    *kgo.Record
		want     string
	}{
		"a begun record":                 {[]string{stays, leaves}, secondRecordIs(format.RecordBegun), countState(leaves, 1, ""), backlog},
		"overtaken by a listed write":    {[]string{leaves, stays}, secondRecordIs(format.RecordFinished), countState(leaves, 1, stays), "written for records with other keys"},
		"overtaken by an unlisted write": {[]string{leaves, stays}, "", countState(leaves, 1, ""), backlog},
		"overtaken by a deletion":        {[]string{leaves, stays}, "", deleted, backlog},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				f.storeCountState(tc.keys, 0, tc.progress, tc.state)
				f.expandVisitsTo(2)
				require.Contains(f, f.call(exitProblem, repartitionCount+" --partitioner murmur2"), tc.want)
			})
		})
	}
}

func TestRepartitionDeclaresTheTombstonesThatAReplayNeeds(t *testing.T) {
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 1, 1)
	withJobFixture(t, 1, func(f *jobFixture) {
		f.storeCountState([]string{stays, leaves}, 0, "", countState(leaves, 1, ""))
		f.expandVisitsTo(2)
		f.call(exitOK, repartitionCount+" --partitioner murmur2")

		_, meta := f.countCommit()
		require.True(f, meta.Tombstones.Exist())
		require.EqualValues(f, 1, meta.Tombstones.From)
		require.Equal(f, []format.TombstoneCount{{Ahead: 1, Begun: format.Unknown}}, meta.Tombstones.Counts)
	})
}

func TestALoopRepeatsNoFinishedRecordAfterARepartition(t *testing.T) {
	stays, leaves := keyAt(t, "stays", 0, 0), keyAt(t, "leaves", 1, 1)
	withJobFixture(t, 1, func(f *jobFixture) {
		f.storeCountState([]string{stays, leaves}, 0, secondRecordIs(format.RecordFinished), countState(leaves, 1, ""))
		f.expandVisitsTo(2)
		f.call(exitOK, repartitionCount+" --partitioner murmur2")
		f.visit(1, 0, leaves)

		m, err := persistence.New(append(f.options(), persistence.Kafka(kgo.ConsumerGroup("j.count"), kgo.ConsumeTopics("visits")),
			persistence.SnapshotTopic("j.count.state"), persistence.TransactionalIDPrefix("j.count"))...)
		require.NoError(f, err)
		ctx, stop := context.WithCancel(f.Ctx)
		defer stop()
		calls, ended := make(chan string, 3), make(chan error, 1)
		go func() {
			ended <- errors.Join(m.ProcessAtomically(ctx, func(r *kgo.Record) error {
				state, _, err := m.Recover(r.Context, r.Key)
				calls <- fmt.Sprintf("%s=%s", r.Key, state.Value)
				return err
			}), m.Close(f.Ctx))
		}()

		f.awaitCountOffset(2)
		f.await("both calls", func() bool { return len(calls) >= 2 })
		stop()
		require.NoError(f, <-ended)
		require.Len(f, calls, 2)
		require.ElementsMatch(f, []string{stays + "=", leaves + "=1"}, []string{<-calls, <-calls})
	})
}

// The record of ann may have read the state "rates", which leaves no trace.
func TestRepartitionOfOnePartitionWarnsThatALoopMayShareState(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.storeCountState([]string{"rates", "ann"}, 2, "", countState("rates", 0, ""), countState("ann", 1, ""))
		f.expandVisitsTo(2)

		require.Regexp(f, "WARNING: .*reads leave no trace.*reads or writes", f.call(exitOK, repartitionCount+" --dry-run"))
		require.NotContains(f, f.call(exitOK, repartitionCount+" --dry-run --partitioner murmur2"), "WARNING")
		require.Regexp(f, "(?s)WARNING: .*reads leave no trace.*start the service", f.call(exitOK, repartitionCount))
	})
}

func TestRepartitionRefusesABoundedRun(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		s := &operatedService{f, "j.count", "j.count.state", []string{"visits"}, countUnless(never)}
		s.process(0)
		offset, meta := s.countCommit()
		meta.Bounded = &format.BoundedRun{Ends: []format.InputEnd{{Offset: offset}}}
		s.setCountCommit(offset, meta.String())
		s.expandVisitsTo(2)

		for _, flags := range []string{"", " --dry-run", " --drain"} {
			require.Contains(s, s.call(exitProblem, repartitionCount+flags), "cannot repartition a bounded run")
		}
		require.Equal(s, 1, s.PartitionsOf(s.state))
	})
}
