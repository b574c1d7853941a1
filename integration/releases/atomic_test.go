package releases

import (
	"encoding/binary"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file hands over programs that use Module.ProcessAtomically and Module.DeadLetter.

const lettersTopic = "letters"

func testAtomicCalls(t *testing.T, old, current string) {
	testOvertakenRecords(t, old, current, "atomic", "atomic")
	deploy(t, "atomic-invoices", "upgrade with a progress list", func(d *deployment) { d.handOverProgressList(old, current) })
	deploy(t, "atomic-invoices", "rollback with a progress list", func(d *deployment) {
		d.passOnProgressList(old, current)
		trafficOf(d, invoicesModel).finish(old)
	})

	for _, program := range []string{"atomic", "sequential"} {
		deploy(t, "letters", fmt.Sprint("one group with old atomic and current ", program), func(d *deployment) {
			d.variants = map[string]string{old: "atomic", current: program}
			testRollingDeploy(d, old, current)
		})
	}
}

func testOvertakenRecords(t *testing.T, old, current, program, successor string) {
	deployPort(t, program, current, successor, "upgrade and rollback with overtaken records", func(d *deployment) {
		d.crashWithOvertakenRecords(old)
		d.serveAlone(current, "")
		d.crashWithOvertakenRecords(old)
		d.crashWithInheritedList(current, keys[0])
		d.serveAlone(old, "")
	})
}

// crashWithOvertakenRecords kills the only member, which runs a release, while one key hangs. The other keys have committed states and
// tombstones for records beyond the committed offset.
func (d *deployment) crashWithOvertakenRecords(binary string) {
	d.Helper()
	stuckKey := keys[0]
	partition := partitionOf(stuckKey)
	stuckOffset := d.End(d.Input, partition)
	m := d.start(binary, "-stuck-key", stuckKey)

	var stuck []string
	for range len(keys) + 1 { // enough rounds to delete each key
		d.produce()
		stuck = append(stuck, countToLimitOutput(stuckKey, d.rounds)...)
	}
	due := len(d.outputs) - len(stuck)
	d.await("all but the stuck key have their outputs", func() bool { return len(d.written()) >= due })

	// These checks precede the kill, which can leave transactions open that block readers.
	require.ElementsMatch(d, d.outputs, append(d.written(), stuck...))
	require.LessOrEqual(d, d.Committed(partition).Offset, stuckOffset)
	m.kill()
}

func handOverLetters(d *deployment, from, to version) { replayLetters(d, "atomic", from, to) }

// replayLetters runs a program with one version, and replays its dead letters with the fencectl of the other.
func replayLetters(d *deployment, program string, from, to version) {
	d.variants = map[string]string{from.member: program}
	d.serveAlone(from.member, "")
	d.requireReplayedLetters(to)
}

func (d *deployment) requireReplayedLetters(v version) {
	d.Helper()
	want := d.badEvents()
	d.redriveTopic(lettersTopic, v, len(want), "--now") // the events are older than the input's retention

	var replayed []string
	for _, r := range d.unread(d.Group, d.Input) {
		replayed = append(replayed, string(r.Value))
	}
	require.ElementsMatch(d, want, replayed)
}

func badValue(key string, n int) string { return fmt.Sprint("bad ", key, n) }

func badAndGoodEvent(key string, n int) []*kgo.Record {
	bad := keyedEvent(key, n)
	bad[0].Value = []byte(badValue(key, n))
	return append(bad, keyedEvent(key, n)...)
}

// badEvents returns the values of the bad events so far.
func (d *deployment) badEvents() (values []string) {
	for n := 1; n <= d.rounds; n++ {
		for _, key := range keys {
			values = append(values, badValue(key, n))
		}
	}
	return values
}

// checkLetters checks that each bad event has one dead letter, with the headers of docs/internals/format.md.
func checkLetters(d *deployment) {
	d.Helper()
	want := d.badEvents()
	var letters []*kgo.Record
	d.await(fmt.Sprint("round ", d.rounds, " has its dead letters"), func() bool {
		letters = d.Read(lettersTopic, 0)
		return len(letters) >= len(want)
	})

	events := map[string]*kgo.Record{}
	for _, e := range d.readAll(d.Input) {
		events[string(e.Value)] = e
	}

	var values []string
	for _, letter := range letters {
		values = append(values, string(letter.Value))
	}
	require.ElementsMatch(d, want, values)

	for _, letter := range letters {
		event := events[string(letter.Value)]
		require.Equal(d, event.Key, letter.Key)
		headers := slices.DeleteFunc(letter.Headers, isFirstAttempt) // releases up to 0.11 do not write that header
		require.ElementsMatch(d, []kgo.RecordHeader{
			{Key: "kafka_dlt-original-topic", Value: []byte(d.Input)},
			{Key: "kafka_dlt-original-partition", Value: binary.BigEndian.AppendUint32(nil, uint32(event.Partition))},
			{Key: "kafka_dlt-original-offset", Value: binary.BigEndian.AppendUint64(nil, uint64(event.Offset))},
			{Key: "kafka_dlt-original-timestamp", Value: binary.BigEndian.AppendUint64(nil, uint64(event.Timestamp.UnixMilli()))},
			{Key: "kafka_dlt-exception-message", Value: []byte("the event is bad")},
		}, headers)
	}
}

func isFirstAttempt(h kgo.RecordHeader) bool {
	return h.Key == "flow.attempts" && string(h.Value) == "1"
}
