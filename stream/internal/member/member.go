// Package member runs the steps of a job in one process, each in its own module. It sees the job only as a [Job].
//
// [Member.Run] is the outline. It has package deploy prepare the cluster, and then runs the steps beside the tasks that
// purge and watch the links, watch the sources for added partitions, and replay dead letters. The first failure stops
// them all.
//
// member.go has that life cycle. steps.go sets up each step, barriers.go decides what a step waits for, and redrive.go replays.
//
// The subfolders have the decisions that a running member needs from the whole job.
package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/clientset"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/group/spread"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/state/watchdog"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/member/demand"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
)

// Job is what a member knows of a job.
type Job struct {
	deploy.Job

	// Spec returns a new spec for the step that layout names.
	Spec func(layout definition.Step) (call.Spec, error)
	// Demands has the steps that get their time from links, by name.
	Demands map[string]*demand.Step
	// RedriveSpec returns the spec of the flow that reads the topic JOB.redrive.
	RedriveSpec func(*slog.Logger) call.Spec
	// Partitioner returns the argument of stream.CoPartitioned for a step that has one.
	Partitioner func(step string) placement.Func
	// HasExpiringWindows reports whether a step deletes the rows of its dropped windows.
	HasExpiringWindows func(step string) bool
	// Misreads gets the samples that the results of Spec take.
	Misreads *misread.Monitor
	// LogWarnings is called once the brokers have been reached.
	LogWarnings func(*slog.Logger)
	// StepOptions is from stream.Config, and may be nil.
	StepOptions func(step string) []persistence.Option
}

func (j *Job) isBounded() bool      { return j.Description.Bounded }
func (j *Job) hasDeadLetters() bool { return j.Description.DeadLetterTopic != "" }
func (j *Job) wrap(err error) error { return fmt.Errorf("stream: job %q: %w", j.Description.Job, err) }

// Member runs all steps of a job in one process. It implements stream.Member.
type Member struct {
	// New sets these, and they do not change afterward.
	job            Job
	options        []persistence.Option // those that all steps get, before their own from Job.StepOptions
	outageTimeout  time.Duration        // persistence.OutageTimeout, or 0 if it is not set
	log            *slog.Logger
	deployment     *deploy.Deployment      // prepares the cluster, and has the client for the member's own requests
	steps          []*Step                 // in the order of the description, so senders come first
	isAwaitedStep  map[string]bool         // by name, the steps whose commits a barrier waits for
	barriers       []*barrier.Barrier      // one for each step with an input that waits for a table
	growthWatchers []*deploy.GrowthWatcher // one for each step that reads a source; none in a bounded run
	links          *linkKeeper
	groups         stepGroups
	spread         spread.Job // what the balancers of all steps need to compute the same plan

	// The steps share these. Only New fills sharedClients, and each of the others has its own lock.
	sharedClients clientset.Shared   // the clients of the steps that have no Kafka options of their own
	clusterGuard  wire.ClusterGuard  // keeps all of the member's clients in one cluster
	commitBudget  commit.RoundBudget // limits the steps' combined rate of commits, as paceOf decides
	repeats       *repeats.Filter    // lets a repeated warning of the member or of any step pass once a minute
	timeNeeds     *demand.Watcher    // tells senders which event times the later steps wait for

	// These are the life cycle. The first call of Run or Close frees the member, and other calls of Close wait for it.
	used       atomic.Bool        // Run or Close has been called
	closing    context.Context    // stops Run when it is canceled
	beginClose context.CancelFunc // cancels closing
	outage     outage.Tracker     // start records its failed requests here, and Health reports them; it has its own lock
	started    chan struct{}      // closed by Run once the deployment is prepared
	done       chan struct{}      // closed once the member is freed

	mu       sync.Mutex
	health   Health // Run and its tasks set Starting, Err and Purge; the method Health adds the rest
	closeErr error  // closeModules writes it under mu; it is read without mu once done is closed
}

// New creates a module for each step of a valid job, without connecting.
func New(job Job, opts []persistence.Option) (*Member, error) {
	opts = slices.Concat([]persistence.Option{persistence.MemoryBudget(0)}, opts) // one budget for all steps
	common := partitionapi.Resolve(opts...)
	if common.HasStore {
		return nil, job.wrap(errors.New("LocalStore: steps cannot share a store; return a separate store for each step from Config.StepOptions"))
	}

	filter := new(repeats.Filter)
	log := filter.Apply(cmp.Or(common.Logger, slog.Default())).With("job", job.Description.Job)
	job.Misreads.SetLogger(log)
	m := &Member{
		job:           job,
		options:       opts,
		log:           log,
		repeats:       filter,
		outageTimeout: common.OutageTimeout,
		deployment:    deploy.New(job.Job, log),
		isAwaitedStep: awaitedSteps(job.Description),
		timeNeeds:     demand.NewWatcher(),
		started:       make(chan struct{}),
		done:          make(chan struct{}),
		health:        Health{Starting: "Run has not been called"},
	}
	m.links = &linkKeeper{description: job.Description, deployment: m.deployment}
	m.closing, m.beginClose = context.WithCancel(context.Background())

	for _, s := range job.Description.Steps {
		if err := m.addStep(s); err != nil {
			closeErr := m.Close()
			return nil, errors.Join(job.wrap(fmt.Errorf("step %q: %w", s.Name, err)), closeErr)
		}
	}

	m.links.steps = m.steps
	m.groups = stepGroups{steps: m.steps, deployment: m.deployment, log: log}

	// Only the modules know their instance IDs. They read this when they run.
	m.spread = spread.Job{Key: spread.NewKey(m.groups.instanceID()), Sizes: m.groups.sizes}
	return m, nil
}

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
	background.Go(func() { m.groups.watchShare(r.ctx) })
	background.Go(func() { watchdog.LogWhenReady(r.ctx, m.log, checkReady) })
	if !m.job.isBounded() {
		background.Go(func() { r.report(m.runRedrives(r.ctx)) })
		background.Go(func() { m.links.watch(r.ctx) })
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

// runStep runs a step's module. Each takeover first checks that no other version has changed the job.
func (m *Member) runStep(ctx context.Context, s *Step) error {
	handle := func(ctx context.Context, p *persistence.Partition) error {
		if err := partitionapi.Of(p).Retry(ctx, "reading the job's definition", m.deployment.CheckCurrent); err != nil {
			return err
		}
		return s.Flow().Handle(ctx, p)
	}
	if !m.job.isBounded() {
		return s.Module.Run(ownerctx.Managed(ctx), handle)
	}

	err := s.Flow().RunWith(ctx, s.Module, handle) // only the flow can bound a run
	s.finished.Store(err == nil)
	return err
}

// maintainLinks purges the links soon after the start and then every minute, until ctx ends or the member is outdated.
func (m *Member) maintainLinks(ctx context.Context) error {
	backoff := wait.Backoff{First: 2 * time.Second, Max: time.Minute}
	for backoff.Sleep(ctx) {
		if err := m.deployment.CheckCurrent(ctx); errors.Is(err, deploy.ErrOutdated) { // another failure matters only to a takeover
			return err
		}

		err := m.links.purge(ctx)
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			m.log.WarnContext(repeats.Limited, "deleting processed records failed, so the links grow; retrying", "error", err)
		}
		m.updateHealth(func(h *Health) { h.Purge = err })
	}
	return nil
}

// Close stops the member gracefully, and blocks until it has.
func (m *Member) Close() error {
	m.beginClose()
	wasUsed := m.used.Swap(true)
	if !wasUsed { // otherwise Run or an earlier Close frees the member
		m.closeModules()
		close(m.done)
	}

	<-m.done
	return m.closeErr
}

// closeModules closes the modules, and then the clients that they may use. It must be called only once.
func (m *Member) closeModules() {
	m.forEachStep(func(s *Step) {
		if err := s.Module.Close(context.Background()); err != nil {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.closeErr = errors.Join(m.closeErr, m.job.wrap(fmt.Errorf("step %q: %w", s.Name, err)))
		}
	})

	m.sharedClients.Close()
	m.deployment.Close()
}

// forEachStep calls f for each step concurrently, and waits for the calls.
func (m *Member) forEachStep(f func(*Step)) {
	var running sync.WaitGroup
	for _, s := range m.steps {
		running.Go(func() { f(s) })
	}
	running.Wait()
}

// Description returns the declared description. The caller must not modify it.
func (m *Member) Description() definition.Description { return m.job.Description }

// Steps returns the steps in the order of the description. The caller must not modify the slice.
func (m *Member) Steps() []*Step { return m.steps }

func (m *Member) Misreads() *misread.Monitor { return m.job.Misreads }

// Health has the fields of stream.Health that concern the whole member.
type Health struct {
	Starting string
	Stopped  bool
	Err      error
	Purge    error
	Outage   *persistence.OutageInfo
}

// Health returns the member's status.
func (m *Member) Health() Health {
	m.mu.Lock()
	defer m.mu.Unlock()

	h := m.health
	h.Stopped = wait.IsClosed(m.done)

	// The tracker covers only the requests of the start. Afterward, each step's module reports its own outages.
	report, isRetrying := m.outage.Current()
	if isRetrying {
		h.Starting = "retrying a failed request"
	}
	if report.IsNoticeable() {
		h.Outage = &persistence.OutageInfo{Lasted: report.Lasted, Brokers: m.deployment.Brokers().Unreachable(), Err: m.clusterGuard.Explain(report.Cause())}
		h.Starting = "waiting for the cluster"
	}
	if throttling := m.deployment.Brokers().Throttling().Finding(); h.Starting != "" && throttling != "" {
		h.Starting += "; " + throttling
	}
	return h
}

func (m *Member) updateHealth(update func(*Health)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	update(&m.health)
}
