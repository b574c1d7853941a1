package metrics_test

import (
	"context"
	"fmt"
	"log/slog"
	"runtime/pprof"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/metrics"
	"github.com/kafkafence/persistence/stream"
)

// Partition 0 has a backlog, and pauses until the late takeover of partition 1 is complete. A second member then causes a
// rebalance. Probes and scrapes run throughout. The test uses real time, in which they can meet a poll that holds its locks.
func TestProbesAndScrapesDoNotStopAJobDuringTakeovers(t *testing.T) {
	tier.Long(t)
	const events, accounts = 60_000, 100
	cluster := faketest.New(t, kfake.NumBrokers(1), kfake.SeedTopics(2, "payments"))
	require.NoError(t, cluster.CreateTopic("balances", 2, map[string]string{"cleanup.policy": "compact"}))
	client := cluster.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ConsumeTopics("balances"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))

	var payments []*kgo.Record
	for i := range events {
		payments = append(payments, &kgo.Record{Topic: "payments", Value: fmt.Append(nil, i%accounts)})
	}
	require.NoError(t, client.ProduceSync(cluster.Ctx, payments...).FirstErr())

	ctx, stop := context.WithCancel(cluster.Ctx)
	defer stop()
	ended := []<-chan error{runObserved(ctx, cluster)}

	balances, sum := make(map[string]int), 0
	for sum < events && ctx.Err() == nil {
		client.PollFetches(ctx).EachRecord(func(r *kgo.Record) {
			balance, err := strconv.Atoi(string(r.Value))
			require.NoError(t, err)
			sum += balance - balances[string(r.Key)]
			balances[string(r.Key)] = balance
		})
		if len(ended) == 1 && sum > 0 {
			ended = append(ended, runObserved(ctx, cluster))
		}
	}
	require.Equal(t, events, sum, goroutines{})

	stop()
	for _, result := range ended {
		require.NoError(t, <-result)
	}
}

// runObserved starts a member of a job that counts each account's payments, and observes it without a pause until ctx ends.
func runObserved(ctx context.Context, cluster *faketest.Fixture) <-chan error {
	job := stream.NewJob("bank", stream.Config{})
	byAccount := stream.By(stream.From(job, "payments", stream.Source[int]{}), func(account int) int { return account })
	stream.Total("balance", byAccount, func(sum int, _ stream.Event[int]) (int, error) { return sum + 1, nil }).ToTopic("balances")

	lateTakeover := persistence.Trace{TakenOver: func(info persistence.TakeoverInfo) {
		if info.Topic == "payments" && info.Partition == 1 {
			wait.Sleep(ctx, 2*time.Second)
		}
	}}
	member, err := job.NewMember(persistence.Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.HeartbeatInterval(100*time.Millisecond)),
		persistence.WithTrace(lateTakeover), persistence.Logger(slog.New(slog.DiscardHandler)))
	require.NoError(cluster, err)
	registry := prometheus.NewRegistry()
	registry.MustRegister(metrics.NewJob(member))

	var observing sync.WaitGroup
	repeat := func(observe func()) {
		observing.Go(func() {
			for ctx.Err() == nil {
				observe()
			}
		})
	}
	repeat(func() { member.Health() })
	repeat(func() {
		_, _ = registry.Gather() // the test is that it returns
		for _, step := range sealed.Open(member).Steps() {
			_, _ = step.Module.Lag(ctx)
		}
	})

	ended := make(chan error, 1)
	go func() {
		err := member.Run(ctx)
		observing.Wait()
		ended <- err
	}()
	return ended
}

// goroutines is a failure message with all stacks.
type goroutines struct{}

func (goroutines) String() string {
	var stacks strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&stacks, 1)
	return stacks.String()
}
