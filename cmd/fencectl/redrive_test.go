package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive/redrivetest"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// newDeadLetterFixture returns a fixture with the dead-letter topic "orders-dead".
func newDeadLetterFixture(t *testing.T, partitions int32) *fixture {
	t.Helper()
	b := newFixture(t)
	require.NoError(t, b.cluster.CreateTopic("orders-dead", partitions, nil))
	b.cl = b.client()
	return b
}

// produceOrders writes events "key=value", each to the partition that its key ends with.
func (b *fixture) produceOrders(events ...string) {
	b.Helper()
	for _, e := range events {
		key, value, _ := strings.Cut(e, "=")
		r := &kgo.Record{Topic: "orders", Partition: int32(key[len(key)-1] - '0'), Key: []byte(key), Value: []byte(value), Timestamp: redrivetest.OriginalTime,
			Headers: []kgo.RecordHeader{{Key: "trace", Value: []byte(e)}}}
		require.NoError(b, b.cl.ProduceSync(b.ctx, r).FirstErr())
	}
}

// startFlow starts a service that counts the orders of each key, and dead-letters those whose value contains
// fail. end waits until it has no lag, and stops it.
func (b *fixture) startFlow(fail string) (end func()) {
	b.Helper()
	f, err := flow.New(flow.Spec[int]{
		Codec: flow.JSON[int](1),
		Fold: func(_ context.Context, k *flow.Key[int], order *kgo.Record) error {
			if fail != "" && strings.Contains(string(order.Value), fail) {
				return fmt.Errorf("no %s, please", order.Value)
			}
			k.State++
			return nil
		},
		Poison: flow.Retry(1, time.Microsecond, flow.DeadLetters("orders-dead")),
	})
	require.NoError(b, err)
	m, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(b.cluster.ListenAddrs()...), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("orders"), kgo.FetchMaxWait(50*time.Millisecond)),
		persistence.SnapshotTopic("state"), persistence.TransactionalIDPrefix("p"), persistence.Logger(slog.New(slog.DiscardHandler)))
	require.NoError(b, err)
	ctx, stop := context.WithCancel(b.ctx)
	ended := make(chan error, 1)
	go func() { ended <- f.Run(ctx, m) }()
	b.Cleanup(func() {
		stop()
		_ = m.Close(context.Background())
	})
	return func() {
		b.Helper()
		require.Eventually(b, func() bool { return b.lag("g", "orders") == 0 }, 30*time.Second, 10*time.Millisecond)
		stop()
		require.NoError(b, <-ended)
		require.NoError(b, m.Close(b.ctx))
	}
}

func (b *fixture) fold(fail string) { b.startFlow(fail)() }

// lag is how many records a group has not processed.
func (b *fixture) lag(group, topic string) (n int64) {
	b.Helper()
	committed, err := kadm.NewClient(b.cl).FetchOffsets(b.ctx, group)
	if err != nil {
		return -1
	}
	details, err := kadm.NewClient(b.cl).ListTopics(b.ctx, topic)
	require.NoError(b, err)
	for _, id := range details[topic].Partitions.Numbers() {
		o, _ := committed.Lookup(topic, id)
		for _, r := range b.read(topic, id) {
			if r.Offset >= o.At {
				n++
			}
		}
	}
	return n
}

// read returns the committed records of a partition.
func (b *fixture) read(topic string, partition int32) (all []*kgo.Record) {
	b.Helper()
	client := cluster.NewClient(b.cl, func(string, ...any) {})
	t, err := client.Topic(b.ctx, topic)
	require.NoError(b, err)
	require.NoError(b, client.ReadCommittedFrom(b.ctx, t, partition, 0, func(r *kgo.Record) bool { all = append(all, r); return true }))
	return all
}

func (b *fixture) values(topic string, partition int32) (all []string) {
	b.Helper()
	for _, r := range b.read(topic, partition) {
		all = append(all, string(r.Value))
	}
	return all
}

// redrive runs the command, and returns the last object that it writes.
func (b *fixture) redrive(want int, args ...string) (total map[string]any, note string) {
	b.Helper()
	text, note := b.call(want, append([]string{"redrive", "--topic", "orders-dead", "--format", "json"}, args...)...)
	if all := b.objects(text); len(all) > 0 {
		return all[len(all)-1], note
	}
	return nil, note
}

func TestRedriveWritesEachEventBackOnce(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 3)
	b.produceOrders("a0=1", "b1=bad 1", "a0=bad 2", "c0=bad 3", "b1=2", "b1=bad 4")
	b.fold("bad")
	text, _ := b.call(exitOK, "redrive", "--topic", "orders-dead")
	require.Regexp(t, `(?s)TOPIC +PARTITION +REPLAYED\norders +0 +2\norders +1 +2\n4 replayed, 0 skipped, 0 malformed`, text)
	require.Equal(t, []string{"1", "bad 2", "bad 3", "bad 2", "bad 3"}, sortedTail(b.values("orders", 0), 3))
	require.Equal(t, []string{"bad 1", "2", "bad 4", "bad 1", "bad 4"}, b.values("orders", 1), "the events of one key keep their order")
	events := b.read("orders", 1)
	for i, original := range []*kgo.Record{events[0], events[2]} {
		again := events[3+i]
		require.Equal(t, original.Key, again.Key)
		require.Equal(t, headersOfCopy(original), again.Headers)
		require.Equal(t, original.Timestamp, again.Timestamp)
	}

	text, note := b.call(exitOK, "redrive", "--topic", "orders-dead")
	require.Contains(t, text, "0 replayed, 0 skipped")
	require.Contains(t, note, "nothing to replay")
	b.fold("") // the service was repaired
	text, _ = b.call(exitOK, "get", "b1", "--snapshots", "state")
	require.Equal(t, "3", text, "one that was folded at once, and two that were replayed")
}

func headersOfCopy(original *kgo.Record) []kgo.RecordHeader {
	place := fmt.Appendf(nil, "%s,%d,%d", original.Topic, original.Partition, original.Offset)
	return append(append([]kgo.RecordHeader{}, original.Headers...), kgo.RecordHeader{Key: "flow.original", Value: place})
}

// sortedTail sorts the values from index n on. They have different keys, so their order is undefined.
func sortedTail(all []string, n int) []string {
	tail := all[n:]
	if len(tail) == 2 && tail[0] > tail[1] {
		tail[0], tail[1] = tail[1], tail[0]
	}
	return all
}

// The dead letter of an event that fails again is past the run's end offset, so the run does not replay it.
func TestRedriveEndsWhenEventsFailAgain(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=bad 1", "a0=bad 2")
	end := b.startFlow("bad")
	require.Eventually(t, func() bool { return len(b.read("orders-dead", 0)) == 2 }, 30*time.Second, 10*time.Millisecond)
	for run := 1; run <= 2; run++ {
		total, _ := b.redrive(exitOK)
		require.EqualValues(t, 2, total["replayed"])
		require.Eventually(t, func() bool { return len(b.read("orders-dead", 0)) == 2+2*run }, 30*time.Second, 10*time.Millisecond)
	}
	end()
	require.Len(t, b.values("orders", 0), 6)
	for _, r := range b.read("orders-dead", 0) {
		require.Len(t, r.Headers, 8, "the event's header, and one set of dead-letter headers")
	}
}

func TestRedriveFilters(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=bad apple", "b1=bad pear", "a0=bad plum", "b1=bad apple")
	b.fold("bad")
	require.NoError(t, b.cluster.CreateTopic("repair", 2, nil))

	text, _ := b.call(exitOK, "redrive", "--topic", "orders-dead", "--dry-run")
	require.Regexp(t, `PARTITION +OFFSET +KEY +ORIGINAL TOPIC`, text)
	require.Regexp(t, `\n0 +\d+ +b1 +orders +1 +0 +`+cli.FormatTime(redrivetest.OriginalTime)+` +orders +2 +no bad pear, please\n`, text)
	require.Contains(t, text, "4 would be replayed")
	text, _ = b.call(exitOK, "redrive", "--topic", "orders-dead", "--dry-run", "--match", "apple", "--to", "repair", "--key-format", "hex", "--format", "json")
	rows := b.objects(text)
	require.Len(t, rows, 3)
	require.Equal(t, "repair", rows[0]["to"])
	require.Equal(t, true, rows[2]["dry_run"])
	require.EqualValues(t, 2, rows[2]["passed_over"])
	require.ElementsMatch(t, []any{"6130", "6231"}, []any{rows[0]["key"], rows[1]["key"]})
	_, err := kadm.NewClient(b.cl).FetchOffsets(b.ctx, "orders-dead-redrive")
	require.Error(t, err, "a dry run creates no group")

	total, note := b.redrive(exitOK, "--match", "cherry")
	require.EqualValues(t, 4, total["passed_over"])
	require.Contains(t, note, "the group's offsets are unchanged")
	total, _ = b.redrive(exitOK, "--max", "1")
	require.EqualValues(t, 1, total["replayed"])
	total, _ = b.redrive(exitOK, "--match", "plum", "--to", "repair")
	require.EqualValues(t, 1, total["replayed"])
	require.EqualValues(t, 2, total["passed_over"])
	require.Equal(t, []string{"bad plum"}, b.values("repair", 0))
	total, _ = b.redrive(exitOK)
	require.EqualValues(t, 0, total["replayed"], "the group's offset is past the skipped dead letters")
	total, _ = b.redrive(exitOK, "--group", "another")
	require.EqualValues(t, 3, total["replayed"], "all but the record that has a copy in this topic")
	require.Equal(t, 5+3, len(b.values("orders", 0))+len(b.values("orders", 1)))
}

// The other partitions of the dead-letter topic remain for a later run.
func TestRedriveOfOnePartition(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 2)
	for p := range int32(2) {
		require.NoError(t, b.cl.ProduceSync(b.ctx, &kgo.Record{Topic: "orders-dead", Partition: p, Key: []byte("k"), Headers: redrivetest.Headers(map[string][]byte{redrivetest.HeaderPartition: {0, 0, 0, byte(p)}})}).FirstErr())
	}
	total, _ := b.redrive(exitOK, "--partition", "1")
	require.EqualValues(t, 1, total["replayed"])
	require.Empty(t, b.read("orders", 0))
	require.Nil(t, b.read("orders", 1)[0].Value, "a tombstone is replayed as a tombstone")
	total, _ = b.redrive(exitOK)
	require.EqualValues(t, 1, total["replayed"])
	require.Len(t, b.read("orders", 0), 1)
	require.Len(t, b.read("orders", 1), 1)
}

// Retention may delete dead letters before they are replayed.
func TestRedriveResumesAfterDeletedDeadLetters(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceDeadLetters(4)
	b.redrive(exitOK, "--max", "1")
	gone := b.read("orders-dead", 0)[2].Offset
	_, err := kadm.NewClient(b.cl).DeleteRecords(b.ctx, kadm.OffsetsList{{Topic: "orders-dead", At: gone}}.Offsets())
	require.NoError(t, err)
	total, note := b.redrive(exitOK)
	require.EqualValues(t, 2, total["replayed"])
	require.Contains(t, note, "deleted from the input log before they were processed")
	require.Equal(t, []string{"bad 0", "bad 2", "bad 3"}, b.values("orders", 0)[4:])
}

// Dead letters may be deleted between the check and the replay.
func TestRedriveDoesNotWaitForDeletedDeadLetters(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceDeadLetters(2)
	held, release := b.blockRequest(kmsg.JoinGroup, 1)
	ended := b.startRedrive(b.ctx)
	b.await(held)
	gone := kadm.OffsetsList{{Topic: "orders-dead", At: b.read("orders-dead", 0)[1].Offset + 1}}
	_, err := kadm.NewClient(b.cl).DeleteRecords(b.ctx, gone.Offsets())
	require.NoError(t, err)
	release(true)
	got := <-ended
	require.Equal(t, exitOK, got.status, got.stderr)
	require.Contains(t, got.stdout, "\n0 replayed")
}

func TestRedriveWritesNothingIfADeadLetterIsInvalid(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name    string
		changed map[string][]byte
		want    string
	}{
		{"malformed", map[string][]byte{redrivetest.HeaderPartition: nil, redrivetest.HeaderOffset: {1}},
			"record 1 of partition 0 of orders-dead is not a valid dead letter: no header kafka_dlt-original-partition, header kafka_dlt-original-offset has 1 bytes, expected 8 (big endian); --skip-malformed"},
		{"missing topic", map[string][]byte{redrivetest.HeaderPartition: {0, 0, 0, 0}, redrivetest.HeaderTopic: []byte("gone")},
			"letter 1 of partition 0 of orders-dead goes to topic gone, which does not exist"},
		{"missing partition", map[string][]byte{redrivetest.HeaderPartition: {0, 0, 0, 2}},
			"letter 1 of partition 0 of orders-dead goes to partition 2 of topic orders, which has only partitions 0 to 1"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			b := newDeadLetterFixture(t, 1)
			valid := redrivetest.Headers(map[string][]byte{redrivetest.HeaderPartition: {0, 0, 0, 1}})
			otherValid := redrivetest.Headers(map[string][]byte{redrivetest.HeaderPartition: {0, 0, 0, 1}, redrivetest.HeaderOffset: make([]byte, 8)})
			for _, headers := range [][]kgo.RecordHeader{valid, redrivetest.Headers(tc.changed), otherValid} {
				require.NoError(t, b.cl.ProduceSync(b.ctx, &kgo.Record{Topic: "orders-dead", Key: []byte("k"), Headers: headers}).FirstErr())
			}
			total, note := b.redrive(exitProblem)
			require.Nil(t, total)
			require.Contains(t, note, tc.want)
			require.Contains(t, note, "nothing was replayed")
			require.Empty(t, b.read("orders", 1))
			b.redrive(exitProblem, "--dry-run")
			total, _ = b.redrive(exitOK, "--max", "1")
			require.EqualValues(t, 1, total["replayed"], "the invalid dead letter is beyond --max")
			if tc.name != "malformed" {
				return
			}
			total, _ = b.redrive(exitOK, "--skip-malformed")
			require.EqualValues(t, 1, total["malformed"])
			require.Len(t, b.read("orders", 1), 2)
		})
	}
}

func TestRedriveRejectsInvalidTopicsGroupsAndPrefixes(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=bad")
	b.fold("bad")
	_, note := b.redrive(exitUsage, "--to", "orders-dead")
	require.Contains(t, note, "must differ from the dead-letter topic")
	_, note = b.redrive(exitUsage, "--group", "g")
	require.Contains(t, note, "has offsets for topic orders, so another consumer uses it")
	_, note = b.redrive(exitUsage, "--prefix", strings.Repeat("x", 300))
	require.Contains(t, note, "TransactionalIDPrefix of 300 characters")
	_, note = b.call(exitIncomplete, "redrive", "--topic", "nothing")
	require.Contains(t, note, "topic nothing")
	require.Len(t, b.read("orders", 0), 1)
}

// commandResult is the outcome of a command that ran in the background.
type commandResult struct {
	status         int
	stdout, stderr string
}

// startRedrive runs redrive in a goroutine.
func (b *fixture) startRedrive(ctx context.Context) <-chan commandResult {
	done := make(chan commandResult, 1)
	go func() {
		var out, errs bytes.Buffer
		status := run(ctx, []string{"redrive", "--topic", "orders-dead", "--brokers", b.brokers}, &out, &errs)
		done <- commandResult{status, out.String(), errs.String()}
	}()
	return done
}

// command returns fencectl as a child process that is not started yet.
func (b *fixture) command(args ...string) *exec.Cmd {
	cmd := exec.Command(os.Args[0], append(args, "--brokers", b.brokers)...)
	cmd.Env = append(os.Environ(), asCommand+"=1")
	return cmd
}

// blockRequest blocks the nth request of a kind and closes held when it arrives. The argument of release
// decides whether the request is then handled or dropped.
func (b *fixture) blockRequest(kind kmsg.Key, nth int) (held <-chan struct{}, release func(handle bool)) {
	come, gone := make(chan struct{}), make(chan bool, 1)
	seen := 0
	b.cluster.ControlKey(kind.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.cluster.KeepControl()
		if seen++; seen != nth {
			return nil, nil, false
		}
		close(come)
		handle := false
		b.cluster.SleepControl(func() { handle = <-gone })
		return nil, errors.New("lost"), !handle
	})
	return come, func(handle bool) { gone <- handle }
}

func (b *fixture) await(c <-chan struct{}) {
	b.Helper()
	select {
	case <-c:
	case <-b.ctx.Done():
		b.Fatal("timed out waiting for a channel to close")
	}
}

// produceDeadLetters creates n orders of one key and their dead letters.
func (b *fixture) produceDeadLetters(n int) (values []string) {
	b.Helper()
	var events []string
	for i := range n {
		values = append(values, fmt.Sprintf("bad %d", i))
		events = append(events, "a0="+values[i])
	}
	b.produceOrders(events...)
	b.fold("bad")
	require.Len(b, b.read("orders-dead", 0), n)
	return values
}

// Wherever a run is killed, a dead letter's replay and the group's offset commit together or not at all. The
// next run resumes at once.
func TestKilledRedriveReplaysEachDeadLetterOnce(t *testing.T) {
	t.Parallel()
	const letters = 3 * redrive.RecordsPerTransaction
	for _, tc := range []struct {
		name string
		kind kmsg.Key
		late bool // the request in flight reaches the broker after the next run
	}{
		{"between two transactions", kmsg.TxnOffsetCommit, false},
		{"with records written", kmsg.EndTxn, false},
		{"with EndTxn in flight", kmsg.EndTxn, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			b := newDeadLetterFixture(t, 1)
			want := b.produceDeadLetters(letters)
			held, release := b.blockRequest(tc.kind, 3) // the takeover sends the first
			first := subprocess.StartInTest(t, b.command("redrive", "--topic", "orders-dead"))
			b.await(held)
			require.NoError(t, first.Signal(os.Kill))
			require.Error(t, first.Wait())
			if !tc.late {
				release(false)
			}
			total, _ := b.redrive(exitOK)
			if tc.late {
				release(true)
			}
			require.Equal(t, append(want, want...), b.values("orders", 0))
			require.Less(t, total["replayed"], float64(letters), "the first run had replayed some")
			require.Greater(t, total["replayed"], 0.0)
			require.EqualValues(t, 0, b.lag("orders-dead-redrive", "orders-dead"))
		})
	}
}

// A second run takes over from a blocked one, which is fenced when it continues.
func TestASecondRedriveTakesOver(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	want := b.produceDeadLetters(2 * redrive.RecordsPerTransaction)
	held, release := b.blockRequest(kmsg.EndTxn, 3)
	first := b.startRedrive(b.ctx)
	b.await(held)
	b.redrive(exitOK)
	release(true)
	got := <-first
	require.Equal(t, exitIncomplete, got.status)
	require.Contains(t, got.stderr, "run the command again to resume")
	require.Equal(t, append(want, want...), b.values("orders", 0))
}

// A failed run reports how much it replayed, and the next run resumes there.
func TestFailedRedriveCanBeResumed(t *testing.T) {
	b := newDeadLetterFixture(t, 1)
	want := b.produceDeadLetters(3 * redrive.RecordsPerTransaction)
	var passed []kmsg.Request // the takeover's commit, and one with dead letters
	denied := b.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit}, Group: "orders-dead-redrive", Err: kerr.GroupAuthorizationFailed, Count: -1, When: func(r kmsg.Request) bool {
		if len(passed) < 2 && !slices.Contains(passed, r) {
			passed = append(passed, r)
		}
		return !slices.Contains(passed, r)
	}})
	text, note := b.call(exitIncomplete, "redrive", "--topic", "orders-dead", "--timeout", "5s")
	done := len(b.values("orders", 0)) - len(want)
	require.Positive(t, done)
	require.Less(t, done, len(want))
	require.Contains(t, text, fmt.Sprintf("\n%d replayed", done))
	require.Regexp(t, "(?s)replay incomplete: .*; run the command again to resume", note)
	denied.Remove()
	total, _ := b.redrive(exitOK)
	require.EqualValues(t, len(want)-done, total["replayed"])
	require.Equal(t, append(want, want...), b.values("orders", 0))
}

func TestRedriveReportsAnInterruption(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceDeadLetters(2)
	held, release := b.blockRequest(kmsg.InitProducerID, 1)
	defer release(false)
	ctx, interrupt := context.WithCancel(b.ctx)
	ended := b.startRedrive(ctx)
	b.await(held)
	interrupt()
	got := <-ended
	require.Equal(t, exitIncomplete, got.status)
	require.Contains(t, got.stdout, "\n0 replayed")
	require.Contains(t, got.stderr, "context canceled; run the command again to resume")
}

// Events that retention would delete at once are not replayed.
func TestRedriveOfEventsOlderThanTheRetention(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=bad apple", "b1=good pear")
	b.fold("bad")
	minute := "60000"
	_, err := kadm.NewClient(b.cl).AlterTopicConfigs(b.ctx, []kadm.AlterConfig{{Name: "retention.ms", Value: &minute}}, "orders")
	require.NoError(t, err)
	_, note := b.redrive(exitProblem)
	require.Contains(t, note, "1 records are older than the retention of topic orders (retention.ms: 1m0s)")
	require.Contains(t, note, "nothing was replayed")
	began := time.Now().Truncate(time.Millisecond)
	total, _ := b.redrive(exitOK, "--now")
	require.EqualValues(t, 1, total["replayed"])
	all := b.read("orders", 0)
	require.False(t, all[len(all)-1].Timestamp.Before(began))
}

// After an expansion, --partitioner sends events to their keys' new partitions.
func TestRedriveIntoAnExpandedTopic(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=bad apple", "b1=bad pear", "c1=bad plum")
	b.fold("bad")
	require.NoError(t, b.cluster.CreateTopic("grown", 16, nil))
	_, note := b.call(exitOK, "redrive", "--topic", "orders-dead", "--to", "grown", "--dry-run")
	require.Contains(t, note, "records go back to partitions of topic grown where their keys do not belong")
	total, note := b.redrive(exitOK, "--to", "grown", "--partitioner", "murmur2")
	require.EqualValues(t, 3, total["replayed"])
	require.NotContains(t, note, "do not belong")
	for _, key := range []string{"a0", "b1", "c1"} {
		there := b.read("grown", murmur2([]byte(key), 16))
		require.True(t, slices.ContainsFunc(there, func(r *kgo.Record) bool { return string(r.Key) == key }), key)
	}
}

// After an expansion, an event's original partition may no longer have its key's state.
func TestRedriveRefusesTheOldPartitionOfAMovedKey(t *testing.T) {
	t.Parallel()
	s := newRepartitionFixture(t, 2)
	require.NoError(t, s.cluster.CreateTopic("orders-dead", 1, nil))
	s.send(keysUpTo(100)...)
	s.expand("in", 4)
	s.send(keysUpTo(100)...)
	leaves := keyAt(t, "leaves", 0, 2)
	headers := redrivetest.Headers(map[string][]byte{redrivetest.HeaderTopic: []byte("in"), redrivetest.HeaderPartition: {0, 0, 0, 0}})
	fail := func(value string) {
		letter := &kgo.Record{Topic: "orders-dead", Key: []byte(leaves), Value: []byte(value), Headers: headers}
		require.NoError(t, s.client().ProduceSync(s.ctx, letter).FirstErr())
	}
	fail("first")

	_, note := s.redrive(exitProblem)
	require.Contains(t, note, "1 records came from partitions of topic in where their keys no longer belong")
	require.Contains(t, note, "nothing was replayed")
	s.cl = s.client() // a new client sees the added partitions
	for partitioner, want := range map[string]int32{"murmur2": 2, "original": 0} {
		before := s.read("in", want)
		s.redrive(exitOK, "--partitioner", partitioner)
		fail(partitioner)
		after := s.read("in", want)
		require.Len(t, after, len(before)+1, partitioner)
		require.Equal(t, leaves, string(after[len(before)].Key))
	}
}

// If the producers use a custom partitioner, redrive cannot detect that keys have moved.
func TestRedriveIntoATopicWithACustomPartitioner(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	for i := range 2 * redrive.MinSampleKeys {
		b.produceOrders(fmt.Sprintf("%d-%d=fine", i, i%2))
	}
	b.produceOrders("a0=bad", "b0=bad", "c0=bad", "d0=bad", "e0=bad", "f0=bad")
	b.fold("bad")
	total, note := b.redrive(exitOK)
	require.EqualValues(t, 6, total["replayed"])
	require.Contains(t, note, "if partitions were added, pass --partitioner")
}

// With --original-topic, the dead letters of a deleted input do not block the others.
func TestRedriveOfOneOriginalTopic(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=bad apple")
	b.fold("bad")
	letter := b.read("orders-dead", 0)[0]
	for i, h := range letter.Headers {
		if h.Key == redrivetest.HeaderTopic {
			letter.Headers[i].Value = []byte("gone")
		}
	}
	require.NoError(t, b.cl.ProduceSync(b.ctx, &kgo.Record{Topic: "orders-dead", Key: letter.Key, Value: letter.Value, Headers: letter.Headers}).FirstErr())
	_, note := b.redrive(exitProblem)
	require.Contains(t, note, "goes to topic gone, which does not exist")
	total, _ := b.redrive(exitOK, "--original-topic", "orders")
	require.EqualValues(t, 1, total["replayed"])
	require.EqualValues(t, 1, total["passed_over"])
}
