package blackbox

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// blockedInput is a second input, to which another producer writes in transactions.
type blockedInput struct {
	*kit.Env
	producer *kgo.Client
}

func blockedInputTest(t *testing.T, test func(t *testing.T, w blockedInput)) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		w.Secondary = []string{w.Input + "-profiles"}
		w.CreateTopic(w.Secondary[0], 1, nil)
		test(t, blockedInput{w, w.Client(kgo.TransactionalID("profile-writer"), kgo.TransactionTimeout(10*time.Minute))})
	})
}

func (w blockedInput) begin(value string, timestamp time.Time) {
	require.NoError(w, w.producer.BeginTransaction())
	record := &kgo.Record{Topic: w.Secondary[0], Key: []byte("k"), Value: []byte(value), Timestamp: timestamp}
	require.NoError(w, w.producer.ProduceSync(w.Ctx, record).FirstErr())
}

func (w blockedInput) end(try kgo.TransactionEndTry) {
	require.NoError(w, w.producer.EndTransaction(w.Ctx, try))
}

// start returns a member that copies both inputs to the output, and fetches with the default options.
func (w blockedInput) start(opts ...persistence.Option) *processor {
	return startSequential(w.Env, emitValue, append(opts, persistence.Kafka(kgo.FetchMinBytes(1), kgo.FetchMaxBytes(20<<10), kgo.FetchMaxPartitionBytes(10<<10)))...)
}

func TestAnEventWaitsForAnOpenTransactionThatHidesAnEarlierEvent(t *testing.T) {
	for name, c := range map[string]struct {
		try  kgo.TransactionEndTry
		skew time.Duration
		want []string
	}{
		"committed":                  {kgo.TryCommit, 0, []string{"open", "profile", "order"}},
		"aborted":                    {kgo.TryAbort, 0, []string{"profile", "order"}},
		"aborted, with a fast clock": {kgo.TryAbort, time.Hour, []string{"profile", "order"}},
	} {
		t.Run(name, func(t *testing.T) {
			blockedInputTest(t, func(t *testing.T, w blockedInput) {
				p := w.start()
				time.Sleep(5 * time.Second)
				w.begin("open", time.Now().Add(c.skew))
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Secondary[0], Value: []byte("profile")}).FirstErr())
				time.Sleep(10 * time.Millisecond)
				produceKeys(w.Env, 0, "order")

				time.Sleep(40 * time.Second)
				health := p.Health()
				require.NoError(t, health.Ready())
				require.Contains(t, health.Partitions[0].Merge.Waits[0].Transaction, `transactional ID "profile-writer"`)
				require.Contains(t, p.log.String(), "profile-writer")

				time.Sleep(30 * time.Second)
				require.ErrorContains(t, p.Health().Ready(), "profile-writer")

				w.end(c.try)
				time.Sleep(5 * time.Second)
				require.Equal(t, c.want, outputValues(w.Env))
				require.NoError(t, p.Health().Ready())
				require.NoError(t, p.stop(t))
			})
		})
	}
}

func TestAnEventDoesNotWaitForTheNextTransaction(t *testing.T) {
	blockedInputTest(t, func(t *testing.T, w blockedInput) {
		p := w.start()
		var want []string
		w.begin("open", time.Now())
		for round := range 3 {
			want = append(want, "open")
			for order := range 5 {
				time.Sleep(4 * time.Second)
				want = append(want, fmt.Sprint(round, "/", order))
				produceKeys(w.Env, 0, want[len(want)-1])
			}

			time.Sleep(10 * time.Millisecond)
			w.end(kgo.TryCommit)
			w.begin("open", time.Now())
			time.Sleep(2 * time.Second)
			require.Equal(t, want, outputValues(w.Env))
		}
		require.NoError(t, p.stop(t))
	})
}

func TestABacklogWaitsForAtMostOneTransaction(t *testing.T) {
	const batches, perBatch = 20, 1000
	for name, lag := range map[string]time.Duration{"it is older than the transaction": 0, "the transactions have old timestamps": time.Hour} {
		t.Run(name, func(t *testing.T) {
			blockedInputTest(t, func(t *testing.T, w blockedInput) {
				for range batches {
					produceKeys(w.Env, 0, distinctKeys(perBatch))
				}
				time.Sleep(time.Second)
				w.begin("open", time.Now().Add(-lag))
				p := w.start(persistence.MemoryBudget(1 << 20))

				time.Sleep(20 * time.Second)
				if lag > 0 {
					require.Empty(t, outputValues(w.Env))
					w.end(kgo.TryCommit)
					w.begin("open", time.Now().Add(-lag))
					time.Sleep(20 * time.Second)
				}

				orders := slices.DeleteFunc(outputValues(w.Env), func(value string) bool { return value == "open" })
				require.Equal(t, batches*perBatch, len(orders))
				require.NoError(t, p.stop(t))
			})
		})
	}
}

// The member learns of the order's offset while its transaction is open, and before the profile is written.
func TestTheRecordsOfOneTransactionAreMergedInOrder(t *testing.T) {
	inVirtualTime(t, 1, func(env *kit.Env, c *kfake.Cluster) {
		profiles := env.Input + "-profiles"
		env.Secondary = []string{profiles}
		env.CreateTopic(profiles, 1, nil)
		env.CreateTopic("out", 1, nil)
		require.NoError(t, errors.Join(c.MoveTopicPartition(env.Input, 0, 0), c.MoveTopicPartition(profiles, 0, 1)))
		env.Admin = env.NewAdmin()
		w := blockedInput{env, env.Client(kgo.TransactionalID("writer"))}
		write := func(topic, value string, at time.Time) {
			require.NoError(t, w.producer.ProduceSync(w.Ctx, &kgo.Record{Topic: topic, Value: []byte(value), Timestamp: at}).FirstErr())
		}

		produceKeys(env, 0, "earlier")
		time.Sleep(time.Second)
		began := time.Now()
		require.NoError(t, w.producer.BeginTransaction())
		write(w.Input, "order", began.Add(time.Millisecond))
		network := w.NewNetwork()
		p := w.start(persistence.Kafka(network.Opt(), kgo.DisableFetchSessions()))
		time.Sleep(10 * time.Second)

		profilesID := w.Topic(profiles).ID
		slow := network.AllThat(kmsg.Fetch, kit.Hold, func(r kmsg.Request) bool {
			topics := r.(*kmsg.FetchRequest).Topics
			return len(topics) > 0 && topics[0].TopicID == profilesID
		})
		time.Sleep(300 * time.Millisecond)
		write(profiles, "profile", began)
		w.end(kgo.TryCommit)
		time.Sleep(150 * time.Millisecond)
		slow.Release()
		network.Heal()
		time.Sleep(5 * time.Second)

		require.NoError(t, p.stop(t))
		require.Equal(t, []string{"earlier", "profile", "order"}, outputValues(env))
	})
}
