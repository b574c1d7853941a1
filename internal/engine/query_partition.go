package engine

import (
	"context"
	"fmt"

	"github.com/kafkafence/persistence/internal/engine/scheduler"
)

func (d *driver) get(ctx context.Context, key string) (Answer, error) {
	a, _, err := d.submitQuery(key).answer(ctx)
	return a, err
}

// pendingQuery is the caller's handle for a submitted query.
type pendingQuery struct {
	*scheduler.Query
	driver *driver
	result chan scheduler.QueryResult
}

// submitQuery asks the scheduler for a key's committed state, without waiting for it. The caller must await or cancel the query.
func (d *driver) submitQuery(key string) pendingQuery {
	result := make(chan scheduler.QueryResult, 1) // buffered, because the scheduler replies with the lock held
	q := &scheduler.Query{Key: key, Reply: func(r scheduler.QueryResult) { result <- r }}
	d.runner.Do(func() { d.scheduler.Queries.Submit(q) })
	if len(result) == 0 { // it waits for the next transaction, which must then wait for no round
		d.wake()
	}
	return pendingQuery{Query: q, driver: d, result: result}
}

// cancel withdraws the query, or drops its result.
func (q pendingQuery) cancel() {
	d := q.driver
	d.runner.Lock()
	defer d.runner.Unlock()

	select {
	case result := <-q.result:
		d.scheduler.Queries.Release(result)
	default:
		d.scheduler.Queries.Cancel(q.Query)
	}
}

// completeQuery does the part of a query that must not hold the lock: it runs the codec, or reads the local store.
func (d *driver) completeQuery(key string, result scheduler.QueryResult) scheduler.QueryResult {
	if !result.NeedsEncoding() {
		return d.storage.readStoredState(key, result)
	}

	// Until the release, the key's next call runs the encoding before it may modify the state.
	defer d.runner.Do(func() { d.scheduler.Queries.Release(result) })
	return result.Encode()
}

// size returns the encoded size of the result if it has arrived, and otherwise 0. It does not
// consume the result.
func (q pendingQuery) size() (bytes int) {
	select {
	case result := <-q.result:
		q.result <- result // cannot block, because only one result is ever sent
		return result.Size()
	default:
		return 0
	}
}

// answer waits for the result and decodes it. size is the length of the state if it was encoded.
func (q pendingQuery) answer(ctx context.Context) (a Answer, size int, err error) {
	result, err := q.await(ctx)
	result.Err = err
	a, err = q.driver.answerOf(q.Key, result)
	return a, result.Size(), err
}

// await waits for the result, and then encodes its state or reads it from the local store, if necessary.
func (q pendingQuery) await(ctx context.Context) (scheduler.QueryResult, error) {
	select {
	case result := <-q.result:
		result = q.driver.completeQuery(q.Key, result)
		if err := q.driver.p.CheckSession(); err != nil {
			return scheduler.QueryResult{}, fmt.Errorf("flow: key %q: %w: %w", q.Key, scheduler.ErrElsewhere, err)
		}
		return result, result.Err
	case <-ctx.Done():
		q.cancel()
		return scheduler.QueryResult{}, fmt.Errorf("flow: key %q: state is not committed yet: %w", q.Key, context.Cause(ctx))
	}
}

func (d *driver) answerOf(key string, result scheduler.QueryResult) (a Answer, err error) {
	a = Answer{Key: key, Partition: d.p.ID(), Offset: result.Offset, Exists: result.Exists}
	if result.Err != nil || !result.Exists {
		return a, result.Err
	}

	a.State, err = result.State(d.f.spec.Codec)
	return a, err
}

// lacksState reports whether a key is known to have no committed state, without waiting for a commit. If not, only a query can tell.
func (d *driver) lacksState(key string) bool {
	if d.p.CheckSession() != nil {
		return false
	}

	d.runner.Lock()
	defer d.runner.Unlock()
	return d.scheduler.Queries.Lacks(key)
}
