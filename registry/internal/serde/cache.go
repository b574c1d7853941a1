package serde

import (
	"sync"
	"sync/atomic"
	"time"
)

// cache remembers the first successful result for each key. Concurrent calls share a request.
type cache[K comparable, V any] struct {
	results sync.Map
	flights flights[K, V]
}

// get returns the cached value of key, or calls request for it. Concurrent callers share a request, and errors
// are not cached.
func (c *cache[K, V]) get(key K, request func(K) (V, error)) (V, error) {
	if known, found := c.results.Load(key); found {
		return known.(V), nil
	}

	return c.flights.share(key, func() (V, error) {
		if known, found := c.results.Load(key); found { // another flight has just ended
			return known.(V), nil
		}

		value, err := request(key)
		if err != nil {
			return value, err
		}
		first, _ := c.results.LoadOrStore(key, value)
		return first.(V), nil
	})
}

// flights has the requests that have not returned yet.
type flights[K comparable, V any] struct{ byKey sync.Map }

// flight is nil until its request has returned.
type flight[V any] = atomic.Pointer[outcome[V]]

type outcome[V any] struct {
	value V
	err   error
}

const (
	maxPollInterval = 20 * time.Millisecond
	// maxSharedWait outlasts one request. It ends the wait for a request that has panicked, or whose clock is another bubble's.
	maxSharedWait = requestTimeout + time.Second
)

// share calls request, unless it can take the result of a concurrent call with the same key.
//
// It polls for that result, because tests share a codec between synctest bubbles: waiting on another bubble's channel is fatal,
// and waiting for a mutex stops virtual time.
func (f *flights[K, V]) share(key K, request func() (V, error)) (V, error) {
	own := new(flight[V])
	other, isInFlight := f.byKey.LoadOrStore(key, own)
	if !isInFlight {
		defer f.byKey.Delete(key)
		value, err := request()
		own.Store(&outcome[V]{value, err})
		return value, err
	}

	began := time.Now()
	for pause := time.Millisecond; time.Since(began) < maxSharedWait; pause = min(2*pause, maxPollInterval) {
		time.Sleep(pause)
		if result := other.(*flight[V]).Load(); result != nil {
			return result.value, result.err
		}
	}
	return request()
}
