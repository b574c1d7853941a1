// Package member runs the steps of a job in one process, each in its own module. It sees the job only as a [Job].
//
// [Member.Run] is the outline. It has package deploy prepare the cluster, and then runs the steps beside the tasks that
// purge and watch the links, watch the sources for added partitions, and replay dead letters. The first failure stops
// them all.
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

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/clientset"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/group/spread"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/deploy/definition"
	"github.com/kafkafence/persistence/stream/internal/member/demand"
	"github.com/kafkafence/persistence/stream/internal/member/redriven"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
)

// Job is what a member knows of a job.
type Job struct {
	deploy.Job

	// Spec returns a new spec for the step that layout names.
	Spec func(layout definition.Step, format definition.Format) (call.Spec, error)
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

// Member runs all steps of a job in one process; see stream.Member.
type Member struct {
	job            Job
	options        []persistence.Option // for all steps
	log            *slog.Logger
	repeats        *repeats.Filter // of log and of the steps' loggers
	deployment     *deploy.Deployment
	steps          []*Step
	barriers       []*barrier.Barrier
	isAwaitedStep  map[string]bool // by name; a barrier waits for it
	growthWatchers []*deploy.GrowthWatcher
	sharedClients  clientset.Shared
	clusterGuard   wire.ClusterGuard
	commitBudget   commit.RoundBudget
	spread         spread.Job
	linkTails      admin.Tails
	timeNeeds      *demand.Watcher
	purger         admin.Purger

	outage        outage.Tracker // of the start
	outageTimeout time.Duration  // the option; 0 unless it is set

	closing    context.Context // canceled by Close
	beginClose context.CancelFunc
	used       atomic.Bool   // Run or Close has been called
	started    chan struct{} // closed once the deployment is prepared
	done       chan struct{} // closed once the first of those calls has freed everything
	closeErr   error         // read only after done is closed

	mu     sync.Mutex
	health Health
}

// Step is a member's part of one step.
type Step struct {
	definition.Step
	Module *persistence.Module

	growthWatcher *deploy.GrowthWatcher       // nil unless the step reads a source that can grow
	flow          atomic.Pointer[engine.Flow] // replaced before it runs if the stored layout or format differs
	finished      atomic.Bool
}

func (s *Step) Flow() *engine.Flow { return s.flow.Load() }

func (s *Step) Finished() bool { return s.finished.Load() }

// New creates a module for each step of a valid job, without connecting.
func New(job Job, opts []persistence.Option) (*Member, error) {
	opts = slices.Concat([]persistence.Option{persistence.MemoryBudget(0)}, opts) // one budget for all steps
	common := persistence.Resolve(opts...)
	if common.Store != nil {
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
	m.closing, m.beginClose = context.WithCancel(context.Background())

	for _, s := range job.Description.Steps {
		if err := m.addStep(s); err != nil {
			closeErr := m.Close()
			return nil, errors.Join(job.wrap(fmt.Errorf("step %q: %w", s.Name, err)), closeErr)
		}
	}

	// Only the modules know their instance IDs. They read this when they run.
	m.spread = spread.Job{Key: spread.NewKey(m.instanceID()), Sizes: m.groupSizes}
	return m, nil
}

func (m *Member) Misreads() *misread.Monitor { return m.job.Misreads }

// addStep creates a step's module and flow. The deployment connects with the options of the first step.
func (m *Member) addStep(s definition.Step) error {
	var own []persistence.Option
	if m.job.StepOptions != nil {
		own = m.job.StepOptions(s.Name)
	}

	step := &Step{Step: s}
	settings := m.settingsOf(s)
	settings.Spread = spread.Step{Job: &m.spread, Group: s.Group, IsFixed: s.SourceTopic() == ""}
	ownKafkaOptions := sealed.Open(persistence.Resolve(own...))

	// Steps can share their clients only if their Kafka options are the same.
	if len(m.job.Description.Steps) > 1 && len(ownKafkaOptions) == 0 {
		settings.Clients = &m.sharedClients
	}
	if s.SourceTopic() != "" && !m.job.isBounded() { // a bounded run reads no partition that was added later
		step.growthWatcher = m.deployment.WatchGrowth(s, func() { step.Module.Client().ForceMetadataRefresh() })
		m.growthWatchers = append(m.growthWatchers, step.growthWatcher)
		settings.CountPartitions = step.growthWatcher.Count
		settings.DefersCounts = step.growthWatcher.CanGrow()
	}
	if plan, ok := planBarrier(m.job.Description, s); ok {
		m.addTakeoverChecks(plan.Upstream)

		if s.Kind == definition.KindLookup {
			m.addBackfillWaits(plan.Upstream)
		} else { // the result of a join follows each corrected row, so it stays live once it has had its table
			m.addFirstBackfillWaits(plan.Upstream)
		}
		settings.Barrier = barrier.New(plan)
		m.barriers = append(m.barriers, settings.Barrier)
	}

	opts := append(m.job.optionsOf(s, slices.Concat(m.options, own)), partitionapi.Option(settings))
	module, err := persistence.New(opts...)
	if err != nil {
		return err
	}
	step.Module = module
	m.steps = append(m.steps, step) // from here on, Close frees the module

	// The stored layout and format are not known yet. The start builds the flow again if they differ.
	if err := m.buildFlow(len(m.steps)-1, s, m.job.Format.OrNewest()); err != nil {
		return err
	}
	if err := checkNoRebuild(s, opts); err != nil {
		return err
	}
	if len(m.steps) == 1 {
		return m.deployment.Open(persistence.Resolve(opts...).Kafka, m.sharedClients.Brokers(), &m.clusterGuard)
	}
	return nil
}

// buildFlow gives a step that does not run yet a new flow.
func (m *Member) buildFlow(step int, layout definition.Step, format definition.Format) error {
	spec, err := m.job.Spec(layout, format)
	if err != nil {
		return err
	}

	// Before such a step drops state without a watermark, it must know that its senders are quiet, and not just behind.
	if dropsOldState := spec.Time.Expiry() > 0; dropsOldState {
		spec.AwaitSenders = m.awaitSendersOf(layout)
	}
	// Only Expiring promises a deletion. Any other step keeps a quiet partition's state, in case its producer only pauses.
	if m.job.HasExpiringWindows(layout.Name) {
		spec.CommittedExpiries = m.committedExpiriesOf(layout)
	}
	spec.IsAwaited = m.isAwaitedStep[layout.Name]
	redriven.Configure(&spec, func() *kgo.Client { return m.deployment.Client() })
	m.configureBackfill(&spec, layout)
	if !spec.Bounded { // a bounded run does not watch its links
		spec.LinkReadableSince = m.linkTails.ReadableSince
		m.configureDemand(&spec, layout)
	}

	// Format 2 sends events in packs. Those of a pack share an offset, so their receiver needs a ledger.
	if format >= definition.Format2 {
		spec.HasLedger = len(spec.LinkInputs) > 0
		spec.PackedPartitions = func(link string) int { return int(m.deployment.Prepared().Partitions[link]) }
	}

	f, err := engine.New(spec)
	if err != nil {
		return err
	}
	m.steps[step].flow.Store(f)
	return nil
}

// Steps returns the steps in the order of the description. The caller must not modify the slice.
func (m *Member) Steps() []*Step { return m.steps }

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
	return h
}

func (m *Member) updateHealth(update func(*Health)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	update(&m.health)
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
