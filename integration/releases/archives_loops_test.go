package releases

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file writes and continues the archives of the loops, including Module.Process and Module.Poll, which only releases have.

func writeStoreWithoutTombstones(d *storedDeployment, old writer) {
	d.dropTombstones(old.member, d.disk())
	d.produce()
}

// writeHalfDoneRecord kills the member while the first of a partition's records is unstarted, the second is between its two
// writes, and the last two are finished. The first two keys have a further record each.
func writeHalfDoneRecord(d *storedDeployment, old writer) {
	const partition = 0
	stuck, halfDone, finished := keyIn(partition, "stuck"), keyIn(partition, "half-done"), keyIn(partition, "finished")
	for _, key := range []string{stuck, halfDone, stuck, halfDone, finished, finished} {
		require.NoError(d, d.Admin.ProduceSync(d.Ctx, &kgo.Record{Topic: d.Input, Partition: partition, Key: []byte(key)}).FirstErr())
		d.wantedSums[key]++
		d.wantedSums["again/"+key]++
	}

	stored := map[string]int{finished: 2, "again/" + finished: 2}
	if !hasAtomicCalls(d.program) { // an atomic call commits nothing before it returns
		stored[halfDone] = 1
	}

	signal := filepath.Join(d.TempDir(), "half-done")
	m := d.start(old.member, "-stuck-key", stuck, "-half-done-key", halfDone, "-half-done-file", signal)
	d.await("a call is between its writes", func() bool {
		_, err := os.Stat(signal)
		return err == nil
	})
	trafficOf(d.deployment, trafficModel{}).awaitSums(stored)
	m.kill()
	require.Zero(d, d.Committed(partition).Offset)
}

// continueHalfDoneRecord starts a function that never asks Snapshot.Contains. It is refused at each start, without any write for the
// half done record, until the function does what the error says.
func continueHalfDoneRecord(d *storedDeployment, current version) {
	refusal := "may be half done"
	if strings.HasPrefix(d.programOf(current.member), "handler") {
		refusal = "a crash would apply that record twice"
	}

	halfDone := keyIn(0, "half-done")
	for range 2 {
		logged := d.requireRefusal(refusal, current.member)
		require.Contains(d, logged, "Contains")

		states := d.Values(0)
		require.Equal(d, "1", states[halfDone])
		require.NotContains(d, states, "again/"+halfDone)
	}
	continueWithContains(d, current)
}

// continueWithContains lets the successor's function ask Snapshot.Contains for each state, and skip only the writes that are complete.
func continueWithContains(d *storedDeployment, current version) {
	d.variants[current.member] += withContains
	continueSums(d, current)
}

// continueSums finishes the backlog of a program whose states are sums.
func continueSums(d *storedDeployment, current version) {
	trafficOf(d.deployment, trafficModel{}).finish(current.member)
}

func continueSumsAfterReset(d *storedDeployment, current version) {
	d.rewind()
	continueSums(d, current)
}

func writeProgressList(d *storedDeployment, old writer) { d.crashWithProgressList(old.member) }

// writeWriters leaves an unfinished record. Only the writers of its state show that the state contains the record.
func writeWriters(d *storedDeployment, old writer) {
	d.crashAfterWrite(old.member)
	require.Equal(d, "=0,-1,af63dc4c8601ec8c:0", d.stateHeader(d.State, counterPrefix+unfinishedCustomer, "process.writers"))
}

func continueWriters(d *storedDeployment, current version) {
	d.flags = append(d.flags, "-state-prefix", counterPrefix)
	continueSums(d, current)
}

func writeUnfinishedCall(d *storedDeployment, old writer) { d.crashInUnfinishedCall(old.member) }

// writeUncountedTombstone leaves a tombstone that a replay needs. The commit says that there is one, but has no count.
func writeUncountedTombstone(d *storedDeployment, old writer) {
	const deleted = "a" // at its second event
	partition := partitionOf(deleted)
	stuck := keyIn(partition, "stuck")
	d.Produce(partition, stuck, deleted, deleted)

	m := d.start(old.member, "-stuck-key", stuck)
	d.await("the key is deleted", func() bool { return len(d.written()) == 2 })
	m.kill()

	meta, _ := format.ParseMetadata(d.Committed(partition).Metadata)
	require.True(d, meta.Tombstones.Exist())
	require.Nil(d, meta.Tombstones.Counts)
}

// refuseExpiredTombstone lets compaction remove the tombstone. A replay would then repeat the outputs of the deleted key.
func refuseExpiredTombstone(d *storedDeployment, current version) {
	atOnce := []kadm.AlterConfig{{Name: "delete.retention.ms", Value: new("1")}}
	_, err := kadm.NewClient(d.Admin).AlterTopicConfigs(d.Ctx, atOnce, d.State)
	require.NoError(d, err)
	d.cluster.Compact()
	require.Empty(d, d.readAll(d.State))

	d.requireRefusal("TombstonesExpired", current.member)
	require.Len(d, d.written(), 2)
}

// continueLetters also replays the dead letters of both versions.
func continueLetters(d *storedDeployment, current version) {
	continueRounds(d, current)
	d.requireReplayedLetters(current)
}

// sweptOrders is the number of states that the tick of the program "sweep" finds. It is enough for several parts.
const sweptOrders = 60

// writeInterruptedTick kills the member in a tick that has committed some of its parts.
func writeInterruptedTick(d *storedDeployment, old writer) {
	const partition = 0
	tick := roundTime(60)
	var events []*kgo.Record
	for i := range sweptOrders {
		order := keyIn(partition, fmt.Sprintf("order-%02d-", i))
		events = append(events, &kgo.Record{Topic: d.Input, Key: []byte(order), Value: []byte("open"), Timestamp: roundTime(1)})
		d.outputs = append(d.outputs, fmt.Sprint(order, " ", tick.Unix()))
	}
	lastOrder := string(events[len(events)-1].Key)
	events = append(events, &kgo.Record{Topic: d.Input, Key: []byte(keyIn(partition, "clock")), Timestamp: tick.Add(time.Second)})
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, events...).FirstErr())

	m := d.start(old.member, "-stuck-key", lastOrder)
	d.await("a part of the tick has committed", func() bool { return len(d.written()) > 0 })
	m.kill()

	require.Less(d, len(d.written()), sweptOrders)
	require.Regexp(d, fmt.Sprintf(`^%d,1,`, tick.UnixMilli()), d.commitField("ticks"), "one tick is unfinished")
}

// continueTick checks that the interrupted tick expires the remaining orders, and not a later one.
func continueTick(d *storedDeployment, current version) {
	m := d.start(current.member)
	d.await("all orders have expired", func() bool { return len(d.written()) >= sweptOrders })
	m.stop()

	require.Equal(d, d.outputs, d.written())
	require.Empty(d, d.Values(0))
}

func writePartitionCount(d *storedDeployment, old writer) {
	writeBacklog(d, old)
	require.Equal(d, fmt.Sprint(partitions), d.commitField("partitions"))
}

// refuseAddedPartitions grows both topics, so that only the stored count shows that keys have moved.
func refuseAddedPartitions(d *storedDeployment, current version) {
	d.Grow(d.Input, 1)
	d.Grow(d.State, 1)
	d.requireRefusal("PartitionCountChanged", current.member)
}
