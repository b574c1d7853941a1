package wait

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"
)

func Later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// Concurrently calls all of them at once, waits for all, and returns the first error in
// their order.
func Concurrently(fs ...func() error) error {
	errs := make([]error, len(fs))
	var all sync.WaitGroup
	for i, f := range fs {
		all.Go(func() { errs[i] = f() })
	}
	all.Wait()
	return cmp.Or(errs...)
}

// ErrExited is the error of the user's code where it has ended the goroutine that called it.
var ErrExited = errors.New("called runtime.Goexit, for example through t.FailNow")

// UnlessExited calls f, and exited if the user's code in it calls runtime.Goexit. A panic is not taken for that: it ends
// the process, and nothing is to blame anything else before.
func UnlessExited(f, exited func()) {
	returned := false
	defer func() {
		if v := recover(); v != nil {
			panic(v)
		}
		if !returned {
			exited()
		}
	}()
	f()
	returned = true
}

// Every calls do at intervals, until ctx ends.
func Every(ctx context.Context, interval time.Duration, do func()) {
	t := time.NewTicker(interval)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			do()
		case <-ctx.Done():
			return
		}
	}
}

// Sleep waits, and reports false if ctx ended first.
func Sleep(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// Notify wakes who waits for a channel of capacity one.
func Notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// Backoff returns the retry delay that follows the given one: twice as long, at least a millisecond
// and at most limit.
func Backoff(delay, limit time.Duration) time.Duration {
	return min(max(2*delay, time.Millisecond), limit)
}
