package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"sync"
	"syscall"
	"time"

	"github.com/kafkafence/persistence/integration/internal/soaktest"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// faultCounts counts the injected faults.
type faultCounts struct {
	kills        int
	shortFreezes int // the member stays in its groups
	longFreezes  int // longer than the session timeout
	crashes      int // of the database
}

func (c faultCounts) ofMembers() int { return c.kills + c.shortFreezes + c.longFreezes }

func (c faultCounts) String() string {
	return fmt.Sprintf("kills=%d short_freezes=%d long_freezes=%d database_crashes=%d", c.kills, c.shortFreezes, c.longFreezes, c.crashes)
}

const (
	faultsPerCrash = 30
	stallLimit     = time.Minute // the longest wait for progress
)

// injector owns the member processes, and injects the faults. It is not safe for concurrent use.
type injector struct {
	env    *env
	server *pgtest.Server
	rng    *rand.Rand
	logf   func(string, ...any)

	members [memberCount]*subprocess.Process
	counts  faultCounts
}

// run starts the members and injects faults in rounds. The pipeline must catch up after each, so that the next one hits
// members that are working. The seed alone decides the faults and the pauses within a round.
func (in *injector) run(ctx context.Context, faults int) error {
	for i := range in.members {
		if err := in.start(i); err != nil {
			return err
		}
	}
	interval := min(faults, faultsPerCrash)
	for {
		if err := in.env.awaitProgress(ctx, in.await); err != nil {
			return err
		}
		done := in.counts.ofMembers()
		in.logf("caught up at %d outputs, after %d of %d faults", len(in.env.reader.Records(in.env.Output)), done, faults)
		if done == faults {
			return nil
		}
		size := min(1+in.rng.IntN(2), faults-done)
		if err := in.round(ctx, size, done+size > in.counts.crashes*interval+interval/2); err != nil {
			return err
		}
	}
}

// round kills or freezes size members, with overlapping effects, and may then crash the database. All run again at its end.
func (in *injector) round(ctx context.Context, size int, crash bool) error {
	var frozen sync.WaitGroup
	defer frozen.Wait()
	for _, i := range in.rng.Perm(memberCount)[:size] {
		wait.Sleep(ctx, soaktest.Between(in.rng, 0, 1500*time.Millisecond))
		if err := in.checkRunning(); err != nil {
			return err
		}
		m := in.members[i]
		var freeze time.Duration
		switch in.rng.IntN(5) {
		case 0, 1:
			in.logf("killing member %d", i)
			in.counts.kills++
			m.Kill()
			if err := in.start(i); err != nil {
				return err
			}
			continue
		case 2:
			in.counts.shortFreezes++
			freeze = soaktest.Between(in.rng, sessionTimeout/10, sessionTimeout*3/4)
		default:
			in.counts.longFreezes++
			freeze = soaktest.Between(in.rng, sessionTimeout*5/4, sessionTimeout*3)
		}
		in.logf("freezing member %d for %v", i, freeze.Round(100*time.Millisecond))
		m.Signal(syscall.SIGSTOP)
		frozen.Go(func() {
			wait.Sleep(ctx, freeze)
			m.Signal(syscall.SIGCONT)
		})
	}
	if !crash {
		return nil
	}
	in.logf("crashing the database")
	in.counts.crashes++
	if err := in.server.Crash(ctx); err != nil {
		return err
	}
	wait.Sleep(ctx, soaktest.Between(in.rng, 0, 2*sessionTimeout))
	return in.server.Resume(ctx)
}

func (in *injector) start(i int) error {
	text, err := json.Marshal(in.env.spec)
	if err == nil {
		in.members[i], err = subprocess.StartSelf(nil, memberEnv+"="+string(text))
	}
	return err
}

// checkRunning fails if a member has exited by itself.
func (in *injector) checkRunning() error {
	for i, m := range in.members {
		select {
		case <-m.Ended():
			return fmt.Errorf("member %d exited unexpectedly: %v:\n%s", i, m.Wait(), m.Stderr())
		default:
		}
	}
	return nil
}

// await is an awaitFunc. It fails if a member exits, or after stallLimit.
func (in *injector) await(ctx context.Context, condition func(context.Context) error) error {
	bounded, cancel := context.WithTimeout(ctx, stallLimit)
	defer cancel()
	for {
		if err := in.checkRunning(); err != nil {
			return err
		}
		err := condition(bounded)
		switch {
		case err == nil:
			return nil
		case wait.Sleep(bounded, 100*time.Millisecond):
		case ctx.Err() != nil:
			return context.Cause(ctx)
		default:
			for i, m := range in.members {
				in.logf("the log of member %d ends with:\n%s", i, m.Stderr())
			}
			return fmt.Errorf("no progress for %v: %w", stallLimit, err)
		}
	}
}

// stopAll stops the members gracefully, and fails if one reports an error.
func (in *injector) stopAll(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stallLimit)
	defer cancel()
	for _, m := range in.members {
		m.Signal(syscall.SIGTERM)
	}
	for i, m := range in.members {
		select {
		case <-m.Ended():
		case <-ctx.Done():
			return fmt.Errorf("member %d did not stop: %w:\n%s", i, context.Cause(ctx), m.Stderr())
		}
		if err := m.Wait(); err != nil {
			return fmt.Errorf("member %d stopped with %w:\n%s", i, err, m.Stderr())
		}
	}
	return nil
}

func (in *injector) killAll() {
	for _, m := range in.members {
		if m != nil {
			m.Kill()
		}
	}
}
