package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// startCounter runs a flow that writes "GROUP COUNT" for each event. If isBroken, the value "old" goes to the topic "dead" instead.
func (f *jobFixture) startCounter(group string, isBroken bool, inputs ...string) (stop func()) {
	m, err := persistence.New(append(f.options(), persistence.Kafka(kgo.ConsumerGroup(group), kgo.ConsumeTopics(inputs...)),
		persistence.SnapshotTopic(group+".state"), persistence.CreateSnapshotTopic(-1, nil), persistence.TransactionalIDPrefix(group))...)
	require.NoError(f, err)

	run := flowRunner(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"),
		Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
			if isBroken && string(r.Value) == `"old"` {
				return errBroken
			}
			k.State++
			k.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, group, " ", k.State)})
			return nil
		}})

	ctx, cancel := context.WithCancel(f.Ctx)
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(f, errors.Join(run(ctx, m), m.Close(f.Ctx))) })
	stop = func() {
		cancel()
		running.Wait()
	}
	f.Cleanup(stop)
	return stop
}

// failInCounter leaves a stopped flow with one dead letter.
func (f *jobFixture) failInCounter(group, key string) {
	f.put("visits", 0, key, "old")
	stop := f.startCounter(group, true, "visits")
	f.awaitRecords("dead", 1)
	stop()
}

func TestRedriveOfAFlowRepeatsNoEventForAnotherFlow(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.failInCounter("failed", "tea")
		f.startCounter("healthy", false, "visits")
		f.expect("out", "healthy 1")

		require.Regexp(f, "(?s)groups failed, healthy.*--to.*nothing was replayed", f.call(exitProblem, "redrive --topic dead"))
		f.call(exitOK, "redrive --topic dead --allow-duplicates --dry-run")

		f.CreateTopic("retries", 1, nil)
		stop := f.startCounter("failed", false, "visits", "retries")
		f.call(exitOK, "redrive --topic dead --to retries")
		f.expect("out", "healthy 1", "failed 1")

		stop()
		f.startCounter("failed", false, "visits")
		f.visit(0, 1, "tea")
		f.expect("out", "healthy 1", "failed 1", "healthy 2", "failed 2")
	})
}

func TestRedriveOfAJobRepeatsNoEventForAFlow(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.put("visits", 0, "tea", "old")
		f.startCounter("healthy", false, "visits")
		f.startKeepingLast(func(_ *stream.Job, in stream.Stream[string]) {
			runningTotal("direct", stream.ByRecordKey(in)).To("out", nil, nil)
		})
		f.awaitRecords("j.dead-letters", 1)
		f.expect("out", "healthy 1")

		require.Regexp(f, `groups healthy, .*\n0 replayed`, f.call(exitProblem, redriveLetters))
		f.call(exitOK, redriveLetters+" --allow-duplicates --group other")
		f.expect("out", "healthy 1", "healthy 2", "direct tea 1")
	})
}

func TestRedriveSucceedsOnceARetiredGroupIsDeleted(t *testing.T) {
	retire := func(f *jobFixture) {
		stop := f.startCounter("retired", false, "visits")
		f.expect("out", "retired 1")
		stop()
	}
	followRemedy := func(f *jobFixture, line, rerun string) {
		require.Contains(f, f.call(exitProblem, line), "kafka-consumer-groups.sh --delete")
		_, err := f.admin.DeleteGroup(f.Ctx, "retired")
		require.NoError(f, err)
		require.Contains(f, f.call(exitOK, line+rerun), "1 replayed")
	}

	withPrices(t, func(f *jobFixture) {
		f.failInCounter("failed", "tea")
		retire(f)
		followRemedy(f, "redrive --topic dead", "")
	})
	withPrices(t, func(f *jobFixture) {
		f.put("visits", 0, "tea", "old")
		retire(f)
		f.startKeepingLast(func(_ *stream.Job, in stream.Stream[string]) {
			runningTotal("direct", stream.ByRecordKey(in)).To("out", nil, nil)
		})
		f.awaitRecords("j.dead-letters", 1)
		followRemedy(f, redriveLetters, " --group other")
	})
}

func TestADryRunPrintsTheWholeCause(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.produce(&kgo.Record{Topic: "visits", Key: []byte("tea"), Value: []byte("12")})
		f.startKeepingLast(func(_ *stream.Job, in stream.Stream[string]) { in.To("out", nil, nil) })
		f.awaitRecords("j.dead-letters", 1)
		require.Regexp(f, "decoding a string: .* set Source.Codec\n", f.call(exitOK, redriveLetters+" --dry-run"))
	})
}

func TestRedriveNamesTheConsumersOfOtherLibraries(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.failInCounter("failed", "tea")
		require.NoError(f, f.admin.CommitAllOffsets(f.Ctx, "archive", kadm.Offsets{"visits": {0: {Topic: "visits", At: 1, LeaderEpoch: -1}}}))

		text := f.call(exitOK, "redrive --topic dead")
		require.Contains(f, text, "groups archive, failed")
		require.Contains(f, text, "after newer events")
	})
}

// The new partition is empty, so no sample shows the partitioner.
func TestRedriveRightAfterARepartitionSplitsNoKey(t *testing.T) {
	leaves := keyAt(t, "leaves", 1, 1)
	withPrices(t, func(f *jobFixture) {
		f.put("visits", 0, leaves, "first")
		f.failInCounter("j.count", leaves)
		f.expandVisitsTo(2)
		f.call(exitOK, repartitionCount)
		f.startCounter("j.count", false, "visits")

		require.Contains(f, f.call(exitProblem, "redrive --topic dead"), "--partitioner murmur2")
		f.call(exitOK, "redrive --topic dead --partitioner murmur2")
		f.expect("out", "j.count 1", "j.count 2")
	})
}
