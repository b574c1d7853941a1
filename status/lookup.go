package status

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/group/standby"
)

// This file fetches what only the brokers know, once for all viewers.

const (
	lookupTimeout = 3 * time.Second
	reuseFor      = 2 * time.Second        // after a lookup has ended, also if it has failed
	maxWait       = 500 * time.Millisecond // for a lookup, from its start
	maxAge        = time.Minute            // of a result that stands in for a slow lookup
)

// brokerData is the result of a lookup. It lacks whatever the brokers did not return.
type brokerData struct {
	at       time.Time // zero if there is no result
	lag      []persistence.Lag
	standbys map[int32]int // the number of members that follow each partition; nil if unknown

	openSince map[openTransaction]time.Time // when a lookup first saw each transaction that is still open
}

// openTransaction identifies the oldest open transaction of an input partition by its first offset.
type openTransaction struct {
	topic     string
	partition int32
	offset    int64
}

func transactionOf(l persistence.Lag) openTransaction {
	return openTransaction{l.Topic, l.Partition, l.Stable}
}

// openTransactions returns the openSince of f, given that of the previous lookup.
func (f brokerData) openTransactions(previous map[openTransaction]time.Time) map[openTransaction]time.Time {
	since := make(map[openTransaction]time.Time)
	for _, l := range f.lag {
		if l.Open() > 0 {
			since[transactionOf(l)] = cmp.Or(previous[transactionOf(l)], f.at)
		}
	}
	return since
}

// lookup shares the requests for one module among concurrent viewers.
type lookup struct {
	fetch func(context.Context) brokerData

	mu         sync.Mutex
	last       brokerData
	running    bool
	viewerWait context.Context // ends with the latest lookup, or after maxWait
}

func newLookup(module *persistence.Module) *lookup {
	return &lookup{fetch: func(ctx context.Context) (f brokerData) {
		var requests sync.WaitGroup
		if module.Health().Store != nil {
			requests.Go(func() { f.standbys = countStandbys(ctx, module) })
		}
		f.lag, _ = module.Lag(ctx) // the page shows the partitions that failed as unknown
		requests.Wait()
		return f
	}}
}

// awaitAll returns the latest result of each lookup. It starts those that are due, and waits for them briefly.
func awaitAll(ctx context.Context, lookups ...*lookup) []brokerData {
	waits := make([]<-chan struct{}, len(lookups))
	for i, l := range lookups {
		waits[i] = l.refresh()
	}
	results := make([]brokerData, len(lookups))
	for i, l := range lookups {
		select {
		case <-waits[i]:
		case <-ctx.Done(): // show the previous result instead of waiting for a slow lookup
		}
		results[i] = l.result()
	}
	return results
}

// refresh starts a lookup unless one is running or recent. The channel is closed when viewers should stop waiting.
func (l *lookup) refresh() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.running && time.Since(l.last.at) >= reuseFor {
		waiting, stopWaiting := context.WithTimeout(context.Background(), maxWait)
		l.running, l.viewerWait = true, waiting
		go func() {
			defer stopWaiting()
			ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
			defer cancel()
			f := l.fetch(ctx)
			f.at = time.Now()
			l.mu.Lock()
			defer l.mu.Unlock()
			f.openSince = f.openTransactions(l.last.openSince)
			l.running, l.last = false, f
		}()
	}
	return l.viewerWait.Done()
}

func (l *lookup) result() brokerData {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.last.at) > maxAge {
		return brokerData{}
	}
	return l.last
}

// countStandbys reads the standbys from the group's assignment. It returns nil if that does not show them, as during a
// rebalance and under KIP-848.
func countStandbys(ctx context.Context, module *persistence.Module) map[int32]int {
	name := groupOf(module)
	groups, err := kadm.NewClient(sealed.Open(module).Client()).DescribeGroups(ctx, name)
	group := groups[name]
	if err != nil || group.Err != nil || group.Protocol != standby.ProtocolName || group.State != "Stable" {
		return nil
	}
	counts := make(map[int32]int)
	for _, m := range group.Members {
		assignment, ok := m.Assigned.AsConsumer()
		if !ok {
			return nil
		}
		orders, err := standby.ParseOrders(assignment.UserData)
		if err != nil {
			return nil
		}
		followed := slices.Concat(orders.Standby, orders.IncomingOnceWarm, orders.PromisedInSecondRound) // a member also copies the partitions that it will receive
		for _, id := range slices.Compact(slices.Sorted(slices.Values(followed))) {
			counts[id]++
		}
	}
	return counts
}
