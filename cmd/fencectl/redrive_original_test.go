package main

import (
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive/redrivetest"
)

// produceReference writes a dead letter that omits parts of a record and references it instead.
func (b *fixture) produceReference(event *kgo.Record, omitted string) {
	b.Helper()
	l := &kgo.Record{Topic: "orders-dead", Headers: redrivetest.Headers(map[string][]byte{
		redrivetest.HeaderTopic:     []byte(event.Topic),
		redrivetest.HeaderPartition: binary.BigEndian.AppendUint32(nil, uint32(event.Partition)),
		redrivetest.HeaderOffset:    binary.BigEndian.AppendUint64(nil, uint64(event.Offset)),
		redrivetest.HeaderTimestamp: binary.BigEndian.AppendUint64(nil, uint64(event.Timestamp.UnixMilli())),
		redrivetest.HeaderOmitted:   []byte(omitted),
	})}
	if !strings.Contains(omitted, "key") {
		l.Key = event.Key
	}
	if !strings.Contains(omitted, "value") {
		l.Value = event.Value
	}
	require.NoError(b, b.cl.ProduceSync(b.ctx, l).FirstErr())
}

// deleteBefore deletes the records below offset, as retention does. An offset of -1 deletes all.
func (b *fixture) deleteBefore(topic string, partition int32, offset int64) {
	b.Helper()
	deleted, err := kadm.NewClient(b.cl).DeleteRecords(b.ctx, kadm.OffsetsList{{Topic: topic, Partition: partition, At: offset}}.Offsets())
	require.NoError(b, err)
	require.NoError(b, deleted.Error())
}

func TestRedriveReadsReferencedEvents(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=1", "b1=2", "c0=3", "d1=4")
	events := append(b.read("orders", 0), b.read("orders", 1)...)
	for i, omitted := range []string{"headers", "headers,value", "headers,value,key", "value"} {
		b.produceReference(events[i], omitted)
	}
	text, _ := b.call(exitOK, "redrive", "--topic", "orders-dead", "--dry-run")
	require.Regexp(t, `\n0 +2 +b1 +orders +1 +0 `, text, "the key comes from the event, since the dead letter omits it")
	require.Contains(t, text, "\n4 would be replayed, 0 skipped, 0 malformed, 0 failed")
	b.redrive(exitOK)
	for i, again := range append(b.read("orders", 0)[2:], b.read("orders", 1)[2:]...) {
		require.Equal(t, events[i].Key, again.Key)
		require.Equal(t, events[i].Value, again.Value)
		require.Equal(t, headersOfCopy(events[i]), again.Headers)
		require.Equal(t, events[i].Timestamp, again.Timestamp)
	}
	total, _ := b.redrive(exitOK)
	require.EqualValues(t, 0, total["replayed"])
}

// The event exceeds a client's default batch size, and its dead letter only references it.
func TestRedriveOfALargeEvent(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	large := "3000000"
	_, err := kadm.NewClient(b.cl).AlterTopicConfigs(b.ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &large}}, "orders", "orders-dead")
	require.NoError(t, err)
	b.cl = b.client(kgo.ProducerBatchMaxBytes(3_000_000), kgo.ProducerBatchCompression(kgo.NoCompression()))
	b.produceOrders("a0="+strings.Repeat("x", 1_400_000), "a0=small")
	events := b.read("orders", 0)
	for _, e := range events {
		b.produceReference(e, "headers,value")
	}
	total, _ := b.redrive(exitOK)
	require.EqualValues(t, 2, total["replayed"])
	require.True(t, b.values("orders", 0)[2] == string(events[0].Value))
}

// The topic's size limit was lowered. The events that it rejects do not block the others.
func TestRedriveReportsRejectedEvents(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.cl = b.client(kgo.ProducerBatchCompression(kgo.NoCompression()))
	noise := make([]byte, 5000)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	b.produceOrders("a0=bad 0", "a0=bad "+string(noise), "a0=bad 2", "a0=bad 3"+string(noise), "a0=bad 4")
	b.fold("bad")
	small := "2000"
	_, err := kadm.NewClient(b.cl).AlterTopicConfigs(b.ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &small}}, "orders")
	require.NoError(t, err)
	text, _ := b.call(exitProblem, "redrive", "--topic", "orders-dead", "--dry-run")
	require.Regexp(t, `\nrecord 1 of partition 0 of orders, dead letter \d+ of partition 0: .*MESSAGE_TOO_LARGE.*max.message.bytes is 2000`, text)
	require.Contains(t, text, "\n3 would be replayed, 0 skipped, 0 malformed, 2 failed\n")
	text, _ = b.call(exitProblem, "redrive", "--topic", "orders-dead")
	require.Regexp(t, `\nrecord 1 of partition 0 of orders, dead letter \d+ of partition 0: .*MESSAGE_TOO_LARGE`, text)
	require.Regexp(t, `\nrecord 3 of partition 0 of orders, dead letter \d+ of partition 0: .*MESSAGE_TOO_LARGE`, text)
	require.Contains(t, text, "\n3 replayed, 0 skipped, 0 malformed, 2 failed\n")
	require.Equal(t, []string{"bad 0", "bad 2", "bad 4"}, b.values("orders", 0)[5:])
}

func TestRedriveReportsDeletedEvents(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=0", "a0=1", "a0=2", "b1=3")
	writer := b.client(kgo.TransactionalID("writer"))
	require.NoError(t, writer.BeginTransaction())
	aborted := &kgo.Record{Topic: "orders", Key: []byte("a0")}
	require.NoError(t, writer.ProduceSync(b.ctx, aborted).FirstErr())
	require.NoError(t, writer.EndTransaction(b.ctx, kgo.TryAbort))
	events := b.read("orders", 0)
	other := func(change func(*kgo.Record)) *kgo.Record {
		e := *events[1]
		change(&e)
		return &e
	}
	for _, gone := range []*kgo.Record{
		events[0], // by retention
		aborted,   // like a compacted record: a gap between other records
		other(func(e *kgo.Record) { e.Offset = 1000 }),
		other(func(e *kgo.Record) { e.Timestamp = e.Timestamp.Add(1e9) }), // the offset now holds another record
		other(func(e *kgo.Record) { e.Key = []byte("c0") }),
		other(func(e *kgo.Record) { e.Partition = 7 }),
		other(func(e *kgo.Record) { e.Topic = "deleted" }),
	} {
		b.produceReference(gone, "headers,value")
	}
	b.produceReference(events[2], "headers,value")
	b.produceReference(b.read("orders", 1)[0], "headers,value")
	b.deleteBefore("orders", 0, 1)

	const first = "\nrecord 0 of partition 0 of orders, dead letter 0 of partition 0: the dead letter references a record that no longer exists\n"
	text, _ := b.call(exitProblem, "redrive", "--topic", "orders-dead", "--dry-run")
	require.Contains(t, text, first)
	require.Contains(t, text, "\n2 would be replayed, 0 skipped, 0 malformed, 7 failed\n")

	// Run fencectl as a process, to check its real exit status.
	command := b.command("redrive", "--topic", "orders-dead")
	out, err := command.Output()
	var exit *exec.ExitError
	require.True(t, errors.As(err, &exit), "%v", err)
	require.Equal(t, exitProblem, exit.ExitCode(), "%s", exit.Stderr)
	require.Contains(t, string(out), first)
	require.Contains(t, string(out), "\nrecord 1 of partition 7 of orders, dead letter 5 of")
	require.Contains(t, string(out), "\nrecord 1 of partition 0 of deleted, dead letter 6 of")
	require.Contains(t, string(out), "\n2 replayed, 0 skipped, 0 malformed, 7 failed\n")
	require.Equal(t, []string{"1", "2", "2"}, b.values("orders", 0))
	require.Equal(t, []string{"3", "3"}, b.values("orders", 1))

	total, _ := b.redrive(exitOK)
	require.EqualValues(t, 0, total["failed"], "a failure is reported only once")
}

// An event may be deleted between the check and the replay.
func TestRedriveReportsAnEventDeletedDuringTheRun(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceOrders("a0=0", "a0=1")
	for _, e := range b.read("orders", 0) {
		b.produceReference(e, "headers,value")
	}
	held, release := b.blockRequest(kmsg.JoinGroup, 1)
	ended := b.startRedrive(b.ctx)
	b.await(held)
	b.deleteBefore("orders", 0, 1)
	release(true)
	got := <-ended
	require.Equal(t, exitProblem, got.status, got.stderr)
	require.Contains(t, got.stdout, "record 0 of partition 0 of orders, dead letter 0 of partition 0: ")
	require.Contains(t, got.stdout, "\n1 replayed, 0 skipped, 0 malformed, 1 failed")
	require.Equal(t, []string{"1", "1"}, b.values("orders", 0))
}
