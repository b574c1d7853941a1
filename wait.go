package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// concurrently calls all of them at once, waits for all, and returns the first error in
// their order.
func concurrently(fs ...func() error) error {
	errs := make([]error, len(fs))
	var all sync.WaitGroup
	for i, f := range fs {
		all.Go(func() { errs[i] = f() })
	}
	all.Wait()
	return cmp.Or(errs...)
}

// errExited is the error of the user's code where it has ended the goroutine that called it.
var errExited = errors.New("it has called runtime.Goexit, as FailNow of a test does")

// unlessExited calls f, and exited if the user's code in it calls runtime.Goexit. A panic is not taken for that: it ends
// the process, and nothing is to blame anything else before.
func unlessExited(f, exited func()) {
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

// every calls do at intervals, until ctx ends.
func every(ctx context.Context, interval time.Duration, do func()) {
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

// sleep waits, and reports false if ctx ended first.
func sleep(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// poke wakes who waits for a channel of capacity one.
func poke(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// join adds a cause to an error where there is one.
func join(err, cause error) error {
	if cause == nil || errors.Is(err, cause) {
		return err
	}
	return fmt.Errorf("%w (%w)", err, cause)
}

// answers remembers what a broker said last while something is tried again and again: the last
// try often says only that there was no more time.
type answers struct{ last error }

// explain notes an error, and adds the last answer to one that is none.
func (a *answers) explain(err error) error {
	if err == nil {
		return nil
	}
	if _, ok := errors.AsType[*kerr.Error](err); ok {
		a.last = err
	}
	return join(err, a.last)
}
