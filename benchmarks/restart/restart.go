// Package restart measures how long a partition is not served while three members, each a process, are replaced.
// The figure is the longest time in which a read_committed reader received no output of some partition. A lost or
// repeated output fails the case.
//
// The cases named restart replace one member after another with SIGTERM, as an orchestrator does, while each of 12
// partitions gets an event every 10 ms. crash-200-partitions kills all three at once, and starts new ones.
package restart

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/flow"
)

// scenario describes how the three members are replaced.
type scenario struct {
	name           string
	Heartbeat      time.Duration
	SessionTimeout time.Duration
	ServerAssignor bool // use the KIP-848 consumer protocol
	static         bool // a replacement reuses the member's group.instance.id
	surge          bool // a replacement is ready before the old member is stopped
	crash          bool // all members are killed at once
	partitions     int
	events         int // events per second and partition
}

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	const shortHeartbeat = 300 * time.Millisecond
	for _, sc := range []scenario{
		{name: "restart-default-heartbeat", Heartbeat: 3 * time.Second},
		{name: "restart", Heartbeat: shortHeartbeat},
		{name: "restart-surge", Heartbeat: shortHeartbeat, surge: true},
		{name: "restart-static", Heartbeat: shortHeartbeat, static: true},
		{name: "restart-kip-848", Heartbeat: shortHeartbeat, ServerAssignor: true},
	} {
		sc.SessionTimeout, sc.partitions, sc.events = 45*time.Second, 12, 100
		all = append(all, bench.Case{Name: sc.name, Run: sc.run})
	}
	// This session timeout is the shortest that brokers allow by default.
	crash := scenario{name: "crash-200-partitions", Heartbeat: shortHeartbeat, SessionTimeout: 6 * time.Second, crash: true, partitions: 200, events: 20}
	return append(all, bench.Case{Name: crash.name, Run: crash.run})
}

// Child is the process of a stateless member. It runs until SIGTERM.
var Child = child.New("restart-member", runMember)

// memberSpec configures a child process.
type memberSpec struct {
	group
	scenario
	Instance  string // the group.instance.id; empty for a dynamic member
	ReadyFile string // the child creates this file when it is ready
}

const (
	restartMembers = 3
	restartRounds  = 10
)

func (sc scenario) run(ctx context.Context, env bench.Env) (err error) {
	t, err := kafka.NewTopics(env.Brokers, "restart")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.Close()) }()
	var gaps []float64
	// The event rate is scaled down too, which keeps a short run cheap.
	interval := time.Second / time.Duration(env.Scaled(sc.events, 10))
	for round := range env.Scaled(restartRounds, 1) {
		var gap time.Duration
		if err := withGroup(ctx, t, env.Brokers, fmt.Sprint(round), sc.partitions, func(g group) error {
			gap, err = sc.runRound(ctx, t, g, interval)
			return err
		}); err != nil {
			return err
		}
		env.Progress("%s: round %d: a partition was not served for %v", sc.name, round+1, gap.Round(time.Millisecond))
		if sc.crash {
			gap -= sc.SessionTimeout
		}
		gaps = append(gaps, gap.Seconds()*1000)
	}
	metric := "a partition was not served"
	if sc.crash {
		metric += ", beyond the session timeout"
	}
	return env.Out.Write(result.Measure(sc.name, metric, "ms", gaps))
}

// runRound replaces all members, and returns the longest time without an output of a partition.
func (sc scenario) runRound(ctx context.Context, t *kafka.Topics, g group, interval time.Duration) (gap time.Duration, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, 3*time.Minute, errors.New("timed out after three minutes"))
	defer cancel()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	dir, err := os.MkdirTemp("", "restart")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)

	var started atomic.Int32
	start := func(i int) (stop func() error, err error) {
		s := memberSpec{group: g, scenario: sc, ReadyFile: filepath.Join(dir, fmt.Sprint(started.Add(1)))}
		if sc.static {
			s.Instance = fmt.Sprint("member-", i)
		}
		runCtx, terminate := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() {
			run := Child.Serve
			if sc.crash {
				run = func(ctx context.Context, s memberSpec) (struct{}, error) { return Child.Start(ctx, s) }
			}
			_, err := run(runCtx, s)
			if sc.crash && errors.Is(runCtx.Err(), context.Canceled) {
				err = nil // it was killed
			}
			if err != nil {
				fail(err)
			}
			ended <- err
		}()
		return func() error { terminate(); return <-ended }, awaitFile(ctx, s.ReadyFile)
	}
	var stops [restartMembers]func() error
	defer func() {
		for _, stop := range stops {
			if stop != nil {
				err = errors.Join(err, stop())
			}
		}
	}()
	for i := range stops {
		if stops[i], err = start(i); err != nil {
			return 0, err
		}
	}

	monitor, err := g.watch(ctx, t, interval, fail)
	if err != nil {
		return 0, err
	}
	defer func() { gap = monitor.close() }()
	if err := monitor.awaitSteady(ctx); err != nil {
		return 0, err
	}
	monitor.resetLongest()
	replace := sc.rollingRestart
	if sc.crash {
		replace = restartAll
	}
	if err := replace(stops[:], start); err != nil {
		return 0, err
	}
	return 0, monitor.awaitSteady(ctx)
}

// rollingRestart replaces one member after another.
func (sc scenario) rollingRestart(stops []func() error, start func(int) (func() error, error)) error {
	for i, stop := range stops {
		if !sc.surge {
			stops[i] = nil
			if err := stop(); err != nil {
				return err
			}
		}

		next, err := start(i)
		if sc.surge {
			err = errors.Join(err, stop())
		}
		stops[i] = next
		if err != nil {
			return err
		}
	}
	return nil
}

// restartAll stops all members at once, and then starts their replacements.
func restartAll(stops []func() error, start func(int) (func() error, error)) error {
	errs := make([]error, len(stops))
	each := func(do func(i int) error) error {
		var all sync.WaitGroup
		for i := range stops {
			all.Go(func() { errs[i] = do(i) })
		}
		all.Wait()
		return errors.Join(errs...)
	}
	if err := each(func(i int) error {
		stop := stops[i]
		stops[i] = nil // stop must not be called twice
		return stop()
	}); err != nil {
		return err
	}
	return each(func(i int) (err error) {
		stops[i], err = start(i)
		return err
	})
}

func awaitFile(ctx context.Context, name string) error {
	for {
		if _, err := os.Stat(name); err == nil {
			return nil
		}
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("waiting for a member to be ready: %w", context.Cause(ctx))
		}
	}
}

// runMember copies events to the output topic until SIGTERM.
func runMember(ctx context.Context, s memberSpec) (empty struct{}, err error) {
	ctx, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	opts := []kgo.Opt{kgo.SeedBrokers(s.Brokers...), kgo.ConsumerGroup(s.Group), kgo.ConsumeTopics(s.Input), kgo.HeartbeatInterval(s.Heartbeat), kgo.SessionTimeout(s.SessionTimeout),
		kgo.RecordPartitioner(kgo.ManualPartitioner())}
	if s.Instance != "" {
		opts = append(opts, kgo.InstanceID(s.Instance))
	}
	if s.ServerAssignor {
		opts = append(opts, kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer()))
	}
	t, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
		return []*kgo.Record{{Topic: s.Group, Partition: e.Partition, Key: e.Key, Value: e.Value}}, nil
	}})
	if err != nil {
		return empty, err
	}
	m, err := persistence.New(persistence.Kafka(opts...), persistence.Stateless(), persistence.TransactionalIDPrefix(s.Group), persistence.Logger(child.Logger()))
	if err != nil {
		return empty, err
	}
	go func() {
		for m.Health().Ready() != nil {
			time.Sleep(10 * time.Millisecond)
		}
		_ = os.WriteFile(s.ReadyFile, nil, 0o600)
	}()
	err = t.Run(ctx, m)
	return empty, errors.Join(err, m.Close(context.Background()))
}
