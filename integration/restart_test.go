package integration

import (
	"context"
	"flag"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var (
	restarts = flag.Int("restarts", 2, "number of broker restarts, with SIGTERM and SIGKILL in turn")
	downtime = flag.Duration("downtime", 0, "how long the broker stays down in each restart")
)

// The only broker stops while transactions are in flight, and restarts on its data.
func TestCountsAreExactAfterBrokerRestarts(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Start(t, kafkatest.NodeControl())
	var services []*countingService
	for _, protocol := range [][]kgo.Opt{nil, {kgo.ServerSideBalancer()}} {
		for _, sharing := range []persistence.Sharing{persistence.ShareNever, persistence.ShareAlways} {
			services = append(services, startCountingService(t, c, protocol, sharing))
		}
	}
	node := c.Node(0)
	for round := range *restarts {
		load, stopLoad := context.WithCancel(t.Context())
		var loaded []<-chan error
		for _, s := range services {
			loaded = append(loaded, s.load(load))
		}
		for _, s := range services {
			before := s.End(s.output, 0)
			s.Eventually("the service is busy", func() bool { return s.End(s.output, 0) > before+20 })
		}
		stop := node.Stop
		if round%2 == 1 {
			stop = node.Kill
		}
		bounded, cancel := context.WithTimeout(t.Context(), *downtime+5*time.Minute)
		require.NoError(t, stop(bounded))
		stopLoad()
		time.Sleep(*downtime)
		require.NoError(t, node.Start(bounded))
		cancel()
		for i, s := range services {
			require.NoError(t, kit.Await(t, loaded[i]))
			s.requireExactCounts()
		}
		t.Logf("counts are exact after restart %d", round+1)
	}
}

// countingService counts the events of each key, and emits every count.
type countingService struct {
	*kit.Env
	output string
	member *kit.Member
}

func startCountingService(t *testing.T, c *kafkatest.Cluster, protocol []kgo.Opt, sharing persistence.Sharing) *countingService {
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers()}, 3)
	w.Ctx = t.Context()
	s := &countingService{Env: w, output: w.Input + "-out"}
	w.CreateTopic(s.output, 1, nil)
	counter, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Persist: flow.Every(0),
		Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.State++
			k.Emit(&kgo.Record{Topic: s.output, Key: e.Key, Value: []byte(strconv.Itoa(k.State))})
			return nil
		}})
	require.NoError(t, err)
	s.member = w.Handle(counter.Handle, protocol, persistence.SharedTransactions(sharing))
	return s
}

// load produces events to every partition until ctx ends.
func (s *countingService) load(ctx context.Context) <-chan error {
	done := make(chan error, 1)
	go func() {
		var err error
		for i := 0; err == nil && ctx.Err() == nil; i++ {
			var events []*kgo.Record
			for id := range s.Partitions {
				events = append(events, &kgo.Record{Topic: s.Input, Partition: id, Key: fmt.Appendf(nil, "%d-%d", id, i%50)})
			}
			err = s.Admin.ProduceSync(s.Ctx, events...).FirstErr()
			time.Sleep(5 * time.Millisecond)
		}
		done <- err
	}()
	return done
}

// requireExactCounts waits until the input is processed, and compares snapshots and outputs with it.
func (s *countingService) requireExactCounts() {
	s.Helper()
	events, snapshots, outputs := map[string]int{}, map[string]int{}, map[string]int{}
	for id := range s.Partitions {
		end := s.End(s.Input, id)
		s.Eventually(fmt.Sprintf("partition %d of %s is processed", id, s.Input), func() bool {
			require.NoError(s, s.member.Module.Health().Err)
			time.Sleep(20 * time.Millisecond)
			at, err := wire.NewCommittedOffsets(s.Admin, s.Group, s.Topic(s.Input)).Get(s.Ctx, id)
			return err == nil && at.Offset == end
		})
		for _, r := range s.Read(s.Input, id) {
			events[string(r.Key)]++
		}
		for key, value := range s.Values(id) {
			snapshots[key], _ = strconv.Atoi(value)
		}
	}
	for _, r := range s.Read(s.output, 0) {
		outputs[string(r.Key)]++
		require.Equal(s, strconv.Itoa(outputs[string(r.Key)]), string(r.Value), "key %s at offset %d of %s", r.Key, r.Offset, s.output)
	}
	require.Equal(s, events, snapshots, "snapshots")
	require.Equal(s, events, outputs, "outputs")
}
