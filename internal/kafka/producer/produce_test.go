package producer

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// pipelineHook notes whether a Produce request was written before the response to an earlier one was read.
type pipelineHook struct {
	inFlight     atomic.Int32
	hasPipelined atomic.Bool
}

func (h *pipelineHook) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if key == kmsg.Produce.Int16() && h.inFlight.Add(1) > 1 {
		h.hasPipelined.Store(true)
	}
}

func (h *pipelineHook) OnBrokerRead(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if key == kmsg.Produce.Int16() {
		h.inFlight.Add(-1)
	}
}

func TestRequestsAreSentOneAtATimeAfterAThrottledResponse(t *testing.T) {
	hook := new(pipelineHook)
	b := newFixture(t, 2, append(slices.Clone(smallRequests), kgo.WithHooks(hook))...)
	b.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		response := r.ResponseKind().(*kmsg.ProduceResponse)
		response.ThrottleMillis = 1
		return response, nil, true
	})
	failed := b.producer(0).Produce(b.Ctx, slices.Values([]*kgo.Record{record(0, "throttled")}), false)
	require.NotEmpty(t, failed, "the response omits the partition")

	var records []*kgo.Record
	for range 500 {
		records = append(records, record(0, strings.Repeat("v", 300)))
	}
	p := b.producer(0)
	require.Empty(t, p.Produce(b.Ctx, slices.Values(records), false))
	require.NoError(t, p.End(b.Ctx))
	require.False(t, hook.hasPipelined.Load())
}
