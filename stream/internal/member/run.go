package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/state/watchdog"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// Run prepares the cluster, runs all steps until they end, and closes the member. checkReady is the readiness probe.
func (m *Member) Run(ctx context.Context, checkReady func() error) error {
	wasUsed := m.used.Swap(true)
	if wasUsed {
		return m.job.wrap(errors.New("Run can be called once, and not after Close; create a new Member"))
	}

	err := m.runAndClose(ctx, checkReady)
	watchdog.LogStop(m.log, err) // before Close returns, after which the program may exit
	close(m.done)
	return err
}

func (m *Member) runAndClose(ctx context.Context, checkReady func() error) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	detach := context.AfterFunc(m.closing, stop)
	defer detach()
	r := &taskGroup{member: m, ctx: running, stop: stop}

	var clusterWatch sync.WaitGroup
	clusterWatch.Go(func() { r.report(m.deployment.Brokers().AwaitReplacement(running)) })

	err := m.start(running)
	r.report(err)
	m.updateHealth(func(h *Health) { h.Starting = "" })
	if err == nil {
		close(m.started)
		r.serve(checkReady)
	}
	stop()
	clusterWatch.Wait()
	m.closeModules()

	if err := m.Health().Err; err != nil {
		return err
	}

	// A stop is the normal end of other jobs, but for a bounded one, nil must mean that its results are complete.
	if m.job.isBounded() && r.interrupted.Load() {
		cause := cmp.Or(ctx.Err(), persistence.ErrClosed)
		return m.job.wrap(fmt.Errorf("the bounded run was stopped before it was complete, and continues at the next start: %w", cause))
	}
	return nil
}

// taskGroup is what the tasks of one call of Run share.
type taskGroup struct {
	member       *Member
	ctx          context.Context
	stop         context.CancelFunc
	firstFailure sync.Once
	interrupted  atomic.Bool // a task has returned the error of ctx
}

// report takes the result of a task. The first failure is recorded, and stops the others.
func (r *taskGroup) report(err error) {
	if err == nil {
		return
	}

	// A bounded step that is stopped wraps the context's error, whereas other steps return nil.
	m := r.member
	wasStopped := err == r.ctx.Err() || (m.job.isBounded() && errors.Is(err, r.ctx.Err()))
	if wasStopped {
		r.interrupted.Store(true)
		return
	}

	r.firstFailure.Do(func() {
		m.log.Error("the job has failed; shutting down", "error", err)
		m.updateHealth(func(h *Health) { h.Err = m.job.wrap(err) })
	})
	r.stop()
}

// serve runs the steps and the background tasks, and waits for them all.
func (r *taskGroup) serve(checkReady func() error) {
	m := r.member
	var background sync.WaitGroup
	background.Go(func() { r.report(m.maintainLinks(r.ctx)) })
	background.Go(func() { m.watchShare(r.ctx) })
	background.Go(func() { watchdog.LogWhenReady(r.ctx, m.log, checkReady) })
	if !m.job.isBounded() {
		background.Go(func() { r.report(m.runRedrives(r.ctx)) })
		background.Go(func() { m.watchLinks(r.ctx) })
		background.Go(func() { m.timeNeeds.Run(r.ctx, m.fetchNeeds) })
		m.awaitRedrives(r.ctx)
	}
	for _, b := range m.barriers {
		background.Go(func() { b.Run(r.ctx, m.newBarrierCluster()) })
	}
	for _, growthWatcher := range m.growthWatchers {
		background.Go(func() { r.report(growthWatcher.Run(r.ctx)) })
	}

	m.forEachStep(func(s *Step) {
		err := m.runStep(r.ctx, s)
		r.report(m.job.withAdvice(s.Step, err))
		if !m.job.isBounded() { // bounded steps finish one after another
			r.stop()
		}
	})

	r.stop()
	background.Wait()
	m.job.Misreads.Conclude()
}

// start repeats the preparation until the steps can run. It waits for an outage as a module does.
func (m *Member) start(ctx context.Context) error {
	m.updateHealth(func(h *Health) { h.Starting = "checking the topics and the stored definition" })
	requests := m.newStart()
	defer m.outage.End()

	err := requests.Retry(ctx, func() error {
		_, err := kadm.NewClient(m.deployment.Client()).BrokerMetadata(ctx)
		return err
	})
	if err != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("connecting to the brokers: %w", err))
	}
	m.job.LogWarnings(m.log)

	// A seed has answered, but the advertised addresses may still be wrong, so requests keeps its check for that.
	group := m.steps[0].Group // also the prefix of that step's transactional IDs
	err = requests.Retry(ctx, func() error {
		return diagnose.CheckLogsExist(ctx, m.deployment.Client(), group, format.TransactionalID(group, 0))
	})
	if err != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("finding the coordinators: %w", err))
	}

	prepare := func() error {
		return requests.Retry(ctx, func() error { return m.deployment.Prepare(ctx, m.buildFlow) })
	}
	var last string
	return admin.Await(ctx, prepare, func(reason string) {
		m.outage.End() // the brokers have answered all requests of this attempt
		if reason != last {
			m.log.Info("the job is waiting to start", "reason", reason)
		}
		last = reason
		m.updateHealth(func(h *Health) { h.Starting = reason })
	})
}

// newStart returns the retry loop for the requests of the start.
func (m *Member) newStart() *outage.Start {
	brokers := m.deployment.Brokers()
	start := &outage.Start{
		Tracker:        &m.outage,
		Log:            m.log,
		Timeout:        outage.Timeout(m.outageTimeout, m.job.isBounded()),
		SuspectTimeout: admin.StartTimeout,
		Unreachable:    brokers.Unreachable,
	}

	// By default, a start fails if no broker has ever answered, because the addresses may be wrong. OutageTimeout asks it to wait.
	if m.outageTimeout == 0 {
		start.HasReachedCluster = func(ctx context.Context) bool { return brokers.HasReachedCluster(ctx, m.deployment.Client()) }
	}
	return start
}

// runStep runs a step's module. Each takeover first checks that no other version has changed the job.
func (m *Member) runStep(ctx context.Context, s *Step) error {
	if m.job.isBounded() { // only the flow's own Run can bound it, so maintainLinks alone notices another version
		err := s.Flow().Run(ctx, s.Module)
		s.finished.Store(err == nil)
		return err
	}

	return s.Module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		if err := partitionapi.Of(p).Retry(ctx, "reading the job's definition", m.deployment.CheckCurrent); err != nil {
			return err
		}
		return s.Flow().Handle(ctx, p)
	})
}
