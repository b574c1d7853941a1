package flow

import (
	"context"
	"time"
)

func (f *Flow[S]) SteppableClock() (setError func(time.Duration)) { return f.engine().SteppableClock() }

func (f *Flow[S]) InMemory() (keys, timers int, bytes int64) { return f.engine().InMemory() }

func (f *Flow[S]) Find(ctx context.Context, key string) (Answer[S], error) {
	a, _, err := f.engine().Find(ctx, key)
	return publicAnswer[S](a), err
}

// Page collects the listing that package answers serves.
func (f *Flow[S]) Page(ctx context.Context, after string, n int) (states []Answer[S], partitions []int32, err error) {
	page, partitions := f.engine().After(ctx, after, n)
	for a, err := range page {
		if err != nil {
			return nil, nil, err
		}
		states = append(states, publicAnswer[S](a))
	}
	return states, partitions, nil
}
