package links

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

const wouldCountTwice = "so later steps would count events twice"

// The kinds of step whose state topic a test restores.
const (
	hasNoState  = "has no state"
	readsSource = "reads a source"
	readsLink   = "reads a link"
	readsTable  = "reads a table"
)

var senderKinds = []string{hasNoState, readsSource, readsLink, readsTable}

// relay runs a job in which one step, the sender, passes the records of "visits" to a step that writes their number to "out".
type relay struct {
	*streamtest.Cluster
	kind    string
	name    string
	sender  stream.Step
	sent    int // the records so far
	counted int // those that the sender passes on
	minute  int // the time of the next records
}

func withRelay(t *testing.T, kind string, test func(*relay)) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		r := &relay{Cluster: s, kind: kind, name: "j"}
		description, err := r.job().Describe()
		require.NoError(s, err)
		for _, step := range description.Steps {
			if len(step.Links) > 0 {
				r.sender = step
			}
		}
		test(r)
	})
}

// forEachSender runs a test for each kind of sender. With -short it runs only the first and the third.
func forEachSender(t *testing.T, test func(*relay)) {
	for i, kind := range senderKinds {
		if testing.Short() && i%2 == 1 {
			continue
		}
		t.Run(kind, func(t *testing.T) { withRelay(t, kind, test) })
	}
}

func (r *relay) job() *stream.Job {
	j := stream.NewJob(r.name, stream.Config{RestoreDefinition: true})
	if r.kind == readsTable {
		rows := stream.FromTable(j, "visits", stream.TableTopic[string, string]{})
		group := func(_, value string) (string, bool) { return "all", value == "counted" }
		stream.Regroup("total", rows, group, func(sum int, _ string, sign int) int { return sum + sign }).To("out", nil)
		return j
	}

	events := stream.From(j, "visits", stream.Source[string]{})
	if r.kind != hasNoState {
		if r.kind == readsLink {
			events = stream.Merge(events, stream.From(j, "clicks", stream.Source[string]{}))
		}
		events = stream.Fold("first", stream.ByRecordKey(events), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.State++
			k.Emit(e.Value)
			return nil
		}, nil, stream.AnyOrder())
	}

	counted := events.Filter(func(value string) bool { return value == "counted" })
	all := stream.By(counted, func(string) string { return "all" })
	stream.Fold("total", all, func(k *stream.Key[string, int, int], _ stream.Event[string]) error {
		k.State++
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	return j
}

// write adds a record with a new key to each of the partitions. The key belongs to that partition in a link too.
func (r *relay) write(value string, partitions ...int32) {
	placement := kgo.StickyKeyPartitioner(nil).ForTopic("visits")
	for _, p := range partitions {
		record := &kgo.Record{Topic: "visits", Partition: p, Value: fmt.Appendf(nil, "%q", value), Timestamp: r.Epoch.Add(time.Duration(r.minute) * time.Minute)}
		for record.Key == nil || placement.Partition(record, 2) != int(p) {
			r.sent++
			record.Key = fmt.Append(nil, "key ", r.sent)
		}
		r.ProduceAll(record)
		if value == "counted" {
			r.counted++
		}
	}
}

// process runs the job while it gets a record in each of the partitions.
func (r *relay) process(value string, partitions ...int32) {
	m := r.StartJob(r.job()).AwaitReady()
	r.write(value, partitions...)
	time.Sleep(3 * time.Second) // in virtual time, that is until nothing is left to do
	m.Stop()
}

func (r *relay) backup() [][]*kgo.Record {
	return [][]*kgo.Record{r.Read(r.sender.StateTopic, 0), r.Read(r.sender.StateTopic, 1)}
}

// restore recreates the sender's state topic with the records of each partition.
func (r *relay) restore(backup [][]*kgo.Record) {
	r.DeleteTopics(r.sender.StateTopic)
	r.CreateTopic(r.sender.StateTopic, 2, map[string]string{"cleanup.policy": "compact"})
	r.Producer = nil // it has cached the old topic
	r.ProduceAll(slices.Concat(backup...)...)
}

func (r *relay) offsets() kadm.Offsets {
	committed, err := r.Kadm.FetchOffsets(r.Ctx, r.sender.Group)
	require.NoError(r, err)
	return committed.Offsets()
}

// total returns the last number in "out".
func (r *relay) total() int {
	outputs := r.Outputs()
	if len(outputs) == 0 {
		return 0
	}
	total, err := strconv.Atoi(outputs[len(outputs)-1])
	require.NoError(r, err)
	return total
}

// expectExact runs the job with further records, and compares the total.
func (r *relay) expectExact(opts ...persistence.Option) {
	r.Helper()
	m := r.StartJob(r.job(), opts...).AwaitReady()
	r.write("counted", 0, 1)
	time.Sleep(3 * time.Second)
	m.Stop()
	require.Equal(r, r.counted, r.total())
}

// expectRefusal returns the error of a start, which must not have changed the total.
func (r *relay) expectRefusal(opts ...persistence.Option) string {
	r.Helper()
	err := r.StartJob(r.job(), opts...).Wait()
	require.ErrorContains(r, err, wouldCountTwice)
	require.Equal(r, r.counted, r.total())
	return err.Error()
}

// onLostState returns the options that answer the loss of snapshots with a choice.
func onLostState(choice persistence.Choice) []persistence.Option {
	return []persistence.Option{
		persistence.OnMismatch(persistence.SnapshotsTruncated, choice),
		persistence.OnMismatch(persistence.SnapshotsEmptied, choice),
	}
}

func TestAnOldBackupIsRefusedUntilItsRemedyIsFollowed(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		old := r.backup()
		r.process("counted", 0, 1)
		complete := r.backup()
		processed := r.offsets()

		r.restore(streamtest.WithoutTimestamps(old))
		r.ExpireOffsets(r.sender.Group)
		advice := r.expectRefusal()
		require.Contains(r, advice, "partitions [0 1] of topic "+r.sender.StateTopic)

		if r.kind == hasNoState {
			require.Contains(r, advice, "delete that topic, and set the offsets of group "+r.sender.Group)
			r.DeleteTopics(r.sender.StateTopic)
			var plain kadm.Offsets
			processed.Each(func(o kadm.Offset) { plain.AddOffset(o.Topic, o.Partition, o.At, -1) })
			require.NoError(r, r.Kadm.CommitAllOffsets(r.Ctx, r.sender.Group, plain))
		} else {
			require.Contains(r, advice, "restore a copy that was taken after the step last ran")
			r.restore(complete)
		}
		r.expectExact()
	})
}

func TestAJobWithAnOldBackupRunsUnderANewName(t *testing.T) {
	tier.Long(t)
	withRelay(t, readsLink, func(r *relay) {
		r.process("counted", 0, 1)
		old := r.backup()
		r.process("counted", 0, 1)
		r.restore(old)
		require.Contains(r, r.expectRefusal(), "run the job under a new name")

		r.name = "k"
		r.expectExact()
	})
}

func TestAnOldBackupIsRefusedWhateverTheGroupHas(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		old := r.backup()
		oldOffsets := r.offsets()
		r.process("counted", 0, 1)
		newOffsets := r.offsets()
		r.restore(old)

		require.NoError(r, r.Kadm.CommitAllOffsets(r.Ctx, r.sender.Group, oldOffsets))
		r.expectRefusal(onLostState(persistence.Accept)...)

		require.NoError(r, r.Kadm.CommitAllOffsets(r.Ctx, r.sender.Group, newOffsets))
		if r.kind == hasNoState { // it continues at the offsets, even if it is told to resume from its position
			r.expectExact(onLostState(persistence.Resume)...)
			return
		}
		r.expectRefusal(onLostState(persistence.Accept)...)
		r.expectRefusal(onLostState(persistence.Resume)...)
	})
}

func TestOnePartitionThatIsBehindIsRefused(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		old := r.backup()
		r.process("counted", 1)
		r.process("counted", 0)

		r.restore([][]*kgo.Record{r.backup()[0], old[1]})
		r.ExpireOffsets(r.sender.Group)
		require.Contains(r, r.expectRefusal(), "partitions [1] of")
	})
}

func TestLostSnapshotsAreNotReplayedIntoALink(t *testing.T) {
	tier.Long(t)
	for _, keepsSome := range []bool{false, true} {
		withRelay(t, readsLink, func(r *relay) {
			r.process("counted", 0, 1)
			old := r.backup()
			r.process("counted", 0, 1)

			// The topic keeps its ID, so only the takeover notices the loss.
			r.DeleteRecordsBefore(r.Ends(r.sender.StateTopic))
			if keepsSome {
				r.ProduceAll(slices.Concat(old...)...)
			}
			r.expectRefusal(onLostState(persistence.Resume)...)
			r.expectRefusal(onLostState(persistence.Accept)...)
		})
	}
}

func TestAnOldBackupIsRefusedAfterThePurgeOfItsEvents(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		old := r.backup()
		r.process("counted", 0, 1)
		afterEvents := r.Ends(r.sender.Links[0])
		r.minute++
		r.process("dropped", 0, 1)
		r.restore(old)
		r.ExpireOffsets(r.sender.Group)

		r.DeleteRecordsBefore(afterEvents)
		r.expectRefusal()
		r.DeleteRecordsBefore(r.Ends(r.sender.Links[0]))
		r.expectRefusal()
	})
}

func TestABackupWithoutWrittenHeadersIsComparedToo(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		old := streamtest.WithoutWrittenHeaders(r.backup())
		for _, p := range []int32{0, 1} {
			r.Send("clicks", p, 2, "dropped")
		}
		r.minute = 2
		r.process("counted", 0, 1)
		complete := streamtest.WithoutWrittenHeaders(r.backup())

		r.restore(old)
		r.ExpireOffsets(r.sender.Group)
		r.expectRefusal()
		if r.kind != readsTable { // only announced times can show that the timestamps are those of the copy
			r.restore(streamtest.WithoutTimestamps(old))
			r.expectRefusal()
		}

		r.restore(streamtest.WithoutTimestamps(complete))
		r.expectExact()
	})
}

func TestARestoreThatRepeatsNothingIsAccepted(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		old := r.backup()
		r.minute++
		r.process("dropped", 0, 1)
		r.restore(old)
		r.ExpireOffsets(r.sender.Group)
		r.expectExact()

		// The same with the offsets kept.
		old = r.backup()
		r.process("dropped", 0, 1)
		r.restore(old)
		r.expectExact(onLostState(persistence.Resume)...)

		// A complete copy, in which one partition has been quiet for longer.
		r.process("counted", 1)
		r.restore(r.backup())
		r.ExpireOffsets(r.sender.Group)
		r.expectExact()

		// Only the offsets are lost.
		r.ExpireOffsets(r.sender.Group)
		r.expectExact()
	})
}

func TestARestoreOfAllStepsIsAccepted(t *testing.T) {
	tier.Long(t)
	forEachSender(t, func(r *relay) {
		r.process("counted", 0, 1)
		r.process("counted", 1)

		description, err := r.job().Describe()
		require.NoError(r, err)
		for _, r.sender = range description.Steps {
			r.restore(r.backup())
			r.ExpireOffsets(r.sender.Group)
		}
		r.expectExact()
	})
}

func TestARandomRestoreIsExactOrRefused(t *testing.T) {
	tier.Race(t)
	streamtest.ForRandomSeeds(t, 10, func(t *testing.T, seed uint64) {
		random := rand.New(rand.NewPCG(seed, 1))
		withRelay(t, faketest.Pick(random, senderKinds...), func(r *relay) {
			r.process("counted", 0, 1)
			network := r.NewNetwork()
			network.SetRoundTrip(4 * time.Millisecond) // so that a backup or the crash can come during a transaction
			m := r.StartJob(r.job(), persistence.Kafka(network.Opt())).AwaitReady()

			// Each partition is copied at its own time while the job runs, or after the crash.
			rounds := 1 + random.IntN(6)
			copiedAt := []int{random.IntN(rounds + 2), random.IntN(rounds + 2)}
			backup := make([][]*kgo.Record, 2)
			for round := range rounds {
				r.minute += random.IntN(2)
				r.write(faketest.Pick(random, "counted", "counted", "dropped"), random.Int32N(2), random.Int32N(2))
				time.Sleep(time.Duration(random.IntN(80)) * time.Millisecond)
				for p, at := range copiedAt {
					if at == round {
						backup[p] = r.backup()[p]
					}
				}
			}
			network.Cut()
			m.Cancel()
			_ = m.Wait()                // it cannot commit or leave its groups
			time.Sleep(2 * time.Minute) // until its sessions and transactions have expired

			for p, at := range copiedAt {
				if at >= rounds {
					backup[p] = r.backup()[p]
				}
			}
			r.restore(backup)
			if random.IntN(3) > 0 {
				r.ExpireOffsets(r.sender.Group)
			}

			m = r.StartJob(r.job(), onLostState(persistence.Resume)...)
			r.Await("a ready or stopped member", func() bool { return m.Health().Ready() == nil || m.Health().Stopped })
			time.Sleep(3 * time.Second)
			m.Cancel()
			if err := m.Wait(); err != nil {
				require.ErrorContains(r, err, wouldCountTwice)
				require.Less(r, slices.Min(copiedAt), rounds, "a complete copy was refused")
				require.LessOrEqual(r, r.total(), r.counted)
				return
			}
			require.Equal(r, r.counted, r.total())
		})
	})
}
