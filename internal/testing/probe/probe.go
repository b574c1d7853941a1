// Package probe observes a member as a production system does, so that the models also test what probes and metrics call.
// It also delays some takeovers, so that a member's partitions are in different stages meanwhile.
package probe

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/stream"
)

const (
	// The intervals grow to these limits, because most of a member's transitions follow its start.
	maxHealthInterval = time.Second
	maxLagInterval    = 10 * time.Second

	maxTakeoverDelay = 300 * time.Millisecond
)

// Module calls a module's Health and Lag until stop is called. Call it before the module runs. seed chooses the delays of the takeovers.
func Module(seed uint64, module *persistence.Module) (stop func()) {
	if err := module.AddTrace(delayTakeovers(seed)); err != nil {
		panic(err)
	}

	stopHealth := repeat(maxHealthInterval, func(context.Context) { module.Health() })
	stopLag := repeat(maxLagInterval, func(ctx context.Context) {
		_, _ = module.Lag(ctx) // the models inject faults
	})

	return func() {
		stopHealth()
		stopLag()
	}
}

// Stats calls the Stats of a flow, a transform or a job's step until stop is called. Package metrics reads only
// Stats, Health and Lag.
func Stats(f interface{ Stats() flow.Stats }) (stop func()) {
	return repeat(maxHealthInterval, func(context.Context) { f.Stats() })
}

// RunMember runs a job's member, and observes all its steps meanwhile.
func RunMember(ctx context.Context, seed uint64, member *stream.Member) error {
	for i, step := range sealed.Open(member).Steps() {
		defer Module(seed+uint64(i), step.Module)()
		defer Stats(step)()
	}
	defer repeat(maxHealthInterval, func(context.Context) { member.Health() })()

	return member.Run(ctx)
}

// RunJob is RunMember for a new member.
func RunJob(ctx context.Context, seed uint64, job *stream.Job, opts ...persistence.Option) error {
	member, err := job.NewMember(opts...)
	if err != nil {
		return err
	}
	return RunMember(ctx, seed, member)
}

func repeat(maxInterval time.Duration, call func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var calling sync.WaitGroup
	calling.Go(func() {
		for range wait.Attempts(ctx, maxInterval/100, maxInterval) {
			call(ctx)
		}
	})

	return func() {
		cancel()
		calling.Wait()
	}
}

// delayTakeovers delays the takeovers of about a quarter of the partitions.
func delayTakeovers(seed uint64) persistence.Trace {
	return persistence.Trace{TakenOver: func(info persistence.TakeoverInfo) {
		random := rand.New(rand.NewPCG(seed, uint64(info.Partition)))
		if random.IntN(4) == 0 {
			time.Sleep(time.Duration(random.Int64N(int64(maxTakeoverDelay))))
		}
	}}
}
