package wire

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// BrokerWatch makes the clients of one cluster stop using a broker that is lost.
//
// kgo keeps a cached coordinator after any request to it times out. It does look the coordinator up again once its
// list of brokers lacks the old one, but it may not reload that list for kgo.MetadataMaxAge.
//
// So a client that cannot reach a broker keeps reloading the list, until the broker responds or the cluster drops it.
// In the second case kgo also fails the requests that wait for the broker. While all brokers respond, nothing is sent.
//
// A watch from NewBrokerWatch also keeps its clients in one cluster, replaces seeds that do not respond, and backs off from a
// broker's limit on connections and from failing logins. The zero value does none of that. Both are ready for concurrent use.
type BrokerWatch struct {
	// The clients' hooks and dialers write these fields, from kgo's goroutines. Each field does its own locking.
	clients sync.Map         // the keys are the *watchedClient that have tried to connect and are not closed
	status  brokerStatus     // which brokers have recently failed, and why the last attempt to connect did
	seeds   seedChoice       // the seeds that all clients use, and the search for a seed that responds
	limits  connectionLimits // the addresses that are at a limit on connections, and when to try each again
	logins  loginBackoff     // the addresses whose last login has failed, and when to try the next login
	cluster clusterCheck     // checks the cluster ID on each new connection; its guard is nil in the zero value

	throttling Throttling // the quotas that the brokers enforce; the clients' hooks write it too

	isIdentifying atomic.Bool // checkClusterAt is asking an address for its cluster; allows one such probe at a time

	// NewBrokerWatch sets these fields from the user's options.
	dial    dialFunc // the user's dialer, including TLS
	usesTLS bool     // the user has enabled TLS, which the clients' own options no longer show
}

// NewBrokerWatch returns a watch for clients with the seeds and the dialer of settings, which only needs to support OptValue.
// probeOptions are for the short-lived clients that search for a seed. They must neither consume nor join a group.
func NewBrokerWatch(settings *kgo.Client, probeOptions []kgo.Opt) *BrokerWatch {
	w := &BrokerWatch{dial: settings.OptValue(kgo.Dialer).(dialFunc), usesTLS: UsesTLS(settings)}
	for _, address := range SeedAddresses(settings) {
		w.seeds.user = append(w.seeds.user, parseEndpoint(address))
	}
	w.seeds.probeOptions = probeOptions
	w.seeds.searching = make(chan struct{}, 1)
	w.seeds.current.Store(newSeedList(w.seeds.user...))

	w.cluster.guard = new(ClusterGuard)
	w.cluster.clientID, _ = settings.OptValue(kgo.ClientID).(string)
	w.cluster.timeout = settings.OptValue(kgo.RequestTimeoutOverhead).(time.Duration)
	return w
}

func (w *BrokerWatch) Cluster() *ClusterGuard { return w.cluster.guard }

func (w *BrokerWatch) Throttling() *Throttling { return &w.throttling }

// Explain adds the likely causes that the watch knows to the error of an outage, which may be nil.
func (w *BrokerWatch) Explain(err error) error {
	if finding := w.throttling.Finding(); err != nil && finding != "" {
		err = fmt.Errorf("%w; %s", err, finding)
	}
	return w.cluster.guard.Explain(err)
}

// ShareCluster keeps the watch's clients in the same cluster as the others that use guard. Call it before the watch has clients.
func (w *BrokerWatch) ShareCluster(guard *ClusterGuard) { w.cluster.guard = guard }

// LogTo sets the logger for the warnings about another cluster, a limit on connections and quotas, unless the watch has one.
func (w *BrokerWatch) LogTo(log *slog.Logger) {
	w.limits.log.CompareAndSwap(nil, log)
	w.cluster.guard.logTo(log)
	w.throttling.LogTo(log)
}

// Option returns the option that adds one client to a zero watch. Each client needs the result of a separate call.
func (w *BrokerWatch) Option() kgo.Opt { return kgo.WithHooks(w.newClient()) }

func (w *BrokerWatch) newClient() *watchedClient {
	return &watchedClient{watch: w, unreachable: make(map[int32]time.Time)}
}

// Options returns the options that add one client to a watch from NewBrokerWatch. They must follow the user's. Each client
// needs the result of a separate call.
func (w *BrokerWatch) Options() []kgo.Opt {
	c := w.newClient()
	c.seeds = w.seeds.current.Load()
	return []kgo.Opt{
		kgo.WithHooks(c),
		kgo.SeedBrokers(addressesOf(c.seeds.endpoints)...),
		kgo.Dialer(c.dial),
		kgo.DialTLSConfig(nil), // the watch's dialer includes it
	}
}

// UsesTLS reports whether the user has given cl the option kgo.DialTLS or kgo.DialTLSConfig.
func UsesTLS(cl *kgo.Client) bool {
	hooks, _ := cl.OptValue(kgo.WithHooks).([]kgo.Hook)
	return cl.OptValue(kgo.DialTLS) == true || slices.ContainsFunc(hooks, func(h kgo.Hook) bool {
		c, isWatched := h.(*watchedClient)
		return isWatched && c.watch.usesTLS
	})
}

// IsAtLimit reports whether some broker has recently turned new connections away while others worked. It does not block.
func (w *BrokerWatch) IsAtLimit() bool {
	l := &w.limits
	l.mu.Lock()
	defer l.mu.Unlock()

	now := time.Now()
	for _, s := range l.states {
		if s.isReached(now) {
			return true
		}
	}
	return false
}

// Unreachable returns the sorted IDs of the brokers that have recently refused a connection or let a request time out, and
// have not responded since. It does not block.
func (w *BrokerWatch) Unreachable() (brokers []int32) {
	for broker, failedAt := range w.status.failures.Range {
		if time.Since(failedAt.(time.Time)) < failureMaxAge {
			brokers = append(brokers, broker.(int32))
		}
	}
	slices.Sort(brokers)
	return brokers
}

// ConnectError returns why the last attempt to connect has failed, or nil if it has succeeded. It does not block.
func (w *BrokerWatch) ConnectError() error {
	if err := w.status.connectError.Load(); err != nil {
		return *err
	}
	return nil
}

// HasReachedCluster reports whether any broker has ever answered at its advertised address. kgo may have tried only one that is
// down, so if none has, this asks all of them with cl, which must be in the watch. That blocks for a few times LookupTimeout
// if brokers are silent.
func (w *BrokerWatch) HasReachedCluster(ctx context.Context, cl *kgo.Client) bool {
	if w.status.hasAnswered.Load() {
		return true
	}

	// Replacing the seeds fails the requests to the old ones. A client that was not in use gets the new ones during the first try.
	return w.askCluster(ctx, cl) || (w.seeds.hasChanged.Load() && w.askCluster(ctx, cl))
}

func (w *BrokerWatch) askCluster(ctx context.Context, cl *kgo.Client) bool {
	// kgo learns of the brokers only from a request that it routes itself, and sends each of those to its next seed.
	seeds := cl.SeedBrokers()
	if len(cl.DiscoveredBrokers()) == 0 && anyAnswers(ctx, seeds) {
		for i := 0; i < len(seeds) && len(cl.DiscoveredBrokers()) == 0; i++ {
			answers(ctx, cl)
		}
	}
	return anyAnswers(ctx, cl.DiscoveredBrokers()) || w.status.hasAnswered.Load()
}

// anyAnswers asks the brokers concurrently, and returns when the first has answered or all have failed.
func anyAnswers(ctx context.Context, brokers []*kgo.Broker) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var answered atomic.Bool
	var requests sync.WaitGroup
	for _, b := range brokers {
		requests.Go(func() {
			if answers(ctx, b) {
				answered.Store(true)
				cancel()
			}
		})
	}
	requests.Wait()
	return answered.Load()
}

// answers reports whether a request for the list of brokers succeeds within LookupTimeout.
func answers(ctx context.Context, to kmsg.Requestor) bool {
	ctx, cancel := context.WithTimeout(ctx, LookupTimeout)
	defer cancel()
	_, err := brokersRequest().RequestWith(ctx, to)
	return err == nil
}

const (
	// checkPause is the time between two checks of a client's unreachable brokers.
	checkPause = 500 * time.Millisecond
	// checkTimeout limits one check. It is short, because kgo may ask the broker that is silent.
	checkTimeout = 2 * time.Second
	// checkPeriod is how long a broker is checked. A failure after that begins a new period.
	checkPeriod = 30 * time.Second
)

// watchedClient is the kgo hook of one client in a BrokerWatch.
type watchedClient struct {
	watch    *BrokerWatch
	kafka    *kgo.Client
	register sync.Once

	// answeredHandshakes has, by broker ID, the kmsg.Key of the last request of a handshake in progress, if the broker has
	// answered that. A client opens one connection to a broker at a time.
	answeredHandshakes sync.Map

	responses lastResponses // for OnBrokerThrottle

	// seedWaits has the func() that ends each wait for a seed: by net.Conn for a handshake, and by the seed's ID for a lookup.
	seedWaits sync.Map

	seedsMu       sync.Mutex
	seeds         *seedList // those that kgo has
	previousSeeds *seedList // those that it had until adoptedAt; nil at first
	adoptedAt     time.Time

	mu          sync.Mutex
	unreachable map[int32]time.Time // the start of each check period, by broker ID
	checking    bool                // checkBrokers is running
}

var (
	_ kgo.HookNewClient        = new(watchedClient)
	_ kgo.HookBrokerConnect    = new(watchedClient)
	_ kgo.HookBrokerDisconnect = new(watchedClient)
	_ kgo.HookBrokerWrite      = new(watchedClient)
	_ kgo.HookBrokerE2E        = new(watchedClient)
	_ kgo.HookBrokerThrottle   = new(watchedClient)
)

// OnNewClient stores the client. kgo has not initialized it yet, so other goroutines must not find it in the watch.
func (c *watchedClient) OnNewClient(cl *kgo.Client) { c.kafka = cl }

// join adds the client to the watch, once kgo has initialized it.
func (c *watchedClient) join() {
	c.register.Do(func() {
		c.watch.clients.Store(c, nil)
		context.AfterFunc(c.kafka.Context(), func() { c.watch.clients.Delete(c) })
	})
}

// OnBrokerConnect reacts to the end of an attempt to connect, which includes the handshake.
func (c *watchedClient) OnBrokerConnect(broker kgo.BrokerMetadata, _ time.Duration, conn net.Conn, err error) {
	c.join()
	lastAnswered, _ := c.answeredHandshakes.LoadAndDelete(broker.NodeID)
	_, hasCode := errors.AsType[*kerr.Error](err)
	gaveUpAfterAnswer := err != nil && conn != nil && lastAnswered != nil && !hasCode

	// A SASL mechanism can return any error, even the timeout of its own request for a token.
	mechanismFailed := gaveUpAfterAnswer && lastAnswered != kmsg.ApiVersions

	if c.watch.cluster.guard != nil && gaveUpAfterAnswer && !mechanismFailed {
		c.checkClusterAt(endpointOf(broker))
	}
	if c.watch.cluster.guard != nil && err == nil {
		err = c.watch.cluster.run(endpointOf(broker), conn)
	}
	c.endWait(conn)

	// No other response can follow a failed login, so an earlier failure to connect would keep pointing at the network.
	if hasCode || mechanismFailed {
		c.watch.status.forgetFailure(broker.NodeID)
	}

	_, wasPostponed := errors.AsType[*postponedLoginError](err)
	switch {
	case wasPostponed:
		// The attempt that has failed has reported its error.
	case err == nil:
		c.watch.logins.noteSuccess(endpointOf(broker))
		c.watch.status.connectError.Store(nil)
		c.watch.limits.noteAccepted(endpointOf(broker))
		if broker.NodeID >= 0 {
			c.watch.seeds.advertised.Store(broker.NodeID, endpointOf(broker))
		}
	case errors.Is(err, kgo.ErrClientClosed), errors.Is(err, context.Canceled), errors.Is(err, errSeedReplaced):
		// The client itself has ended the attempt.
	case errors.Is(err, errdefs.ErrConnectionLimit):
		c.watch.status.noteConnectError("connecting fails", err)
		c.reportFailedSeed(endpointOf(broker))
	case mechanismFailed:
		c.watch.logins.noteFailure(endpointOf(broker), time.Now(), err)
		fallthrough
	case errdefs.IsRejection(err):
		c.watch.status.noteConnectError("connecting fails, so check the settings for TLS and SASL", err)
	case errdefs.IsInvalidCertificate(err):
		// The broker is not listed as unreachable, because that would point at the network.
		c.watch.status.noteConnectError("connecting fails, so check the broker's certificate and the settings for TLS", err)
		c.startChecking(broker.NodeID)
		c.reportFailedSeed(endpointOf(broker))
	case hasCode:
		// The broker has responded, so it is not lost.
	case isTimeout(err):
		c.watch.status.noteConnectError("connecting fails", err)
		c.reportSilence(broker.NodeID)
		c.reportFailedSeed(endpointOf(broker))
	default:
		c.watch.status.noteConnectError("connecting fails", err)
		c.watch.status.noteFailure(broker.NodeID)
		c.startChecking(broker.NodeID)
		c.reportFailedSeed(endpointOf(broker))
	}
}

// checkClusterAt finds out in the background whether an address leads to another cluster. A broker that implements KIP-1242 rejects
// the first request of a client that expects another cluster, before the guard can ask for its ID. kgo names no cluster to a seed.
func (c *watchedClient) checkClusterAt(address endpoint) {
	if !c.watch.isIdentifying.CompareAndSwap(false, true) {
		return
	}
	go func() {
		defer c.watch.isIdentifying.Store(false)
		c.watch.firstToAnswer(c.kafka.Context(), []endpoint{address})
	}()
}

// OnBrokerE2E notes a response, and reacts to a request that timed out. After any other failure, the next dial shows whether the
// broker is lost.
func (c *watchedClient) OnBrokerE2E(broker kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	err := e2e.Err()
	isLogin := key == kmsg.SASLHandshake.Int16() || key == kmsg.SASLAuthenticate.Int16()
	isFirstRequest := key == kmsg.ApiVersions.Int16()
	isHandshake := isLogin || isFirstRequest
	if isHandshake && err == nil {
		c.answeredHandshakes.Store(broker.NodeID, kmsg.Key(key))
	} else if isHandshake {
		c.answeredHandshakes.Delete(broker.NodeID)
	}

	if broker.NodeID < 0 {
		c.endWait(broker.NodeID)
	}

	switch {
	case err == nil && !isHandshake:
		c.watch.limits.noteResponse(endpointOf(broker))
	case err != nil && isFirstRequest && isTurnedAway(err) && c.kafka.Context().Err() == nil:
		c.watch.limits.noteFailure(endpointOf(broker), e2e.DurationE2E(), err)
	}

	if err == nil && key == kmsg.Fetch.Int16() {
		c.watch.throttling.noteFetched(broker.NodeID, e2e.BytesRead)
	}

	switch {
	case err == nil:
		c.watch.status.noteResponse(broker.NodeID, kmsg.Key(key))
		c.responses.add(broker.NodeID, response{kmsg.Key(key), time.Now()})
	case c.watch.throttling.hasHeldBack(broker.NodeID, e2e):
		// The broker has had little or no time to respond, so it is not silent.
	case isTimeout(err):
		c.reportSilence(broker.NodeID)
	}
}

// OnBrokerThrottle notes a throttled response. kgo does not pass its kind, but has just called OnBrokerE2E for it.
func (c *watchedClient) OnBrokerThrottle(broker kgo.BrokerMetadata, delay time.Duration, _ bool) {
	if key, ok := c.responses.takeThrottledKind(broker.NodeID); ok {
		c.watch.throttling.noteThrottle(broker.NodeID, key, delay)
	}
}

// reportSilence makes all clients of the watch check a broker. A write uses several of them in turn, and would otherwise
// wait for a timeout in each.
func (c *watchedClient) reportSilence(broker int32) {
	if c.kafka.Context().Err() != nil {
		return // a closing client expires its connections' deadlines
	}

	c.watch.status.noteFailure(broker)
	for other := range c.watch.clients.Range {
		other.(*watchedClient).startChecking(broker)
	}
}

// startChecking begins a broker's check period, unless it is in one. It does not block.
func (c *watchedClient) startChecking(broker int32) {
	if broker < 0 {
		return // a seed, which kgo never caches as a coordinator or leader
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unreachable[broker].IsZero() {
		c.unreachable[broker] = time.Now()
	}
	if !c.checking {
		c.checking = true
		go c.checkBrokers()
	}
}

func (c *watchedClient) stopChecking(broker int32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.unreachable, broker)
}

// brokersToCheck returns the brokers that are in their check period. If there are none, checkBrokers must return.
func (c *watchedClient) brokersToCheck() []int32 {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.unreachable, func(_ int32, since time.Time) bool { return time.Since(since) > checkPeriod })
	c.checking = len(c.unreachable) > 0
	return slices.Collect(maps.Keys(c.unreachable))
}

// checkBrokers runs until no broker is left to check, or the client is closed.
func (c *watchedClient) checkBrokers() {
	ctx := c.kafka.Context()
	for ctx.Err() == nil {
		brokers := c.brokersToCheck()
		if len(brokers) == 0 {
			return
		}
		c.check(ctx, brokers)
		wait.Sleep(ctx, checkPause)
	}
}

// check reloads kgo's list of brokers, and stops checking those that are no longer in it or that respond again.
func (c *watchedClient) check(ctx context.Context, brokers []int32) {
	// The context has no deadline, because a dial that exceeded it would count as a new timeout, and prolong the checks.
	limited, cancel := context.WithCancel(ctx)
	defer cancel()
	timer := time.AfterFunc(checkTimeout, cancel)
	defer timer.Stop()

	// kgo's ForceMetadataRefresh cannot be canceled, so the silent broker could hold it up.
	metadata, err := brokersRequest().RequestWith(limited, c.kafka)
	if err != nil {
		return // the next request goes to another broker
	}

	for _, id := range brokers {
		isListed := slices.ContainsFunc(metadata.Brokers, func(b kmsg.MetadataResponseBroker) bool { return b.NodeID == id })
		if !isListed {
			c.stopChecking(id)
			continue
		}

		// A broker can lose its roles and stay in the list. If a RetriableRequest cannot connect to it, kgo forgets all
		// coordinators on that broker.
		_, err := c.kafka.Broker(int(id)).RetriableRequest(limited, brokersRequest())
		if err == nil {
			c.stopChecking(id)
		}
	}
}

func isTimeout(err error) bool {
	netErr, ok := errors.AsType[net.Error](err)
	return ok && netErr.Timeout()
}
