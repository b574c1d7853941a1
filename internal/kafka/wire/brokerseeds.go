package wire

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file keeps the clients of a BrokerWatch away from seeds that do not respond.
//
// kgo sends a new client's first request to a random seed, and some lookups of an old client too, whatever became of that seed
// before. The clients use the user's seeds while those respond. If one is slow or fails, the watch searches for an address that
// answers, and makes it the only seed of all clients. If that fails in turn, the user's seeds come back, because they may be
// names that now lead to other brokers.

const (
	// seedPatience is how long a client waits for a seed before the watch searches for another. The client goes on waiting
	// during the search, so a seed that is merely far away is not replaced.
	seedPatience = time.Second
	// searchTimeout limits a search.
	searchTimeout = 10 * time.Second
	// searchPause is the time between two searches. It lets a lookup that is slow on every broker finish.
	searchPause = 5 * time.Second
	// searchedBrokers is how many advertised addresses a search tries, besides the user's seeds.
	searchedBrokers = 3
	// lateDialWindow is how long after a client has got new seeds it may still dial one that kgo chose before. It is short,
	// because the dialer cannot tell a seed from a broker with the same address.
	lateDialWindow = 100 * time.Millisecond
)

// seedList is immutable.
type seedList struct {
	endpoints []endpoint
	replaced  chan struct{} // closed once the clients have the next list
}

func newSeedList(endpoints ...endpoint) *seedList { return &seedList{endpoints, make(chan struct{})} }

// includes reports whether e is in the list, which may be nil.
func (l *seedList) includes(e endpoint) bool { return l != nil && slices.Contains(l.endpoints, e) }

// seedChoice is the state of a watch's seeds.
type seedChoice struct {
	user         []endpoint
	probeOptions []kgo.Opt

	current          atomic.Pointer[seedList] // nil in the zero BrokerWatch
	advertised       sync.Map                 // by broker ID, the endpoint of the last connection that has succeeded
	searching        chan struct{}            // held during a search; guards nextSearch
	nextSearch       time.Time
	hasChanged       atomic.Bool // the seeds have been replaced at least once
	hasFailureSearch atomic.Bool // a search that follows a failure is waiting or running
}

// candidates returns the addresses that may replace a seed. They include the user's seeds even if suspect is one of those,
// because a name can lead to several brokers.
func (s *seedChoice) candidates(suspect endpoint) []endpoint {
	all := slices.Clone(s.user)
	for _, value := range s.advertised.Range {
		if e := value.(endpoint); e != suspect && !slices.Contains(all, e) {
			all = append(all, e)
		}
	}
	return all[:min(len(all), len(s.user)+searchedBrokers)]
}

// adoptSeeds gives the client the watch's current seeds, and reports whether it had others. kgo then repeats the requests
// that wait for a response from those.
func (c *watchedClient) adoptSeeds() bool {
	c.seedsMu.Lock()
	defer c.seedsMu.Unlock()
	current := c.watch.seeds.current.Load()
	if c.seeds == current {
		return false
	}

	c.previousSeeds, c.adoptedAt = c.seeds, time.Now()
	c.seeds = current
	_ = c.kafka.UpdateSeedBrokers(addressesOf(current.endpoints)...) // kgo has parsed them before
	return true
}

// seedListOf returns the list from which kgo may have chosen an address, or nil if that is no seed of the client.
func (c *watchedClient) seedListOf(e endpoint) *seedList {
	c.seedsMu.Lock()
	defer c.seedsMu.Unlock()

	switch {
	case c.seeds.includes(e):
		return c.seeds
	case c.previousSeeds.includes(e) && time.Since(c.adoptedAt) < lateDialWindow:
		return c.previousSeeds
	}
	return nil
}

// replaceSeeds gives all clients other seeds, unless old has been replaced already.
func (w *BrokerWatch) replaceSeeds(old *seedList, endpoints ...endpoint) {
	if !w.seeds.current.CompareAndSwap(old, newSeedList(endpoints...)) {
		return
	}

	w.seeds.hasChanged.Store(true)
	for c := range w.clients.Range {
		c.(*watchedClient).adoptSeeds()
	}
	close(old.replaced)
}

// awaitSeed notes that the client waits for an address until it calls end. If that is a seed and the wait is long, it has the
// seed replaced, and then calls interrupt.
func (c *watchedClient) awaitSeed(seed endpoint, interrupt func()) (end func()) {
	list := c.seedListOf(seed)
	if list == nil {
		return func() {}
	}

	ctx, cancel := context.WithCancel(c.kafka.Context())
	timer := time.AfterFunc(seedPatience, func() {
		for ctx.Err() == nil && !wait.IsClosed(list.replaced) {
			c.watch.searchSeed(ctx, list, seed)
		}
		if ctx.Err() == nil {
			interrupt()
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

// OnBrokerWrite begins the wait for a seed's response to a lookup. Other requests may be slow for good reasons.
func (c *watchedClient) OnBrokerWrite(broker kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, err error) {
	isLookup := key == kmsg.Metadata.Int16() || key == kmsg.FindCoordinator.Int16()
	if broker.NodeID >= 0 || !isLookup || err != nil {
		return
	}

	end := c.awaitSeed(endpointOf(broker), func() {}) // replacing the seed closes its connection
	if _, isWaiting := c.seedWaits.LoadOrStore(broker.NodeID, end); isWaiting {
		end()
	}
}

// reportFailedSeed reacts to a failed attempt to connect to an address, if that is a seed. It does not block.
func (c *watchedClient) reportFailedSeed(seed endpoint) {
	s := &c.watch.seeds
	list := s.current.Load()
	switch {
	case !list.includes(seed):
	case !slices.Equal(list.endpoints, s.user):
		// A replacement has failed in turn. Go back to the user's seeds, whose names may now lead to other
		// brokers.
		c.watch.replaceSeeds(list, s.user...)
	case s.hasFailureSearch.CompareAndSwap(false, true):
		// One of the user's seeds has failed. Search for an address that answers; hasFailureSearch allows one such
		// search at a time.
		go func() {
			defer s.hasFailureSearch.Store(false)
			c.watch.searchSeed(c.kafka.Context(), list, seed)
		}()
	}
}

// searchSeed looks for an address that answers, because suspect, a seed broker in list, is slow or has failed.
// If it finds one before ctx ends, that address replaces list as the only seed of all clients. Searches run one
// at a time, searchPause apart, and none begins once list has been replaced.
func (w *BrokerWatch) searchSeed(ctx context.Context, list *seedList, suspect endpoint) {
	s := &w.seeds
	select {
	case s.searching <- struct{}{}:
		defer func() { <-s.searching }()
	case <-list.replaced:
		return
	case <-ctx.Done():
		return
	}
	if !wait.SleepUnlessRevoked(ctx, list.replaced, time.Until(s.nextSearch)) || wait.IsClosed(list.replaced) {
		return
	}

	found, listed := w.firstToAnswer(ctx, s.candidates(suspect))
	if found == suspect {
		// The name leads to several brokers, and the next connection could reach the silent one again.
		listed = listed[:min(len(listed), searchedBrokers)]
		if direct, _ := w.firstToAnswer(ctx, listed); direct != (endpoint{}) {
			found = direct
		}
	}

	s.nextSearch = time.Now().Add(searchPause)
	if found != (endpoint{}) && ctx.Err() == nil {
		w.replaceSeeds(list, found)
	}
}

// firstToAnswer asks all candidates for the list of brokers. It returns the first that answers and its list, or zero values. A broker
// of another cluster does not answer.
func (w *BrokerWatch) firstToAnswer(ctx context.Context, candidates []endpoint) (first endpoint, listed []endpoint) {
	ctx, cancel := context.WithTimeout(ctx, searchTimeout)
	defer cancel()

	options := append(slices.Clone(w.seeds.probeOptions), kgo.WithContext(ctx), kgo.WithHooks(w.cluster), kgo.SeedBrokers(addressesOf(candidates)...))
	probe, err := kgo.NewClient(options...)
	if err != nil {
		return endpoint{}, nil // there is no candidate
	}
	defer probe.Close()

	var once sync.Once
	var requests sync.WaitGroup
	for i, seed := range probe.SeedBrokers() {
		requests.Go(func() {
			metadata, err := brokersRequest().RequestWith(ctx, seed)
			if err != nil {
				return
			}
			once.Do(func() {
				first = candidates[i]
				listed = advertisedIn(metadata)
				cancel()
			})
		})
	}
	requests.Wait()
	return first, listed
}
