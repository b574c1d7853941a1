package scenario

import (
	"fmt"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// leaderScenarios need a cluster with more than one broker.
var leaderScenarios = []Scenario{
	{Name: "ADelayedRequestDoesNotAffectALaterTransactionWithSeveralLeaders", Run: lateWithSeveralLeaders(persistence.ShareNever)},
	{Name: "ADelayedRequestDoesNotAffectALaterSharedTransactionWithSeveralLeaders", Run: lateWithSeveralLeaders(persistence.ShareAlways)},
}

// outputOnTwoBrokers creates a topic with two partitions that have different leaders.
func (w *Env) outputOnTwoBrokers() string {
	brokers, err := kadm.NewClient(w.Admin).ListBrokers(w.Ctx)
	require.NoError(w, err)
	if len(brokers) < 2 {
		w.Skip("the cluster has only one broker")
	}
	for i := range 100 { // the cluster chooses the leaders, possibly at random
		topic := fmt.Sprint(w.Input, "-out", i)
		w.CreateTopic(topic, 2, nil)
		topics, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, topic)
		require.NoError(w, err)
		if partitions := topics[topic].Partitions; partitions[0].Leader != partitions[1].Leader {
			return topic
		}
	}
	w.Fatal("no topic got two leaders")
	return ""
}

// A transaction with several leaders sends AddPartitionsToTxn under every transaction.version. Each of its
// requests is delayed until a later transaction is about to commit.
func lateWithSeveralLeaders(sharing persistence.Sharing) func(*Env) {
	return func(w *Env) {
		out := w.outputOnTwoBrokers()
		n := w.NewNetwork()
		o := w.StartKafka(false, []kgo.Opt{n.Opt(), kgo.RecordPartitioner(kgo.ManualPartitioner())}, persistence.SharedTransactions(sharing)).Own()
		var values []string
		write := func() error {
			value := fmt.Sprint(len(values))
			values = append(values, value)
			return o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", value, 0)},
				Outputs: []*kgo.Record{{Topic: out, Value: []byte(value)}, {Topic: out, Partition: 1, Value: []byte(value)}}})
		}
		underTest := func(req kmsg.Request) bool { // a partition commits alone until it may share
			return isOfSharedProducer(req) == (sharing == persistence.ShareAlways)
		}
		for _, key := range []kmsg.Key{kmsg.AddPartitionsToTxn, kmsg.Produce, kmsg.EndTxn} {
			late := n.NextThat(key, kit.Delay, underTest)
			w.Eventually("a "+key.Name()+" request is delayed", func() bool {
				require.NoError(w, write())
				return late.Hits() > 0
			})
			end := holdEndOfWrite(n, underTest)
			result, before := make(chan error, 1), int64(0)
			w.Eventually("a later transaction is about to commit", func() bool {
				w.Read(out, 0) // a broker may answer before it has written the marker
				before = w.End(out, 0)
				go func() { result <- write() }()
				w.Eventually("the write returns or reaches EndTxn", func() bool { return end.Hits() > 0 || len(result) > 0 })
				if end.Hits() > 0 {
					return true
				}
				require.NoError(w, <-result)
				return false
			})
			late.Deliver()
			require.Equal(w, before, w.Stable(out, 0), "a late %s ended the transaction", key.Name())
			end.Release()
			require.NoError(w, kit.Await(w, result))
		}
		require.Equal(w, values, w.committedValues(w.State, 0))
		require.Equal(w, values, w.committedValues(out, 0))
		require.Equal(w, values, w.committedValues(out, 1))
	}
}
