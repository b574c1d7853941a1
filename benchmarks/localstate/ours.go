package localstate

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/pebblestore"
)

// flowMember is a member that runs [Member].
type flowMember struct {
	process
	cfg        memberConfig
	executable string // empty for this executable
	latest     atomic.Pointer[status]
}

func (m *flowMember) start(ctx context.Context) (time.Time, error) {
	began := time.Now()
	cmd, err := Member.CommandOf(m.executable, m.cfg)
	if err != nil {
		return began, err
	}
	m.latest.Store(new(status))
	running, err := peer.StartCommand(cmd, func(line string) bool {
		if s, err := parseStatus(line); err == nil {
			m.latest.Store(&s)
		}
		return true
	})
	if err == nil {
		m.watch(running)
	}
	return began, err
}

func (m *flowMember) stop(ctx context.Context) error {
	if m.running == nil {
		return nil
	}
	defer m.kill()
	m.unwatch()
	return m.running.Signal(ctx, syscall.SIGTERM)
}

func (m *flowMember) status(context.Context) (status, error) { return *m.latest.Load(), nil }

// Member is the child process that runs the flow until SIGTERM. It prints its status every 100 ms.
var Member = child.New("local-state-member", func(ctx context.Context, cfg memberConfig) (struct{}, error) {
	return struct{}{}, child.UntilStopped(ctx, cfg.Profile, func(ctx context.Context) error { return runFlow(ctx, cfg) })
})

func runFlow(ctx context.Context, cfg memberConfig) error {
	f, err := flow.New(flow.Spec[[]byte]{
		Codec:   flow.Bytes(),
		Persist: flow.Every(persistInterval),
		Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error {
			k.State = nextState(k.State, e.Value)
			if e.Value[outputFlagAt] != 0 {
				k.Emit(&kgo.Record{Topic: cfg.Output, Key: e.Key, Value: k.State[:outputFlagAt]})
			}
			return nil
		},
	})
	if err != nil {
		return err
	}

	m, err := newModule(cfg, slog.LevelWarn)
	if err != nil {
		return err
	}

	go func() {
		for range time.Tick(100 * time.Millisecond) {
			s := statusOf(m.Health())
			fmt.Printf(statusFormat+"\n", s.active, s.warmStandbys)
		}
	}()
	return errors.Join(f.Run(ctx, m), m.Close(context.Background()))
}

// commitOffsets takes all partitions over once, without recovering them, so that the group has offsets as
// in a service that wrote its state itself. Otherwise the first member would search the whole state topic
// for an offset before it restores.
func commitOffsets(ctx context.Context, cfg memberConfig) error {
	m, err := newModule(cfg, slog.LevelError) // the missing offsets are a warning
	if err != nil {
		return err
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	var takenOver atomic.Int32
	err = m.Run(running, func(ctx context.Context, p *persistence.Partition) error {
		if takenOver.Add(1) == partitions {
			stop()
		}
		_, err := p.Poll(ctx) // the input is empty, so it returns when the module stops
		return err
	})
	return errors.Join(err, m.Close(context.Background()), context.Cause(ctx))
}

func newModule(cfg memberConfig, level slog.Level) (*persistence.Module, error) {
	opts := []persistence.Option{
		persistence.Kafka(kgo.SeedBrokers(cfg.Brokers...), kgo.ConsumerGroup(cfg.Group), kgo.ConsumeTopics(cfg.Input),
			kgo.HeartbeatInterval(heartbeat), kgo.SessionTimeout(cfg.SessionTimeout), kgo.DisableClientMetrics()),
		persistence.SnapshotTopic(cfg.State),
		persistence.TransactionalIDPrefix(cfg.Group),
		persistence.Logger(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: level}))),
	}
	if cfg.Static {
		opts = append(opts, persistence.Kafka(kgo.InstanceID("member")))
	}
	if cfg.Dir != "" {
		opts = append(opts, persistence.LocalStore(pebblestore.New(cfg.Dir, memoryBudget)), persistence.Standbys(1))
	}
	return persistence.New(opts...)
}

func statusOf(h persistence.Health) (s status) {
	for _, p := range h.Partitions {
		if p.Stage == persistence.StageServing {
			s.active++
		}
	}
	if h.Store == nil {
		return s
	}
	for _, c := range h.Store.Copies {
		if c.Standby && !c.Restoring && c.Behind >= 0 && c.Lag() <= maxWarmLag {
			s.warmStandbys++
		}
	}
	return s
}
