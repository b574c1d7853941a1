package wire

import (
	"log/slog"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file reports the quotas under which brokers throttle the clients of a BrokerWatch, and limits the size of their fetches.
//
// A broker builds a fetch response, and drops it if it exceeds what is left of about ten seconds of consumer_byte_rate
// (KafkaApis.handleFetchRequest). Take a quota of 1 MB/s, of which live traffic uses 0.2 MB/s. A fetch for 9 MB then never returns
// records, however long the client waits. So all fetches from one broker share a limit:
//
//   - A throttled fetch lowers the limit to firstFetchLimit. The limit is then halved after each halvingInterval in which fetches are
//     throttled and no response raises it. Repeated fetches therefore succeed if the quota has room for minFetchLimit and for one
//     batch, which a broker returns whatever the limit is.
//   - A response raises the limit to twice its own size. The small responses of live traffic therefore do not undo what a recovery
//     has learned.
//   - While request_percentage applies too, fetches may ask for firstFetchLimit, and the limit is not halved. That quota throttles
//     fetches of any size, and smaller fetches would need more requests.
//   - The limit ends once the broker has throttled no fetch for throttleMaxAge.

const (
	// NoFetchLimit is the limit while no fetch is throttled.
	NoFetchLimit = math.MaxInt32
	// firstFetchLimit is the most to ask for after a throttled fetch. It is what Kafka's consumer asks of a partition.
	firstFetchLimit = 1 << 20
	minFetchLimit   = 16 << 10
	// halvingInterval keeps the fetches of a busy quota at firstFetchLimit. If each throttled fetch halved the limit, small
	// fetches would take all room as it appears, and leave none for a reader whose next batch is large.
	halvingInterval = 3 * time.Second
	// throttleMaxAge is how long a quota is assumed after the last delay has ended. It exceeds the brokers' window.
	throttleMaxAge = 30 * time.Second
)

// Kafka's quotas. A response does not say which quota has throttled it; see quotaOf.
const (
	consumerQuota = "consumer_byte_rate"
	producerQuota = "producer_byte_rate"
	mutationQuota = "controller_mutation_rate"
	requestQuota  = "request_percentage"
)

// quotaOf returns the quota that most likely throttles a kind of request. requestQuota applies to the other kinds too.
func quotaOf(key kmsg.Key) string {
	switch key {
	case kmsg.Fetch:
		return consumerQuota
	case kmsg.Produce:
		return producerQuota
	case kmsg.CreateTopics, kmsg.CreatePartitions, kmsg.DeleteTopics:
		return mutationQuota
	}
	return requestQuota
}

// decodeTime is how long kgo may take from reporting a small response to reporting that it was throttled.
const decodeTime = time.Millisecond

type response struct {
	key kmsg.Key
	at  time.Time // zero once its throttling has been reported
}

// lastResponses says which kind of response a report of throttling belongs to. The zero value is ready for concurrent use.
//
// That is the broker's last response, unless one on another connection has come in between. Suppose that a fetch and a heartbeat
// are answered together. The fetch is then chosen, because requestQuota would throttle both, and consumerQuota only the fetch.
// A write is preferred in the same way. The choice is wrong if only the heartbeat was throttled, or if kgo's goroutine is held up
// for longer than decodeTime. The wrong quota is then assumed for throttleMaxAge, which affects the size of fetches but no result.
type lastResponses struct {
	mu       sync.Mutex
	byBroker map[int32]response
}

func (l *lastResponses) add(broker int32, next response) {
	l.mu.Lock()
	defer l.mu.Unlock()

	last := l.byBroker[broker]
	mayStillBeReported := next.at.Sub(last.at) < decodeTime
	if mayStillBeReported && quotaOf(last.key) != requestQuota && quotaOf(next.key) == requestQuota {
		return
	}

	if l.byBroker == nil {
		l.byBroker = make(map[int32]response)
	}
	l.byBroker[broker] = next
}

// takeThrottledKind returns the kind of the response that was just reported as throttled. Any response may replace it afterward.
func (l *lastResponses) takeThrottledKind(broker int32) (_ kmsg.Key, isKnown bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	last, isKnown := l.byBroker[broker]
	if isKnown {
		l.byBroker[broker] = response{key: last.key}
	}
	return last.key, isKnown
}

// brokerThrottle decides how much to fetch from one broker.
type brokerThrottle struct {
	delayedUntil map[string]time.Time // by quota, when the last delay ends
	limit        int                  // valid while consumerQuota applies
	limitSetAt   time.Time
}

func (b *brokerThrottle) applies(quota string, now time.Time) bool {
	return now.Before(b.delayedUntil[quota].Add(throttleMaxAge))
}

func (b *brokerThrottle) fetchLimit(now time.Time) int {
	switch {
	case !b.applies(consumerQuota, now):
		return NoFetchLimit
	case b.applies(requestQuota, now):
		return max(b.limit, firstFetchLimit)
	}
	return b.limit
}

func (b *brokerThrottle) noteThrottle(quota string, delay time.Duration, now time.Time) {
	switch limit := b.fetchLimit(now); {
	case quota != consumerQuota: // the request was not a fetch
	case limit > firstFetchLimit:
		b.setLimit(firstFetchLimit, now)
	case b.applies(requestQuota, now): // the size may not be why the fetch was throttled
	case now.Sub(b.limitSetAt) >= halvingInterval:
		b.setLimit(max(limit/2, minFetchLimit), now)
	}

	b.delayedUntil[quota] = wait.Later(b.delayedUntil[quota], now.Add(delay))
}

func (b *brokerThrottle) noteFetched(bytes int, now time.Time) {
	if raised := 2 * min(bytes, NoFetchLimit/2); raised > b.limit {
		b.setLimit(raised, now)
	}
}

func (b *brokerThrottle) setLimit(limit int, now time.Time) { b.limit, b.limitSetAt = limit, now }

// Throttling knows which brokers have recently throttled which requests. The zero value is ready for concurrent use, and no method blocks.
type Throttling struct {
	log       atomic.Pointer[slog.Logger]
	reminders sync.Map // by quota, the *wait.Reminder of its warning

	mu      sync.Mutex
	brokers map[int32]*brokerThrottle // those that have ever throttled a request
}

// ThrottlingOf returns the Throttling of the watch that has cl. For a client without a watch, the result reports no throttling.
func ThrottlingOf(cl *kgo.Client) *Throttling {
	hooks, _ := cl.OptValue(kgo.WithHooks).([]kgo.Hook)
	for _, h := range hooks {
		if c, isWatched := h.(*watchedClient); isWatched {
			return c.watch.Throttling()
		}
	}
	return new(Throttling)
}

// LogTo sets the logger for the warnings, unless there is one.
func (t *Throttling) LogTo(log *slog.Logger) { t.log.CompareAndSwap(nil, log) }

// FetchLimit returns the most bytes to request from a broker in one fetch.
func (t *Throttling) FetchLimit(broker int32) int32 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if b := t.brokers[broker]; b != nil {
		return int32(b.fetchLimit(time.Now()))
	}
	return NoFetchLimit
}

// LowestFetchLimit is like FetchLimit, for a client that has one size for all brokers.
func (t *Throttling) LowestFetchLimit() int32 {
	t.mu.Lock()
	defer t.mu.Unlock()

	lowest := NoFetchLimit
	for _, b := range t.brokers {
		lowest = min(lowest, b.fetchLimit(time.Now()))
	}
	return int32(lowest)
}

// Quotas returns the sorted names of the quotas under which a request was recently throttled.
func (t *Throttling) Quotas() (quotas []string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, b := range t.brokers {
		for quota := range b.delayedUntil {
			if b.applies(quota, time.Now()) {
				quotas = append(quotas, quota)
			}
		}
	}
	slices.Sort(quotas)
	return slices.Compact(quotas)
}

// Finding describes Quotas for a diagnosis, or returns "" if there are none.
func (t *Throttling) Finding() string {
	quotas := t.Quotas()
	if len(quotas) == 0 {
		return ""
	}
	return "the brokers throttle this client, so check the quota " + strings.Join(quotas, " and ") + " of its user and client ID"
}

// hasHeldBack reports whether a request that has just ended spent most of its time unsent, while the broker had asked for a delay.
func (t *Throttling) hasHeldBack(broker int32, request kgo.BrokerE2E) bool {
	if request.WriteWait < request.DurationE2E() {
		return false
	}
	queuedAt := time.Now().Add(-request.WriteWait - request.DurationE2E())

	t.mu.Lock()
	defer t.mu.Unlock()
	if b := t.brokers[broker]; b != nil {
		return slices.ContainsFunc(slices.Collect(maps.Values(b.delayedUntil)), queuedAt.Before)
	}
	return false
}

func (t *Throttling) noteFetched(broker int32, bytes int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if b := t.brokers[broker]; b != nil {
		b.noteFetched(bytes, time.Now())
	}
}

// noteThrottle takes a throttled response. It logs each quota, ever more rarely.
func (t *Throttling) noteThrottle(broker int32, key kmsg.Key, delay time.Duration) {
	quota := quotaOf(key)

	t.mu.Lock()
	if t.brokers == nil {
		t.brokers = make(map[int32]*brokerThrottle)
	}
	if t.brokers[broker] == nil {
		t.brokers[broker] = &brokerThrottle{delayedUntil: make(map[string]time.Time)}
	}
	t.brokers[broker].noteThrottle(quota, delay, time.Now())
	t.mu.Unlock()

	reminder, _ := t.reminders.LoadOrStore(quota, new(wait.Reminder))
	if log := t.log.Load(); log != nil && reminder.(*wait.Reminder).Due(time.Now()) {
		log.Warn("a broker throttles requests; if the service is too slow, raise the quota of its user and client ID",
			"quota", quota, "request", key.Name(), "broker", broker, "delay", delay)
	}
}
