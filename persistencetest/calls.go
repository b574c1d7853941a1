package persistencetest

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file observes the calls that Module.ProcessSequentially or Module.ProcessAtomically makes, and keeps some of them from
// returning.

// callInterceptor wraps the function that one member passes to one of those methods.
// The zero value holds no call. It is safe for concurrent use.
type callInterceptor struct {
	// heldOnce, if not nil, holds the first successful call of each record and tick. It is a set of recordID and tickID that the
	// members of a run share.
	heldOnce *sync.Map

	started  atomic.Int64 // calls of the service's function
	returned atomic.Int64
	held     atomic.Int64
}

type recordID struct {
	topicPartition
	offset int64
}

type tickID struct {
	partition int32
	time      int64
	name      string
}

func (c *callInterceptor) call(fn func(*kgo.Record) error, record *kgo.Record) error {
	id := recordID{topicPartition{record.Topic, record.Partition}, record.Offset}
	return c.callAndHold(record.Context, id, func() error { return fn(record) })
}

// callTick is call for the function of a tick or an expiry. name tells apart those of the same time.
func (c *callInterceptor) callTick(tick *kgo.Record, name string, call func() error) error {
	return c.callAndHold(tick.Context, tickID{tick.Partition, tick.Timestamp.UnixMilli(), name}, call)
}

func (c *callInterceptor) callAndHold(ctx context.Context, id any, call func() error) error {
	c.started.Add(1)
	err := call()
	c.returned.Add(1)
	if err != nil || c.heldOnce == nil {
		return err
	}

	if _, wasHeld := c.heldOnce.LoadOrStore(id, nil); wasHeld {
		return nil
	}
	return c.hold(ctx)
}

// hold blocks until the ownership ends, and leaves the record to the next owner.
func (c *callInterceptor) hold(ctx context.Context) error {
	c.held.Add(1)
	<-ctx.Done()
	return persistence.ErrNotOwned
}

// idlePeriod exceeds the longest TransactionInterval, so that the writes of finished calls commit within it.
const idlePeriod = 1500 * time.Millisecond

// awaitIdle waits until the service's function has not been running for idlePeriod. It gives up after a minute, because a call
// may be waiting for a record that is queued behind a held call.
func (c *callInterceptor) awaitIdle() {
	for start := time.Now(); time.Since(start) < time.Minute; {
		returned := c.returned.Load()
		time.Sleep(idlePeriod)
		if c.started.Load() == returned {
			return
		}
	}
}
