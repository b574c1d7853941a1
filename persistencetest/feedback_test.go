package persistencetest

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// countdownJob counts each number in the topic starts down to 0 through the topic counts. Its fold has two inputs, so each
// event waits until the time of both has passed it.
func countdownJob() *stream.Job {
	job := stream.NewJob("countdown", stream.Config{Feedback: []string{"counts"}})
	starts := stream.From(job, "starts", stream.Source[int]{ArrivalTime: true})
	counts := stream.From(job, "counts", stream.Source[int]{ArrivalTime: true})
	stream.Fold("count", stream.ByRecordKey(stream.Merge(starts, counts)), func(k *stream.Key[string, int, int], e stream.Event[int]) error {
		k.State++
		if e.Value > 0 {
			k.Emit(e.Value - 1)
		}
		return nil
	}, nil).To("counts", nil, nil)
	return job
}

func TestSettleWaitsForEventsThatWaitForTheirArrivalTime(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	Bubble(t, 2, func(c *Cluster) {
		c.SetInputs("starts", "counts")
		m := c.Start(countdownJob().Run)
		for round := range 4 {
			c.Produce(&kgo.Record{Topic: "starts", Key: fmt.Append(nil, "key", round), Value: []byte("3")})
			c.Settle(m)
			require.Len(t, c.Read("counts"), 3*(round+1))

			time.Sleep(170 * time.Millisecond) // the next event arrives at another moment between two advances of the time
		}
	})
}

func TestAJobWithFeedbackAndArrivalTimePassesWithoutRest(t *testing.T) {
	if testing.Short() {
		t.Skip("runs all scenarios")
	}
	t.Parallel()

	var events []*kgo.Record
	for i := range 6 {
		events = append(events, &kgo.Record{Topic: "starts", Key: fmt.Append(nil, "key", i), Value: []byte("2")})
	}
	checkOneStepEach(t, Service{Run: countdownJob().Run, Events: events, Inputs: []string{"starts", "counts"}, Outputs: []string{"counts"}, Partitions: 1})
}
