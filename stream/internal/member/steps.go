package member

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/extension"
	"github.com/kafkafence/persistence/internal/state/group/spread"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/member/demand"
	"github.com/kafkafence/persistence/stream/internal/member/redriven"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/splitkeys"
)

// This file creates the module and the flow of each step, and gives them the settings that follow from the whole job.

// Step is a member's part of one step.
type Step struct {
	definition.Step
	Module *persistence.Module

	growthWatcher *deploy.GrowthWatcher       // nil unless the step reads a source that can grow
	flow          atomic.Pointer[engine.Flow] // replaced before it runs if the stored layout differs
	finished      atomic.Bool
}

func (s *Step) Flow() *engine.Flow { return s.flow.Load() }

// Stats returns the metrics of the step's flow.
func (s *Step) Stats() flow.Stats {
	current := s.Flow().Stats()
	return flow.Stats(stats.Export(current, flow.Durations(current.Calls)))
}

func (s *Step) Finished() bool { return s.finished.Load() }

// addStep creates a step's module and flow. The deployment connects with the options of the first step.
func (m *Member) addStep(s definition.Step) error {
	var own []persistence.Option
	if m.job.StepOptions != nil {
		own = m.job.StepOptions(s.Name)
	}

	step := &Step{Step: s}
	settings := m.settingsOf(s)
	settings.Spread = spread.Step{Job: &m.spread, Group: s.Group, IsFixed: s.SourceTopic() == ""}

	// Steps can share their clients only if their Kafka options are the same.
	if len(m.job.Description.Steps) > 1 && !partitionapi.Resolve(own...).HasKafkaOptions {
		settings.Clients = &m.sharedClients
	}
	if s.SourceTopic() != "" && !m.job.isBounded() { // a bounded run reads no partition that was added later
		step.growthWatcher = m.deployment.WatchGrowth(s, func() { sealed.Open(step.Module).Client().ForceMetadataRefresh() })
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

	// The stored layout is not known yet. The start builds the flow again if it differs.
	if err := m.buildFlow(len(m.steps)-1, s); err != nil {
		return err
	}
	if err := checkNoRebuild(s, opts); err != nil {
		return err
	}
	if len(m.steps) == 1 {
		return m.deployment.Open(partitionapi.Resolve(opts...).Kafka, m.sharedClients.Brokers(), &m.clusterGuard)
	}
	return nil
}

// buildFlow gives a step that does not run yet a new flow.
func (m *Member) buildFlow(step int, layout definition.Step) error {
	spec, err := m.job.Spec(layout)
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
		spec.LinkReadableSince = m.links.tails.ReadableSince
		m.configureDemand(&spec, layout)
	}

	// Links carry packs. The events of a pack share an offset, so their receiver needs a ledger.
	spec.HasLedger = len(spec.LinkInputs) > 0
	spec.PackedPartitions = func(link string) int { return int(m.deployment.Prepared().Partitions[link]) }

	f, err := engine.New(spec)
	if err != nil {
		return err
	}
	m.steps[step].flow.Store(f)
	return nil
}

// splitKeyWarning returns the warning for a key that is in two partitions of a step's source.
func splitKeyWarning(s definition.Step) string {
	if s.ReadsOnlyRows() {
		return "a key has records in two partitions of topic " + s.SourceTopic() + ", so its changes have no order; " + rows.SplitKeyRemedy
	}
	return splitkeys.ByRecordKey
}

// settingsOf returns the settings that tie a step's module to the deployment.
func (m *Member) settingsOf(s definition.Step) extension.Settings {
	return extension.Settings{
		Positions: &reconcile.PositionRules{
			HasNoState:  s.Kind == definition.KindSource,
			ReadsLinks:  s.SourceTopic() == "",
			WritesLinks: len(s.Links) > 0,

			NewJobRemedy:   m.job.Description.NewJobRemedy(),
			IsExpiringLink: m.isExpiringLink,
		},
		IsPartOfJob:       true,
		DescribeSplitKey:  splitkeys.Describe(splitKeyWarning(s)),
		HasReachedCluster: true, // the modules run only after the job's start
		CheckSent:         func(ctx context.Context, partition int32) error { return m.checkSent(ctx, s, partition) },
		Cluster:           &m.clusterGuard,
		Repeats:           m.repeats,
		IsAwaited:         m.isAwaitedStep[s.Name],
		Pace:              func(option time.Duration, isSet bool) commit.Pace { return m.paceOf(s, option, isSet) },
		InitialPartitions: func() int32 { return m.deployment.Prepared().Readers[s.Name].Initial },
		UsedPartitions:    m.usedPartitions,
		MaxRecordBytes:    func(topic string) int32 { return m.deployment.Prepared().Sizes[topic] },
		IsLink:            m.isLink,
		LatestStart: func(topic string, partition int32) (int64, bool) {
			return m.deployment.Prepared().Readers[s.Name].LatestStart(topic, partition)
		},
	}
}

// usedPartitions returns how many partitions of a link the job uses, or 0 for a topic of which it uses all.
func (m *Member) usedPartitions(topic string) int32 {
	switch {
	case topic == format.RedriveTopic(m.job.Description.Job): // fencectl writes only to partition 0
		return 1
	case m.isLink(topic):
		return m.deployment.Prepared().Partitions[topic]
	}
	return 0
}

func (m *Member) isLink(topic string) bool {
	return slices.ContainsFunc(m.job.Description.Steps, func(s definition.Step) bool { return slices.Contains(s.Links, topic) })
}

// isExpiringLink reports whether a topic is a link from which retention may delete records. A link whose settings the ACLs hide
// may have any retention.
func (m *Member) isExpiringLink(topic string) bool {
	isUnverified := slices.Contains(m.deployment.Prepared().Unverified, topic)
	return m.isLink(topic) && (m.job.Description.LinkRetention > 0 || isUnverified)
}

// checkSent fails if a partition that has lost snapshots would send events again. It retries while the cause may be transient.
func (m *Member) checkSent(ctx context.Context, s definition.Step, partition int32) error {
	check := func() error { return m.deployment.CheckSender(ctx, s, partition) }
	return admin.Await(ctx, check, func(string) {}) // the takeover reports the last finding
}

// defaultTransactionInterval is half of the interval at which Kafka Streams commits with exactly-once processing. A job's steps commit
// one after another, so their delays add up.
const defaultTransactionInterval = 50 * time.Millisecond

// paceOf returns how often a step commits. option is the user's transaction interval, if isSet. With the default
// interval, the step also shares the member's budget of commit rounds, unless a barrier waits for its commits.
func (m *Member) paceOf(s definition.Step, option time.Duration, isSet bool) commit.Pace {
	isAwaited := m.isAwaitedStep[s.Name]
	if isSet {
		return commit.Pace{Interval: commitInterval(option, s, isAwaited)}
	}

	pace := commit.Pace{Interval: commitInterval(defaultTransactionInterval, s, isAwaited)}
	if !isAwaited {
		pace.Budget = &m.commitBudget
	}
	return pace
}

// commitInterval returns the time between a step's rounds of commits. isAwaited says that a barrier waits for them.
func commitInterval(option time.Duration, s definition.Step, isAwaited bool) time.Duration {
	interval := option
	if isAwaited { // an event of a lookup can wait for two rounds of each such step
		interval = min(option, defaultTransactionInterval)
	}

	// At the same pace as its sender, a step that has once had to wait would keep that delay. Slightly faster, it soon commits each
	// of the sender's transactions as that arrives.
	if len(s.InputLinks()) > 0 {
		interval -= interval / 10
	}
	return interval
}

// optionsOf returns the user's options together with those that the job sets for a step.
func (j *Job) optionsOf(s definition.Step, given []persistence.Option) []persistence.Option {
	// No result depends on the order in which a step's inputs are merged, so it need not wait for any.
	defaults := []persistence.Option{persistence.MergeWait(0)}
	opts := slices.Concat(defaults, given)
	opts = append(opts, persistence.Kafka(kgo.ConsumerGroup(s.Group), kgo.ConsumeTopics(s.InputTopics()...)),
		persistence.TransactionalIDPrefix(s.Group), persistence.SnapshotTopic(s.StateTopic))

	if len(s.InputLinks()) > 0 {
		// Senders place the records of a link with kgo's default partitioner.
		opts = append(opts, persistence.InputPartitioner(persistence.Murmur2))
	}
	if len(s.InputLinks()) > 0 || s.ReadsOnlyRows() { // a table needs all of its rows
		opts = append(opts, persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtStart())))
	}
	if s.Partitioner != "" {
		opts = append(opts, persistence.InputPartitioner(j.Partitioner(s.Name)))
	}

	// kgo's default partitioner is right for links, and a module is faster with it than with one that it does not know.
	// So it is replaced only if the user has set another, which then overrides this marker.
	unset := partitioner{}
	user := partitionapi.Resolve(slices.Concat([]persistence.Option{persistence.Kafka(kgo.RecordPartitioner(unset))}, opts)...)
	if user.Partitioner != unset {
		opts = append(opts, persistence.Kafka(kgo.RecordPartitioner(partitioner{j.Description.Job, user.Partitioner})))
	}

	if user.Logger != nil {
		opts = append(opts, persistence.Logger(user.Logger.With("job", j.Description.Job, "step", s.Name)))
	}
	return opts
}

// partitioner places the records of a job's internal topics by their keys, and leaves the outputs to the user's choice.
type partitioner struct {
	job     string
	outputs kgo.Partitioner
}

func (p partitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if definition.IsReserved(p.job, topic) {
		return kgo.StickyKeyPartitioner(nil).ForTopic(topic)
	}
	return p.outputs.ForTopic(topic)
}

// configureDemand lets a step announce only the times that later steps wait for, and declare what it waits for itself.
func (m *Member) configureDemand(spec *call.Spec, layout definition.Step) {
	testAwaits, isTest := partitionapi.FindAwaitsAllTimes(m.options)

	links := make(map[string]demand.Link)
	for _, receiver := range m.job.Description.Steps {
		for _, in := range receiver.Inputs {
			if in.From != layout.Name || in.IsTable {
				continue
			}

			step := m.job.Demands[receiver.Name]
			links[in.Topic] = demand.NewLink(step)
			if step.IgnoresTime() && !isTest { // a test waits until all partitions have the time
				spec.IgnoredLinks = append(spec.IgnoredLinks, in.Topic)
			}
		}
	}

	spec.LinkAwaits = func(topic string, a link.Advance) bool {
		// The timers of an idle step can emit events, which later steps then wait for at once.
		if layout.Kind != definition.KindSource {
			a.IdleTimeout = 0
		}
		return testAwaits() || links[topic].IsAwaited(a, m.timeNeeds.Need)
	}

	if layout.Kind == definition.KindSource {
		spec.IsAddedPartition = func(id int32) bool { return id >= m.deployment.Prepared().Partitions[layout.SourceTopic()] }
	}

	own := m.job.Demands[layout.Name]
	if own == nil { // it gets no time from links
		return
	}
	spec.DeclaresNoNeed = own.MayExpire

	var idleTimeouts []time.Duration
	for _, sources := range spec.Wording.Upstream {
		for _, source := range sources {
			idleTimeouts = append(idleTimeouts, source.IdleTimeout)
		}
	}
	spec.QuietAfter = own.QuietAfter(idleTimeouts)
}

// fetchNeeds reads from the commit metadata which event times each partition is waiting for, and returns them
// by step name. It is the argument of demand.Watcher.Run.
func (m *Member) fetchNeeds(ctx context.Context) map[string][]format.TimeNeed {
	var steps []*Step
	var groups []string
	for _, s := range m.steps {
		if s.Flow().DeclaresTimeNeed() {
			steps = append(steps, s)
			groups = append(groups, s.Group)
		}
	}
	commits := wire.FetchManyOffsets(ctx, m.deployment.Client(), groups...)

	needs := make(map[string][]format.TimeNeed)
	for _, s := range steps {
		// A partition whose commit is missing or cannot be read keeps the zero value, which needs every time.
		partitions := make([]format.TimeNeed, m.deployment.Prepared().Partitions[s.StateTopic])
		for _, topic := range s.InputTopics() {
			for p, commit := range commits[s.Group].Fetched[topic] {
				metadata, _ := format.ParseMetadata(commit.Metadata)
				isPrimaryInput := metadata.Primary == ""
				if commit.Err == nil && isPrimaryInput && int(p) < len(partitions) {
					partitions[p] = metadata.Needs
				}
			}
		}
		needs[s.Name] = partitions
	}
	return needs
}
