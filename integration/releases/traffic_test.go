package releases

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file feeds a program with concurrent calls, so that calls return before those of a hot key in each partition.

const (
	// hotBacklog records take a member at least 5 s, which is longer than its RevokeTimeout.
	hotBacklog = 100
	// roundInterval is the minimum time between the rounds that are produced during a rebalance.
	roundInterval = 200 * time.Millisecond
)

// addition is an event that adds an amount to one state.
type addition struct {
	value    string // of the input record
	stateKey string
	amount   int
}

// trafficModel describes a program whose states are sums.
type trafficModel struct {
	// round returns a key's events of round n.
	round func(key string, n int) []addition
	// hotStateKey returns the state that counts a hot key's events, whose value is "1".
	hotStateKey func(key string) string
}

// traffic is a deployment with the states that its input must result in.
type traffic struct {
	*deployment
	model     trafficModel
	lastRound time.Time
	release   string // the binary whose calls commit out of order, if any
}

// newTraffic starts a real Kafka.
func newTraffic(t *testing.T, program string, model trafficModel) *traffic {
	d := newDeploymentOn(t, startKafka(t), program)

	// Each kill costs a session timeout, so the default deadline is too short on a busy machine.
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	t.Cleanup(cancel)
	d.Ctx = ctx

	return trafficOf(d, model)
}

func trafficOf(d *deployment, model trafficModel) *traffic {
	return &traffic{deployment: d, model: model}
}

func hotKeyOf(partition int32) string { return keyIn(partition, "hot") }

// keyIn returns a key of a partition that begins with prefix.
func keyIn(partition int32, prefix string) string {
	for i := 0; ; i++ {
		if key := fmt.Sprint(prefix, i); partitionOf(key) == partition {
			return key
		}
	}
}

// sums returns the committed states of all partitions.
func (tr *traffic) sums() map[string]int {
	tr.Helper()
	sums := map[string]int{}
	for id := range tr.Partitions {
		for key, value := range tr.Values(id) {
			n, err := strconv.Atoi(value)
			require.NoError(tr, err, "state %q", key)
			sums[key] = n
		}
	}
	return sums
}

// expect adds a key's events to the wanted states, and returns their input records.
func (tr *traffic) expect(key string, events ...addition) (records []*kgo.Record) {
	for _, a := range events {
		records = append(records, &kgo.Record{Topic: tr.Input, Partition: partitionOf(key), Key: []byte(key), Value: []byte(a.value)})
		tr.wantedSums[a.stateKey] += a.amount
	}
	return records
}

// produceRound refills the hot keys' backlogs, and then writes the next round of the other keys.
func (tr *traffic) produceRound() {
	tr.Helper()
	var records []*kgo.Record
	sums := tr.sums()
	for id := range tr.Partitions {
		key := hotKeyOf(id)
		stateKey := tr.model.hotStateKey(key)
		for tr.wantedSums[stateKey] < sums[stateKey]+hotBacklog {
			records = append(records, tr.expect(key, addition{"1", stateKey, 1})...)
		}
	}

	tr.rounds++
	for _, key := range keys {
		records = append(records, tr.expect(key, tr.model.round(key, tr.rounds)...)...)
	}

	require.NoError(tr, tr.Admin.ProduceSync(tr.Ctx, records...).FirstErr())
	tr.lastRound = time.Now()
}

// overtake waits until a round has overtaken earlier records of each hot key. A release has then committed the round, and the
// current code keeps its results until their turn. It leaves a further round in flight.
func (tr *traffic) overtake() {
	tr.Helper()
	tr.await("a round has overtaken the hot keys", func() bool {
		tr.produceRound()

		before := tr.sums()
		var sums map[string]int
		tr.await(fmt.Sprint("round ", tr.rounds, " has been called"), func() bool {
			sums = tr.sums()
			return tr.haveHotKeysAdvanced(before, sums) && tr.hasLastRoundOfRelease(sums)
		})
		return tr.areHotKeysBehind(sums)
	})
	tr.produceRound()
}

// haveHotKeysAdvanced reports whether each hot key has had enough calls for the quick calls of a round to return meanwhile.
func (tr *traffic) haveHotKeysAdvanced(before, sums map[string]int) bool {
	for id := range tr.Partitions {
		if stateKey := tr.model.hotStateKey(hotKeyOf(id)); sums[stateKey] < min(before[stateKey]+5, tr.wantedSums[stateKey]) {
			return false
		}
	}
	return true
}

// hasLastRoundOfRelease reports whether the last round has committed in the partitions that members of the release serve.
func (tr *traffic) hasLastRoundOfRelease(sums map[string]int) bool {
	for _, key := range keys {
		events := tr.model.round(key, tr.rounds)
		stateKey := events[len(events)-1].stateKey
		servesKey := func(m *member) bool { return m.binary == tr.release && m.serves(partitionOf(key)) }
		if sums[stateKey] < tr.wantedSums[stateKey] && slices.ContainsFunc(tr.members, servesKey) {
			return false
		}
	}
	return true
}

// areHotKeysBehind reports whether each hot key has half of its backlog left, which is more than a graceful stop processes.
func (tr *traffic) areHotKeysBehind(sums map[string]int) bool {
	for id := range tr.Partitions {
		stateKey := tr.model.hotStateKey(hotKeyOf(id))
		if backlog := tr.wantedSums[stateKey] - sums[stateKey]; backlog < hotBacklog/2 {
			return false
		}
	}
	return true
}

// produceUntilBalanced writes rounds until the running members serve equal shares of the partitions.
func (tr *traffic) produceUntilBalanced() {
	tr.Helper()
	share := partitions / len(tr.members)
	for _, m := range tr.members {
		m.await(fmt.Sprint("the member serves ", share, " partitions"), func(h *health) bool {
			if time.Since(tr.lastRound) >= roundInterval {
				tr.produceRound()
			}
			return h.Missing == "" && len(h.Partitions) == share
		})
	}
}

// requireExactSums waits until the input is processed, and compares all states with the model.
func (tr *traffic) requireExactSums() {
	tr.Helper()
	tr.awaitInput()
	require.Equal(tr, tr.wantedSums, tr.sums())
}
