package integration

import (
	"context"
	"fmt"
	"maps"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

const (
	quotaEnv = "PERSISTENCE_TEST_QUOTA"
	quotaTTL = 20 * time.Second
)

// runQuota counts each key's requests with the manual's recipe for a TTL and default options, until it is killed. spec has the
// brokers, the group, and the input and snapshot topics, separated by spaces.
func runQuota(spec string) error {
	var brokers, group, input, state string
	if _, err := fmt.Sscan(spec, &brokers, &group, &input, &state); err != nil {
		return err
	}

	quota, err := flow.New(flow.Spec[int]{
		Codec: flow.JSON[int](1),
		Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			k.State++
			k.ExpireAt(k.Now().Add(quotaTTL))
			return nil
		},
	})
	if err != nil {
		return err
	}

	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(strings.Split(brokers, ",")...), kgo.ConsumerGroup(group), kgo.ConsumeTopics(input)),
		persistence.SnapshotTopic(state),
		persistence.TransactionalIDPrefix(group),
	)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())
	return quota.Run(context.Background(), module)
}

// The next member gets the partitions after the default session timeout of 45 s, when every expiry is overdue.
func TestBusyKeysOutliveAKillThatIsLongerThanTheirTTL(t *testing.T) {
	tier.Nightly(t)
	const partitions, busyKeys = 2, 20
	cluster := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	w := kit.NewEnv(t, kit.Backend{Brokers: cluster.Brokers(), TransactionVersion: 2}, partitions)

	start := func() *subprocess.Process {
		spec := strings.Join([]string{strings.Join(w.Brokers, ","), w.Group, w.Input, w.State}, " ")
		return subprocess.StartInTest(t, subprocess.WithoutTests(os.Args[0], quotaEnv+"="+spec))
	}
	send := func(key string) {
		record := &kgo.Record{Topic: w.Input, Key: []byte(key), Partition: int32(persistence.Murmur2([]byte(key), partitions))}
		require.NoError(t, w.Admin.ProduceSync(t.Context(), record).FirstErr())
	}
	requests := 0
	sendToBusyKeys := func() {
		requests++
		for i := range busyKeys {
			send(fmt.Sprint("busy", i))
		}
	}
	isCommitted := func() bool {
		return w.Committed(0).Offset >= w.End(w.Input, 0) && w.Committed(1).Offset >= w.End(w.Input, 1)
	}

	first := start()
	send("idle")
	sendToBusyKeys()
	w.Eventually("the first member has committed", isCommitted)
	first.Kill()
	killedAt := time.Now()
	offsetAtKill := w.Committed(0).Offset

	start()
	for w.Committed(0).Offset == offsetAtKill {
		require.Less(t, time.Since(killedAt), 2*time.Minute, "the next member has not taken over")
		sendToBusyKeys()
		time.Sleep(time.Second) // the pace of the traffic
	}
	require.Greater(t, time.Since(killedAt), quotaTTL)
	w.Eventually("the next member has caught up", isCommitted)

	counts := make(map[string]string)
	w.Eventually("the idle key has expired", func() bool {
		clear(counts)
		for id := range int32(partitions) {
			maps.Copy(counts, w.Values(id))
		}
		return counts["idle"] == ""
	})
	for i := range busyKeys {
		require.Equal(t, strconv.Itoa(requests), counts[fmt.Sprint("busy", i)])
	}
}
