package wire

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file finds out that another cluster has taken the place of the guarded one, so that waiting is useless.
//
// A cluster counts as replaced if, for replacementTimeout, every seed has answered with another ID, and no new connection has
// reached the cluster. The advertised addresses need not answer, because they may have disappeared with their brokers. kgo does not
// dial every address on its own, so the watch asks them all while any is known to lead to another cluster.

const (
	// replacementTimeout lets an operator undo a wrong change of the addresses.
	replacementTimeout = time.Minute
	// replacementPause is the time between two rounds of asking.
	replacementPause = 10 * time.Second
)

const replacementAdvice = "if the cluster was recreated or has a new ID on purpose, restart the service; " +
	"if the other cluster is a mirror, follow the failover guide first (docs/operate/failover.md); otherwise correct the addresses before you restart"

// AwaitReplacement blocks until another cluster has replaced that of the watch, and returns an error that names both IDs. It returns
// nil when ctx ends. It sends nothing unless an address has recently led to another cluster.
func (w *BrokerWatch) AwaitReplacement(ctx context.Context) error {
	guard := w.cluster.guard
	var since time.Time // the start of the first round of an unbroken series that has found only another cluster
	for wait.Sleep(ctx, replacementPause) {
		began := time.Now()
		since = cmp.Or(since, began)
		if guard.OtherCluster() != nil {
			w.firstToAnswer(ctx, guard.withBrokers(w.seeds.user)) // the guard records the answers
		}

		other := guard.replacement(w.seeds.user, began, since)
		switch {
		case other == nil:
			since = time.Time{}
		case began.Sub(since) >= replacementTimeout && ctx.Err() == nil:
			return fmt.Errorf("for a minute, the brokers' addresses have led only to another cluster: %s; %s", other.finding(), replacementAdvice)
		}
	}
	return nil
}

// withBrokers returns the seeds and the advertised addresses of the cluster.
func (g *ClusterGuard) withBrokers(seeds []endpoint) []endpoint {
	g.mu.Lock()
	defer g.mu.Unlock()

	all := slices.Clone(seeds)
	for _, broker := range g.brokers {
		if !slices.Contains(all, broker) {
			all = append(all, broker)
		}
	}
	return all
}

// replacement returns the finding for one of the seeds, if all of them have answered with another ID since askedAt, and no
// connection has reached the cluster since lostAt. Otherwise it returns nil.
func (g *ClusterGuard) replacement(seeds []endpoint, askedAt, lostAt time.Time) (other *otherClusterError) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if !g.reachedAt.Before(lostAt) {
		return nil
	}
	for _, seed := range seeds {
		last := g.failures[seed]
		other, _ = last.err.(*otherClusterError)
		if other == nil || last.at.Before(askedAt) {
			return nil
		}
	}
	return other
}
