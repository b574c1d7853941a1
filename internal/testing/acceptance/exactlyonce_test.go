package acceptance

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

// orders has six orders of ann, four of bob and two of dan. These keys cover both of two partitions.
const orders = "ann:tea bob:tea ann:milk dan:tea bob:milk ann:cake ann:jam bob:pie dan:milk ann:rice bob:jam ann:soup"

func TestASequentialLoopIsExactlyOnceThroughCrashesAndRebalances(t *testing.T) {
	countAndReport := inOrder(countOrder, reportCount)
	service := persistencetest.Service{Run: processSequentially(countAndReport), Events: records("orders", orders), Outputs: []string{"counts"}}
	checkExactlyOnce(t, service, map[string]string{"ann": "6", "bob": "4", "dan": "2"})
}

func TestAnAtomicLoopIsExactlyOnceThroughCrashesAndRebalances(t *testing.T) {
	countAndReport := inOrder(countOrder, reportCount)
	service := persistencetest.Service{Run: processAtomically(countAndReport), Events: records("orders", orders), Outputs: []string{"counts"}}
	checkExactlyOnce(t, service, map[string]string{"ann": "6", "bob": "4", "dan": "2"})
}

func TestAHandlerIsExactlyOnceThroughCrashesAndRebalances(t *testing.T) {
	countAndReport := func(ctx context.Context, module *persistence.Module, orders []*kgo.Record) error {
		state, _, err := module.Recover(ctx, orders[0].Key)
		if err != nil {
			return err
		}

		var counts []*kgo.Record
		for _, order := range orders {
			if !state.Contains(order) {
				state = state.Update(order, plusOne(state))
				counts = append(counts, &kgo.Record{Topic: "counts", Key: order.Key, Value: state.Value})
			}
		}
		return module.Apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: counts})
	}

	service := persistencetest.Service{Run: flowPerKey(countAndReport), Events: records("orders", orders), Outputs: []string{"counts"}}
	checkExactlyOnce(t, service, map[string]string{"ann": "6", "bob": "4", "dan": "2"})
}

func TestAFoldIsExactlyOnceThroughCrashesAndRebalances(t *testing.T) {
	everyThirdIsFree := runFlow(t, flow.Spec[int]{Fold: func(_ context.Context, k *flow.Key[int], order *kgo.Record) error {
		k.State++
		if k.State%3 == 0 {
			k.Emit(&kgo.Record{Topic: "discounts", Key: order.Key, Value: order.Value})
		}
		return nil
	}})

	service := persistencetest.Service{Run: everyThirdIsFree, Events: records("orders", orders), Outputs: []string{"discounts"}}
	checkExactlyOnce(t, service, map[string]string{"ann": "soup", "bob": "pie"})
}

func TestAJobIsExactlyOnceThroughCrashesAndRebalances(t *testing.T) {
	job := stream.NewJob("bank", stream.Config{})
	payments := stream.From(job, "payments", stream.Source[int]{})
	stream.Total("sum", stream.By(payments, direction), addUp).ToTopic("sums")

	events := records("payments", "a:100 b:-30 c:20 d:-5 e:7 f:-1 g:300 h:-40 i:3")
	service := persistencetest.Service{Run: job.Run, Events: events, Outputs: []string{"sums"}}
	checkExactlyOnce(t, service, map[string]string{"in": "430", "out": "-76"})
}

func direction(payment int) string {
	if payment < 0 {
		return "out"
	}
	return "in"
}

func addUp(sum int, e stream.Event[int]) (int, error) { return sum + e.Value, nil }

// checkExactlyOnce requires the last value of each key in the service's only output. It then runs the service through the
// crashes, rebalances and network faults of [persistencetest.Check], none of which may change its state or its output.
func checkExactlyOnce(t *testing.T, service persistencetest.Service, want map[string]string) {
	t.Parallel()
	output := service.Outputs[0]
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTable(output)
		c.Produce(service.Events...)
		c.Settle(c.Start(service.Run))
		require.Equal(t, want, lastValues(c.Read(output)))
	})
	persistencetest.Check(t, service)
}
