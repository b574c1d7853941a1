package blackbox

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// A partition that is served from now on is not in the fetches that are under way, and a broker answers one that
// finds nothing after FetchMaxWait only. The events of its inputs come in order all the same.
func TestWhatWasWrittenBeforeComesFirstAlsoWithOtherPartitionsIdle(t *testing.T) {
	for name, wait := range map[string][]kgo.Opt{"by default": nil, "with a wait of the user's": {kgo.FetchMaxWait(500 * time.Millisecond)}} {
		t.Run(name, func(t *testing.T) { mergesIdle(t, wait) })
	}
}

func mergesIdle(t *testing.T, wait []kgo.Opt) {
	const partitions = 12
	inVirtualTime(t, partitions, func(w *kit.Env, _ *kfake.Cluster) {
		profiles := w.Input + "-profiles"
		w.CreateTopic(profiles, partitions, nil)
		began := time.Now().Add(-time.Hour)
		for i := range int32(partitions) {
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: profiles, Partition: i, Key: []byte("k"), Timestamp: began}).FirstErr())
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Partition: i, Key: []byte("k"), Timestamp: began.Add(time.Second)}).FirstErr())
		}

		m, err := persistence.New(persistence.Kafka(append(append(w.Opts, wait...), kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input, profiles))...),
			persistence.SnapshotTopic(w.State), persistence.TransactionalIDPrefix(w.Prefix), persistence.Logger(slog.New(slog.DiscardHandler)))
		require.NoError(t, err)
		var polled sync.WaitGroup
		polled.Add(partitions)
		early := make(chan string, partitions)
		ended := make(chan error, 1)
		go func() {
			ended <- m.Run(w.Ctx, func(ctx context.Context, p *persistence.Partition) error {
				time.Sleep(time.Duration(p.ID()) * 1030 * time.Millisecond) // of virtual time, with the others' fetches under way then
				first, err := p.Poll(ctx)
				if err == nil && first[0].Topic != profiles {
					early <- fmt.Sprint(p.ID())
				}
				polled.Done()
				for err == nil {
					_, err = p.Poll(ctx)
				}
				return err
			})
		}()
		polled.Wait()
		require.NoError(t, m.Close(w.Ctx))
		require.NoError(t, <-ended)
		require.Empty(t, early, "events came before their profiles")
	})
}

// Poll asks where another input ends, and a broker may never say so.
func TestPollReturnsAtOnceWhenThePartitionIsRevokedWhileItMerges(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		profiles := w.Input + "-profiles"
		w.CreateTopic(profiles, 1, nil)
		w.Produce(0, "1")
		m, err := persistence.New(persistence.Kafka(append(w.Opts, kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.Input, profiles))...),
			persistence.SnapshotTopic(w.State), persistence.TransactionalIDPrefix(w.Prefix), persistence.Logger(slog.New(slog.DiscardHandler)), persistence.MergeWait(time.Minute))
		require.NoError(t, err)
		polls := make(chan struct{})
		ended := make(chan error, 1)
		go func() {
			ended <- m.Run(w.Ctx, func(ctx context.Context, p *persistence.Partition) error {
				for node := range int32(3) {
					silence(c, node, kmsg.ListOffsets)
				}
				close(polls)
				_, err := p.Poll(ctx)
				return err
			})
		}()
		<-polls
		time.Sleep(5 * time.Second)
		began := time.Now()
		require.NoError(t, m.Close(w.Ctx))
		require.NoError(t, <-ended)
		require.Less(t, time.Since(began), time.Second)
	})
}
