package producer

import (
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/wire"
)

// This file chooses the client of each transaction, for a module with Config.Common. A broker serves a connection's requests
// one at a time, so a producer that is busy, or that others keep waiting, moves to a client of its own module. It moves only
// between transactions, when it has no request in flight.

// load is a producer's recent time in transactions, less a quarter of the time between them.
type load time.Duration

const (
	// maxTxnLoad keeps a few slow transactions, such as the first ones, from making a producer busy.
	maxTxnLoad = load(100 * time.Millisecond)
	busyLoad   = 8 * maxTxnLoad
	// calmTime is how long a producer keeps its module's client after it was last busy.
	calmTime = 10 * time.Second
)

func (l load) afterPause(d time.Duration) load { return max(l-load(d/4), 0) }
func (l load) afterTxn(d time.Duration) load   { return min(l+min(load(d), maxTxnLoad), busyLoad) }

// lease holds the clients that a producer has acquired.
type lease struct {
	mu      sync.Mutex
	usual   *client     // nil after Close
	own     *client     // nil unless the producer was busy within calmTime
	current *client     // own, acquired once more while a transaction uses it
	calm    *time.Timer // releases own
	skipOwn bool        // own is still connecting during the next transaction
	load    load
	changed time.Time // when the last transaction began or ended
}

// begin notes that a transaction may be open, and chooses its client.
func (p *Producer) begin() {
	if p.txnMayBeOpen {
		return
	}
	p.txnMayBeOpen = true
	l := &p.lease
	l.mu.Lock()
	defer l.mu.Unlock()
	if p.clients.Common == nil || l.usual == nil {
		return
	}
	l.load, l.changed = l.load.afterPause(time.Since(l.changed)), time.Now()
	l.usual = p.renew(l.usual)
	p.client = l.usual
	if l.own != nil && !l.skipOwn {
		l.own = p.renew(l.own)
		l.current = l.own.retain()
		p.client = l.current
	}
	l.skipOwn = false
}

// renew replaces a client that was closed to cancel another producer's request.
func (p *Producer) renew(c *client) *client {
	if !c.closing.Load() {
		return c
	}
	next, err := p.clients.acquireFrom(c.pool, p.partition, c.version)
	if err != nil {
		return c // fails the transaction
	}
	c.release()
	return next
}

// finish notes that the transaction, if any, has ended.
func (p *Producer) finish() {
	wasOpen := p.txnMayBeOpen
	p.txnMayBeOpen = false
	l := &p.lease
	l.mu.Lock()
	defer l.mu.Unlock()
	if p.clients.Common == nil || l.usual == nil || !wasOpen {
		return
	}
	if l.load, l.changed = l.load.afterTxn(time.Since(l.changed)), time.Now(); l.load == busyLoad && p.holdOwnLocked() {
		l.skipOwn = true
		wire.DiscoverBrokers(l.own.kafka)
		wire.ConnectTransactions(l.own.kafka, p.id.TransactionalID)
		if group := p.offsetHistory.member.Group; group != "" {
			wire.ConnectGroup(l.own.kafka, group)
		}
	}
	l.current.release()
	p.client, l.current = l.usual, nil
}

// isolate keeps the producer's transactions off the common clients for calmTime.
func (p *Producer) isolate() {
	p.lease.mu.Lock()
	defer p.lease.mu.Unlock()
	if p.clients.Common != nil {
		p.holdOwnLocked()
	}
}

// holdOwnLocked keeps a client of the module for calmTime, and reports whether it has acquired one for that.
func (p *Producer) holdOwnLocked() bool {
	l := &p.lease
	if l.calm != nil {
		l.calm.Stop()
	}
	l.calm = time.AfterFunc(calmTime, func() { l.release(&l.own) })
	if l.own != nil {
		return false
	}
	l.own, _ = p.clients.acquireFrom(&p.clients.Pool, p.partition, l.usual.version) // without one, it stays on the common client
	return l.own != nil
}

// release releases and clears some of l's fields. It closes clients without the lock, because that blocks.
func (l *lease) release(fields ...**client) {
	for _, field := range fields {
		l.mu.Lock()
		c := *field
		*field = nil
		l.mu.Unlock()
		c.release()
	}
}
