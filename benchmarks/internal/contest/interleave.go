package contest

import (
	"context"
	"errors"
	"sync"
	"syscall"
	"time"
)

// A shared machine's speed can halve from one ten-second run to the next. Interleaved runs meet the same speeds.

// timeSlice is how long a process runs before the next one does. It covers many commits, and is far below any timeout.
const timeSlice = time.Second

// scheduler lets one of a round's runs use the machine at a time.
type scheduler struct {
	machine        chan struct{} // full while it is in use; senders are served in order
	ready, stopped sync.WaitGroup
	signal         func(pid int, sig syscall.Signal) error
}

// turns is one run's access to its scheduler.
type turns struct {
	*scheduler
	markReady, markStopped func()
}

type turnsKey struct{}

// interleave calls run concurrently for each number below n. The calls set up one after another, take turns within Measure, and
// continue once all clocks have stopped. The first line of the error has the reason of each call that failed.
func interleave(ctx context.Context, n int, signal func(int, syscall.Signal) error, run func(ctx context.Context, i int) error) error {
	s := &scheduler{machine: make(chan struct{}, 1), signal: signal}
	s.ready.Add(n)
	s.stopped.Add(n)
	errs := make([]error, n)
	var running sync.WaitGroup
	for i := range n {
		setUp := make(chan struct{})
		t := &turns{s, sync.OnceFunc(func() { close(setUp) }), sync.OnceFunc(s.stopped.Done)}
		running.Go(func() {
			defer t.markStopped()
			defer t.markReady()
			errs[i] = run(context.WithValue(ctx, turnsKey{}, t), i)
		})
		<-setUp
		s.ready.Done()
	}
	running.Wait()
	return joinFailures(errs)
}

// clock returns for how long a process has run until wait returns. Outside interleave, it runs all the time.
func clock(ctx context.Context, pid int, wait func() error) (took time.Duration, err error) {
	t, ok := ctx.Value(turnsKey{}).(*turns)
	if !ok {
		began := time.Now()
		err = wait()
		return time.Since(began), err
	}
	signal := func(sig syscall.Signal) { err = errors.Join(err, t.signal(pid, sig)) }
	signal(syscall.SIGSTOP)
	t.markReady()
	t.ready.Wait()
	if ctx.Err() != nil {
		signal(syscall.SIGCONT) // so that the caller can stop the process
		return 0, waitingFor(ctx, "the other contestants to start")
	}

	done := make(chan error, 1)
	beginWait := sync.OnceFunc(func() { go func() { done <- wait() }() }) // wait may release the input
	for finished := false; !finished; {
		t.machine <- struct{}{}
		began := time.Now()
		signal(syscall.SIGCONT)
		beginWait()
		select {
		case waitErr := <-done:
			err = errors.Join(waitErr, err) // if the process has ended, its signals fail too
			finished = true
		case <-time.After(timeSlice):
			signal(syscall.SIGSTOP)
		}
		took += time.Since(began)
		<-t.machine
	}
	return took, err
}

// awaitOthers blocks until the clocks of all interleaved runs have stopped, so that checking one run does not slow another.
// It fails if ctx has ended by then.
func awaitOthers(ctx context.Context) error {
	t, ok := ctx.Value(turnsKey{}).(*turns)
	if !ok {
		return nil
	}
	t.markReady()
	t.markStopped()
	t.stopped.Wait()
	return waitingFor(ctx, "the other contestants to finish")
}
