package wire

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestTheFetchLimitFollowsThrottledAndAnsweredFetches(t *testing.T) {
	now := time.Now()
	b := brokerThrottle{delayedUntil: make(map[string]time.Time)}
	b.noteThrottle(producerQuota, time.Second, now)
	require.Equal(t, NoFetchLimit, b.fetchLimit(now), "only throttled fetches set a limit")

	for _, want := range []int{1024, 512, 256, 128, 64, 32, 16, 16} {
		for range 3 {
			b.noteThrottle(consumerQuota, time.Second, now)
			b.noteFetched(100, now) // live traffic, or the throttled response itself
			require.Equal(t, want<<10, b.fetchLimit(now))
			now = now.Add(halvingInterval / 3)
		}
	}

	for range 10 {
		b.noteFetched(b.fetchLimit(now), now)
	}
	require.Equal(t, 16<<20, b.fetchLimit(now), "each full response doubles the limit")

	b.noteThrottle(consumerQuota, time.Minute, now)
	require.Equal(t, firstFetchLimit, b.fetchLimit(now.Add(time.Minute)), "the limit outlasts a long delay")
	require.Equal(t, NoFetchLimit, b.fetchLimit(now.Add(time.Minute+throttleMaxAge)))
}

func TestAQuotaOnRequestsDoesNotMakeFetchesTiny(t *testing.T) {
	now := time.Now()
	b := brokerThrottle{delayedUntil: make(map[string]time.Time)}
	for range 10 {
		now = now.Add(halvingInterval)
		b.noteThrottle(requestQuota, time.Second, now)
		b.noteThrottle(consumerQuota, time.Second, now)
	}
	require.Equal(t, firstFetchLimit, b.fetchLimit(now))
}

func TestTheLearnedFetchLimitOutlastsAQuotaOnRequests(t *testing.T) {
	now := time.Now()
	b := brokerThrottle{delayedUntil: make(map[string]time.Time)}
	for range 5 {
		b.noteThrottle(consumerQuota, time.Second, now)
		now = now.Add(halvingInterval)
	}
	require.Equal(t, 64<<10, b.fetchLimit(now))

	b.noteThrottle(requestQuota, time.Second, now)
	for b.applies(requestQuota, now) {
		b.noteThrottle(consumerQuota, time.Second, now)
		require.Equal(t, firstFetchLimit, b.fetchLimit(now))
		now = now.Add(halvingInterval)
	}
	require.Equal(t, 64<<10, b.fetchLimit(now))
}

func TestReadersThatTakeTurnsUnderAQuotaKeepRoomForALargeBatch(t *testing.T) {
	now := time.Now()
	b := brokerThrottle{delayedUntil: make(map[string]time.Time)}
	for range 20 {
		for range 5 {
			b.noteThrottle(consumerQuota, time.Second, now)
			require.Equal(t, firstFetchLimit, b.fetchLimit(now))
		}

		now = now.Add(time.Second)
		b.noteFetched(900_000, now)
	}
}

// Each broker enforces a quota by itself.
func TestTheResponsesOfOneBrokerDoNotRaiseTheLimitOfAnother(t *testing.T) {
	var throttling Throttling
	throttling.noteThrottle(1, kmsg.Fetch, time.Second)
	throttling.noteFetched(2, 8<<20)

	require.EqualValues(t, firstFetchLimit, throttling.FetchLimit(1))
	require.EqualValues(t, NoFetchLimit, throttling.FetchLimit(2))
	require.EqualValues(t, firstFetchLimit, throttling.LowestFetchLimit())
}

// kgo reads each connection on its own goroutine, so another response can come between a response and the report of its throttling.
func TestThrottlingIsAttributedToTheFetchOrWriteAmongSimultaneousResponses(t *testing.T) {
	type step func(*watchedClient)
	broker := kgo.BrokerMetadata{NodeID: 1}
	answer := func(key kmsg.Key) step {
		return func(c *watchedClient) { c.OnBrokerE2E(broker, key.Int16(), kgo.BrokerE2E{}) }
	}
	fetch, produce, heartbeat := answer(kmsg.Fetch), answer(kmsg.Produce), answer(kmsg.Heartbeat)
	throttle := func(c *watchedClient) { c.OnBrokerThrottle(broker, time.Second, true) }
	pause := func(*watchedClient) { time.Sleep(decodeTime) }

	for name, c := range map[string]struct {
		steps      []step
		quotas     []string
		fetchLimit int32
	}{
		"a heartbeat after a fetch":  {[]step{fetch, heartbeat, throttle}, []string{consumerQuota}, firstFetchLimit},
		"a heartbeat before a fetch": {[]step{heartbeat, fetch, throttle}, []string{consumerQuota}, firstFetchLimit},
		"a heartbeat after a write":  {[]step{produce, heartbeat, throttle}, []string{producerQuota}, NoFetchLimit},
		"a fetch after a write":      {[]step{produce, fetch, throttle}, []string{consumerQuota}, firstFetchLimit},
		"a later heartbeat":          {[]step{fetch, pause, heartbeat, throttle}, []string{requestQuota}, NoFetchLimit},
		"both throttled":             {[]step{fetch, throttle, heartbeat, throttle}, []string{consumerQuota, requestQuota}, firstFetchLimit},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var watch BrokerWatch
				client := watch.newClient()
				for _, step := range c.steps {
					step(client)
				}

				require.Equal(t, c.quotas, watch.Throttling().Quotas())
				require.Equal(t, c.fetchLimit, watch.Throttling().FetchLimit(broker.NodeID))
			})
		})
	}
}

func TestATimeoutShowsSilenceUnlessThrottlingHasUsedUpMostOfIt(t *testing.T) {
	const delay = 5 * time.Second
	broker := kgo.BrokerMetadata{NodeID: 1}
	timeout := os.ErrDeadlineExceeded

	for name, c := range map[string]struct {
		queuedAfter time.Duration // counted from the throttled response
		request     kgo.BrokerE2E
		isSilent    bool
	}{
		"never sent":               {0, kgo.BrokerE2E{WriteWait: time.Second, WriteErr: timeout}, false},
		"unsent as the delay ends": {0, kgo.BrokerE2E{WriteWait: delay, WriteErr: timeout}, false},
		"sent at the last moment":  {0, kgo.BrokerE2E{BytesWritten: 94, WriteWait: delay, ReadWait: time.Millisecond, ReadErr: timeout}, false},
		"sent with time to spare":  {0, kgo.BrokerE2E{BytesWritten: 94, WriteWait: delay, ReadWait: 2 * delay, ReadErr: timeout}, true},
		"queued after the delay":   {2 * delay, kgo.BrokerE2E{WriteWait: delay, WriteErr: timeout}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var throttling Throttling
				throttling.noteThrottle(broker.NodeID, kmsg.Fetch, delay)

				time.Sleep(c.queuedAfter + c.request.WriteWait + c.request.DurationE2E())
				require.Equal(t, c.isSilent, !throttling.hasHeldBack(broker.NodeID, c.request))
			})
		})
	}
}
