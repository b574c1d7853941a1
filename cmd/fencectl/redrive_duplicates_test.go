package main

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive/redrivetest"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests cover records that have several dead letters.

// produceOrder appends an order to partition 0 and returns it.
func (b *fixture) produceOrder(value string) *kgo.Record {
	b.Helper()
	order := &kgo.Record{Topic: "orders", Key: []byte("a0"), Value: []byte(value), Timestamp: redrivetest.OriginalTime}
	require.NoError(b, b.cl.ProduceSync(b.ctx, order).FirstErr())
	return order
}

// letterOf returns the dead letter that a loop writes for a record.
func letterOf(r *kgo.Record, partition int32, message string) *kgo.Record {
	headers := append(format.AppendOriginalHeaders(nil, r), kgo.RecordHeader{Key: format.ExceptionMessage, Value: []byte(message)})
	return &kgo.Record{Topic: "orders-dead", Partition: partition, Key: r.Key, Value: r.Value, Headers: headers}
}

func withoutContent(letter *kgo.Record) *kgo.Record {
	letter.Key, letter.Value = nil, nil
	letter.Headers = append(letter.Headers, kgo.RecordHeader{Key: format.DeadLetterOmitted, Value: []byte("headers,value,key")})
	return letter
}

func (b *fixture) produceLetters(letters ...*kgo.Record) {
	b.Helper()
	require.NoError(b, b.cl.ProduceSync(b.ctx, letters...).FirstErr())
}

// requireRedrive runs a redrive that must succeed, and checks its totals.
func (b *fixture) requireRedrive(replayed, duplicates int, args ...string) {
	b.Helper()
	total, _ := b.redrive(exitOK, args...)
	leftOut, _ := total["duplicates"].(float64)
	require.Equal(b, []any{float64(replayed), float64(duplicates)}, []any{total["replayed"], leftOut}, "replayed and duplicates with %v", args)
}

func (b *fixture) commitOffset(group, topic string, offset int64, metadata string) {
	b.Helper()
	offsets := kadm.OffsetsList{{Topic: topic, At: offset, LeaderEpoch: -1, Metadata: metadata}}.Offsets()
	require.NoError(b, kadm.NewClient(b.cl).CommitAllOffsets(b.ctx, group, offsets))
}

func (b *fixture) deleteRecordsBefore(topic string, offset int64) {
	b.Helper()
	_, err := kadm.NewClient(b.cl).DeleteRecords(b.ctx, kadm.OffsetsList{{Topic: topic, At: offset}}.Offsets())
	require.NoError(b, err)
}

func TestRedriveReplaysARecordOnceAfterAnOffsetReset(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=1", "c0=too long", "a0=22")
	b.sumSizes(3)
	b.commitOffset("g", "orders", 0, "")
	b.sumSizes(3)
	require.Len(t, b.read("orders-dead", 0), 2)

	b.requireRedrive(1, 1, "--dry-run")
	text, _ := b.call(exitOK, "redrive", "--topic", "orders-dead")
	require.Contains(t, text, "1 replayed, 0 skipped, 0 malformed, 0 failed; 1 duplicates left out")

	// The replayed record fails too. After another reset, the original has three dead letters and the copy has two.
	b.sumSizes(3)
	b.commitOffset("g", "orders", 0, "")
	b.sumSizes(3)
	b.requireRedrive(1, 2)

	b.sumSizes(100)
	text, _ = b.call(exitOK, "get", "c0", "--snapshots", "state")
	require.Equal(t, "8", text)
}

func TestRedriveLeavesOutALaterDeadLetterOnlyIfTheRecordWasReplayed(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name          string
		first, second []string
		replayed      int // by the second run
	}{
		{name: "replayed"},
		{name: "replayed with the current time", first: []string{"--now"}},
		{name: "replayed to another partition", first: []string{"--partitioner", "crc32", "--to", "repair"}, second: []string{"--to", "repair"}},
		{name: "replayed by another group", first: []string{"--group", "other"}, second: []string{"--match", "second"}},
		{name: "skipped", first: []string{"--match", "other"}, replayed: 1},
		{name: "replayed for another service", first: []string{"--to", "repair"}, replayed: 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			b := newDeadLetterFixture(t, 2)
			require.NoError(t, b.cluster.CreateTopic("repair", 7, nil))
			order := b.produceOrder("bad")
			b.produceLetters(letterOf(order, 1, "first"), letterOf(b.produceOrder("worse"), 1, "other"))
			b.redrive(exitOK, tc.first...)

			b.produceLetters(withoutContent(letterOf(order, 0, "second")))
			b.requireRedrive(tc.replayed, 1-tc.replayed, append(tc.second, "--dry-run")...)
			b.requireRedrive(tc.replayed, 1-tc.replayed, tc.second...)
			b.requireRedrive(0, 0, tc.second...)
		})
	}
}

func TestRedriveWithholdsARecordThatItMayHaveReplayed(t *testing.T) {
	t.Parallel()
	for name, replayAndHide := range map[string]func(*fixture){
		"are deleted": func(b *fixture) {
			b.requireRedrive(1, 0)
			b.deleteRecordsBefore("orders", 2)
		},
		"may not be read": func(b *fixture) {
			b.requireRedrive(1, 0)
			b.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Fetch}, Topic: "orders", Err: kerr.TopicAuthorizationFailed, Count: -1})
		},
		"another input": func(b *fixture) {
			require.NoError(b, b.cluster.CreateTopic("repair", 2, nil))
			b.requireRedrive(1, 0, "--to", "repair")
			for _, input := range []string{"orders", "repair"} {
				b.commitOffset("g", input, 1, format.Metadata{Owner: "member"}.String())
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := newDeadLetterFixture(t, 1)
			order := b.produceOrder("bad")
			b.produceLetters(letterOf(order, 0, "first"))
			replayAndHide(b)

			b.produceLetters(letterOf(order, 0, "second"))
			text, _ := b.call(exitProblem, "redrive", "--topic", "orders-dead")
			require.Regexp(t, "may have replayed.*"+name+".*--allow-duplicates.*\n0 replayed, 0 skipped, 0 malformed, 1 failed\n", text)
			b.requireRedrive(1, 0, "--allow-duplicates")
		})
	}
}

// Two services share the dead-letter topic, and each has its own filter and repair topic.
func TestRedriveDoesNotWithholdARecordForAnotherServicesDeadLetter(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	require.NoError(t, b.cluster.CreateTopic("repair-b", 1, nil))
	args := []string{"--group", "b", "--match", "B", "--to", "repair-b"}
	order := b.produceOrder("bad")
	b.produceLetters(letterOf(order, 0, "A"), letterOf(b.produceOrder("worse"), 0, "B"))
	b.requireRedrive(1, 0, args...)
	b.deleteRecordsBefore("repair-b", 1)

	b.produceLetters(letterOf(order, 0, "B"))
	b.requireRedrive(1, 0, append(args, "--dry-run")...)
	b.requireRedrive(1, 0, args...)

	// The copy counts even if the filter rejects the dead letter that it came from.
	b.produceLetters(letterOf(order, 0, "C"))
	b.requireRedrive(0, 1, "--group", "b", "--match", "C", "--to", "repair-b")
}

// The handlers of the other dead-letter partitions wait for a lock meanwhile, so the test cannot use virtual time.
func TestRedriveNamesTheOpenTransactionThatItWaitsFor(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	for name, policy := range map[string]string{"the search for copies": "delete", "the check of a compacted topic": "compact"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newDeadLetterFixture(t, 3)
			require.NoError(t, b.cluster.CreateTopic("repair", 2, map[string]string{"cleanup.policy": policy}))
			for id := range int32(3) {
				order := &kgo.Record{Topic: "repair", Key: fmt.Append(nil, id), Value: []byte("bad")}
				require.NoError(t, b.cl.ProduceSync(b.ctx, order).FirstErr())
				b.produceLetters(letterOf(order, id, "blue"))
				if policy == "delete" {
					b.produceLetters(letterOf(order, id, "red"))
				}
			}
			writer := b.client(kgo.TransactionalID("writer"), kgo.TransactionTimeout(10*time.Minute))
			require.NoError(t, writer.BeginTransaction())
			require.NoError(t, writer.ProduceSync(b.ctx, &kgo.Record{Topic: "repair", Partition: 1, Key: []byte("other")}).FirstErr())

			args := []string{"--match", "blue", "--partitioner", "original"}
			_, note := b.redrive(exitIncomplete, append(args, "--timeout", "5s")...)
			require.Regexp(t, "replay incomplete: .*partition 1 of topic repair: waiting for the open transaction at offset 0", note)
			require.NotContains(t, note, "handler")

			require.NoError(t, writer.EndTransaction(b.ctx, kgo.TryAbort))
			b.requireRedrive(3, 0, args...)
		})
	}
}

func TestRedriveTellsRecordsWithTheSameOffsetApart(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	order := b.produceOrder("bad")

	// A recreated topic has other records at the same offset.
	otherKey, otherValue, otherTime := *order, *order, *order
	otherKey.Key = []byte("b0")
	otherValue.Value = []byte("worse")
	otherTime.Timestamp = order.Timestamp.Add(time.Second)
	b.produceLetters(letterOf(order, 0, ""), letterOf(&otherKey, 0, ""), letterOf(&otherValue, 0, ""), letterOf(&otherTime, 0, ""))

	// Equal events that a flow had stored can be different records.
	for range 2 {
		headers := redrivetest.Headers(map[string][]byte{redrivetest.HeaderPartition: binary.BigEndian.AppendUint32(nil, 0),
			redrivetest.HeaderOffset: nil, redrivetest.HeaderTimestamp: nil})
		headers = append(headers, kgo.RecordHeader{Key: format.FlowEventTime, Value: strconv.AppendInt(nil, order.Timestamp.UnixMilli(), 10)})
		b.produceLetters(&kgo.Record{Topic: "orders-dead", Key: order.Key, Value: order.Value, Headers: headers})
	}

	b.requireRedrive(6, 0, "--dry-run")
	b.requireRedrive(1, 0, "--max", "1")
	b.requireRedrive(5, 0)
}

// The plan of the blocked run has both dead letters as pending.
func TestRedriveNoticesAReplayThatCommitsAfterItsPlan(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 2)
	order := b.produceOrder("bad")
	b.produceLetters(letterOf(order, 0, "first"), letterOf(order, 1, "second"))

	held, release := b.blockRequest(kmsg.JoinGroup, 1)
	ended := b.startRedrive(b.ctx)
	b.await(held)
	b.requireRedrive(1, 0, "--partition", "1")
	release(true)

	got := <-ended
	require.Equal(t, exitOK, got.status, got.stderr)
	require.Equal(t, []string{"bad", "bad"}, b.values("orders", 0))
}

// A killed run leaves the two partitions at different records.
func TestAResumedRedriveReplaysEachRecordOnce(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 2)
	var want []string
	for i := range 2 * redrive.RecordsPerTransaction {
		want = append(want, strconv.Itoa(i))
		order := b.produceOrder(want[i])
		b.produceLetters(letterOf(order, 0, "first"), letterOf(order, 1, "second"))
	}

	held, release := b.blockRequest(kmsg.EndTxn, 4) // the takeovers send two
	first := subprocess.StartInTest(t, b.command("redrive", "--topic", "orders-dead"))
	b.await(held)
	require.NoError(t, first.Signal(os.Kill))
	require.Error(t, first.Wait())
	release(false)

	b.redrive(exitOK)
	require.Equal(t, append(want, want...), b.values("orders", 0))
}

func TestRedriveReplaysAJobsRecordOnceToEachStep(t *testing.T) {
	tier.Long(t)
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "bad")
		f.runBriefly(checkedJob(false, directTotal))
		letter := f.Read("j.dead-letters", 0)[0]
		failAgain := func() {
			f.produce(&kgo.Record{Topic: letter.Topic, Key: letter.Key, Value: letter.Value, Headers: letter.Headers})
		}

		failAgain()
		f.start(checkedJob(true, directTotal))
		require.Regexp(f, "\n1 replayed.*1 duplicates left out", f.call(exitOK, redriveLetters))

		failAgain() // after the replay, only a rebuild does that, and no commit describes one
		require.Contains(f, f.call(exitProblem, redriveLetters), "\n0 replayed")
		f.expect("out", "direct bad 1")
	})
}

// The model: a record has one copy if a run has selected any of its dead letters, and otherwise none.
func TestRandomRedrivesReplayEachSelectedRecordOnce(t *testing.T) {
	t.Parallel()
	const partitions = 3
	type letter struct{ original, message string }

	for seed := range uint64(faketest.Seeds(10)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			b := newDeadLetterFixture(t, partitions)
			for _, value := range []string{"x", "x", "y"} {
				b.produceOrder(value)
			}
			var pending [partitions][]letter
			want := make(map[string]int)

			for range 6 {
				orders := b.read("orders", 0) // the copies can fail too
				for range 1 + random.IntN(5) {
					order, id, message := orders[random.IntN(len(orders))], random.Int32N(partitions), []string{"red", "blue"}[random.IntN(2)]
					r := letterOf(order, id, message)
					if random.IntN(4) == 0 {
						r = withoutContent(r)
					}
					b.produceLetters(r)
					pending[id] = append(pending[id], letter{string(format.Original("orders", 0, order.Offset)), message})
				}

				match, limit, only := []string{"", "", "red"}[random.IntN(3)], []int{1, 2, 100}[random.IntN(3)], random.IntN(2*partitions)
				args := []string{"--max", strconv.Itoa(limit), "--now=" + strconv.FormatBool(random.IntN(3) == 0)}
				if match != "" {
					args = append(args, "--match", match)
				}
				if only < partitions {
					args = append(args, "--partition", strconv.Itoa(only))
				}

				var replayed, duplicates int
				rest := pending
				for id := range rest {
					isSelected := only >= partitions || only == id
					for ; isSelected && len(rest[id]) > 0 && replayed < limit; rest[id] = rest[id][1:] {
						switch l := rest[id][0]; {
						case match != "" && l.message != match:
						case want[l.original] > 0:
							duplicates++
						default:
							want[l.original] = 1
							replayed++
						}
					}
				}
				if replayed+duplicates > 0 { // otherwise the progress stays
					pending = rest
				}

				b.requireRedrive(replayed, duplicates, append(args, "--dry-run")...)
				b.requireRedrive(replayed, duplicates, args...)
				got := make(map[string]int)
				for _, r := range b.read("orders", 0)[3:] {
					got[string(format.LastHeader(r.Headers, format.FlowOriginal))]++
				}
				require.Equal(t, want, got)
			}
		})
	}
}

// Reading all dead letters takes a minute, although one is enough for --max 1.
func TestTheSearchForDuplicatesDoesNotCountTowardTheDefaultTimeout(t *testing.T) {
	tier.Long(t)
	const letters, letterBytes = 480, 100_000
	withJobFixture(t, 1, func(f *jobFixture) {
		f.CreateTopic("orders-dead", 1, nil)
		random := rand.NewChaCha8([32]byte{}) // keeps the letters from being compressed
		for offset := range int64(letters) {
			visit := &kgo.Record{Topic: "visits", Offset: offset, Value: make([]byte, letterBytes), Timestamp: time.Now()}
			_, _ = random.Read(visit.Value)
			f.produce(letterOf(visit, 0, "failed"))
		}
		network := f.NewNetwork()
		network.LimitBandwidth(letters * letterBytes / 60)
		f.dialer = []kgo.Opt{network.Opt()}

		const command = "redrive --topic orders-dead --group fix --prefix fix --max 1 --dry-run"
		require.Contains(f, f.call(exitOK, command), "would be replayed")
		require.Contains(f, f.call(exitIncomplete, command+" --timeout 30s"), "timed out after 30s")
	})
}
