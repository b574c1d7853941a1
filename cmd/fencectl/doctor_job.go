package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file has doctor's checks of a job. It checks the cluster and each topic once, and then each step.

type jobTopics kadm.TopicDetails

func (t jobTopics) exists(name string) bool {
	detail, listed := t[name]
	return listed && detail.Err == nil
}

// willBeCreated reports whether a topic is known to be missing, and is one of those that the job creates.
func (t jobTopics) willBeCreated(topic definition.Topic) bool {
	return errors.Is(t[topic.Name].Err, kerr.UnknownTopicOrPartition) && topic.IsInternal()
}

func (e *checker) checkJob(ctx context.Context, survey *cluster.Survey) error {
	defer e.printJobFindings()
	if e.jobFile == nil {
		readable, err := e.checkDefinitionReadable(ctx, survey)
		if !readable {
			return err
		}
	}
	job, err := e.describeJob(ctx)
	if err != nil {
		return err
	}

	var names []string
	for _, t := range job.Topics() {
		names = append(names, t.Name)
	}
	var steps []*settings
	for _, step := range job.Steps {
		steps = append(steps, e.forStep(step).settings)
	}
	available, err := e.checkAvailability(ctx, survey, requirements{topics: names, services: steps})
	if !available {
		return err
	}

	if err := e.checkBrokers(ctx, survey); err != nil {
		return err
	}
	if e.jobFile != nil { // describeJob has not read the stored definition
		counts, err := e.client.StepPartitions(ctx, job.Job)
		if err != nil {
			return err
		}
		e.hideUnusedPartitions(job, counts)
	}
	topics, err := e.listTopics(ctx, names)
	if err != nil {
		return err
	}
	// For the checks that are shared with services, the job's settings have its sources and all that its steps write.
	var missing, sources []string
	for _, t := range job.Topics() {
		switch {
		case topics.willBeCreated(t):
			missing = append(missing, t.Name)
		case !topics.exists(t.Name): // checkJobTopic reports it
		case t.Role == definition.RoleSource:
			sources = append(sources, t.Name)
		case t.Role != definition.RoleState && t.Role != definition.RoleDefinition:
			e.outputs = append(e.outputs, t.Name)
		}
	}
	if len(sources) > 0 {
		e.input, e.otherInputs = sources[0], sources[1:]
	}

	plan := job.Plan()
	checkEach(e, job.Topics(), func(e *checker, t definition.Topic) { e.checkJobTopic(ctx, t, requiredSettings(plan, t), topics) })
	if err := e.checkOptionalTopics(ctx, plan); err != nil {
		return err
	}
	e.checkCreation(ctx, missing)
	hasAuthorizer := e.checkAuthorizer(ctx)
	if hasAuthorizer {
		checkEach(e, job.Topics(), func(e *checker, t definition.Topic) {
			e.checkJobTopicACLs(ctx, job, t, requiredOperations(plan, t), topics)
		})
		e.checkRecommendedACLs(ctx)
	}
	var hanging atomic.Bool
	checkEach(e, job.Steps, func(e *checker, step definition.Step) {
		e.session, e.step = e.forStep(step), step.Name
		partitions := e.checkStepTopics(ctx, step, topics)
		if hasAuthorizer {
			e.checkGroupACLs(ctx)
			e.checkTransactionalIDACLs(ctx)
		}
		e.checkEventTime(ctx, job.Job, step, partitions)
		e.checkPrefix(ctx, partitions, job.Groups()...)
		e.checkSnapshotsReadable(ctx, partitions)
		e.checkLedgers(ctx, step, partitions)
		e.checkMissingRows(ctx, step)
		if in := step.Inputs[0]; step.Kind != definition.KindSource && !isLink(in) && !in.IsTable {
			e.checkSplitKeys(ctx)
		}
		if e.checkOwnTransactions(ctx, slices.Concat(step.Links, step.Outputs, []string{step.StateTopic, job.LateTopic, job.DeadLetterTopic, diagnose.OffsetsTopic})...) {
			hanging.Store(true)
		} else {
			e.checkOffsetsStable(ctx)
		}
	})
	if !hanging.Load() {
		e.checkOutputsReadable(ctx)
	}

	// A file describes a version that may not have run, and a bounded run ends the time of its sources.
	if e.jobFile == nil && !job.Bounded {
		e.checkProgress(ctx, job)
	}

	if e.probe {
		return e.checkJobFence(ctx, job, topics)
	}
	return nil
}

// checkDefinitionReadable fails if the topic with the job's definition has no reachable leader. Reading it would time out.
func (e *checker) checkDefinitionReadable(ctx context.Context, survey *cluster.Survey) (readable bool, err error) {
	topic := e.job + ".definition"
	metadata, err := survey.Metadata(ctx, []string{topic})
	if err != nil {
		return false, err
	}

	partitions := usedPartitions(metadata, nil)
	e.checkLeaders(topic, partitions[topic], survey.Unreachable)
	if e.failed {
		e.reportMissingBrokers(metadata, partitions)
		e.reportSkippedChecks()
	}
	return !e.failed, nil
}

// checkEventTime reports the first input of a step whose committed time is in the future.
func (e *checker) checkEventTime(ctx context.Context, job string, step definition.Step, partitions int) {
	if step.Kind == definition.KindSource && len(step.Links) == 0 { // it does not use the time
		return
	}
	committed, err := e.client.Offsets(ctx, step.Group)
	if err != nil {
		e.reportOffsetLookup("event time", err)
		return
	}

	for id := range int32(partitions) {
		for i, in := range inputTimes(committed, e.inputs(), id) {
			if !step.Inputs[i].IsTable && in.isFuture(time.Now()) {
				e.report("event time", statusFail, "Stop the job and run fencectl reset-time --job "+job,
					"partition %d of %s is at %s, so current events are late or wait", id, in.Topic, in.text())
				return
			}
		}
	}
}

// checkLedgers reports the first damaged ledger of a step. It reads only the ends of the state topic, unlike verify.
func (e *checker) checkLedgers(ctx context.Context, step definition.Step, partitions int) {
	if !isLink(step.Inputs[0]) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, e.timeout/8) // leaves time for the other checks
	defer cancel()

	for id := range int32(partitions) {
		_, err := e.client.RecentLedger(ctx, step.StateTopic, id)
		switch {
		case errors.Is(err, cluster.ErrDamagedLedger):
			e.report("ledger", statusFail, cluster.DamageRemedy, "%v", err)
			return
		case err != nil:
			e.report("ledger", statusWarn, "Run fencectl verify for the step", "cannot check: %v", err)
			return
		}
	}
}

// checkMissingRows reports the rows that a step which reads a table's topic could not decode.
func (e *checker) checkMissingRows(ctx context.Context, step definition.Step) {
	const check = "missing rows"
	input := step.Inputs[0]
	if isLink(input) || !input.IsTable {
		return
	}
	committed, err := e.client.Offsets(ctx, step.Group)
	if err != nil {
		e.reportOffsetLookup(check, err)
		return
	}

	count := 0
	for _, commit := range committed[input.Topic] {
		metadata, _ := format.ParseMetadata(commit.Metadata)
		count += metadata.Missing.Count
	}
	if count > 0 {
		e.report(check, statusWarn, "See the dead letters; deploy a program that can decode the rows, or write them again",
			"rows of %s that could not be decoded: %d", input.Topic, count)
	}
}

// listTopics describes topics in one request. Each has its own error, also if access to it is denied.
func (e *checker) listTopics(ctx context.Context, names []string) (jobTopics, error) {
	resp, err := wire.MetadataRequest(names...).RequestWith(ctx, e.client.Kafka)
	if err != nil {
		return nil, fmt.Errorf("describing the job's topics: %w", err)
	}
	topics := make(jobTopics)
	for _, t := range resp.Topics {
		if t.Topic == nil {
			continue
		}
		detail := kadm.TopicDetail{Topic: *t.Topic, Err: kerr.ErrorForCode(t.ErrorCode), Partitions: make(kadm.PartitionDetails)}
		for _, p := range t.Partitions {
			detail.Partitions[p.Partition] = kadm.PartitionDetail{Partition: p.Partition, Replicas: p.Replicas}
		}
		topics[detail.Topic] = detail
	}
	return topics, nil
}

// checkEach checks several items at a time, so that a large job finishes within the timeout. It keeps the findings in
// the order of the items.
func checkEach[T any](e *checker, items []T, check func(*checker, T)) {
	checkers := make([]checker, len(items))
	slots := make(chan struct{}, 8)
	var running sync.WaitGroup
	for i, item := range items {
		checkers[i] = checker{session: e.session, canceled: e.canceled}
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			check(&checkers[i], item)
		})
	}
	running.Wait()
	for _, c := range checkers {
		e.failed = e.failed || c.failed
		e.findings = append(e.findings, c.findings...)
	}
}

func (e *checker) printJobFindings() {
	findings := e.findings
	if !e.json && len(findings) > 0 {
		findings = condense(findings)
	}
	for _, f := range findings {
		e.out.line(f, "%s", f)
	}
}

// condense merges the warnings that differ only in their subject, and replaces the passed checks by their number.
// It keeps the checks of the fence, which the user has asked for with --probe.
func condense(all []finding) (short []finding) {
	passed := 0
	for _, f := range all {
		same := slices.IndexFunc(short, func(g finding) bool { return g.Status == f.Status && g.Found == f.Found && g.Remedy == f.Remedy })
		switch {
		case f.Status == statusOK:
			passed++
			if strings.HasPrefix(f.Check, fenceCheck) {
				short = append(short, f)
			}
		case f.Status == statusWarn && same >= 0:
			short[same].Check += "; " + f.subject()
		default:
			short = append(short, f)
		}
	}
	return append(short, finding{Status: statusOK, Check: "checks passed", Found: fmt.Sprintf("%d of %d; -o json lists all", passed, len(all))})
}

// requiredSettings returns nil for a source or an output.
func requiredSettings(plan definition.Plan, t definition.Topic) map[string]string {
	for _, planned := range plan.Topics {
		if planned.Name == t.Name {
			return planned.Required
		}
	}
	return nil
}

func (e *checker) checkOptionalTopics(ctx context.Context, plan definition.Plan) error {
	for _, t := range plan.Topics {
		if !t.Optional {
			continue
		}

		topics, err := e.listTopics(ctx, []string{t.Name})
		if err != nil {
			return err
		}
		if topics.exists(t.Name) {
			e.checkJobTopic(ctx, definition.Topic{Name: t.Name, Role: t.Role}, t.Required, topics)
		}
	}
	return nil
}

// checkJobTopic checks that a topic exists or will be created, and has the settings for its role. checkStepTopics checks
// the settings of state topics.
func (e *checker) checkJobTopic(ctx context.Context, t definition.Topic, required map[string]string, topics jobTopics) {
	check := "topic " + t.Name
	switch {
	case topics.willBeCreated(t):
		e.report(check, statusOK, "", "the job will create it")
		return
	case !topics.exists(t.Name):
		remedy := "Allow Describe on it"
		if t.Role == definition.RoleSource || t.Role == definition.RoleOutput {
			remedy = "Create it, or allow Describe on it"
		}
		e.report(check, statusFail, remedy, "cannot describe this %s topic: %v", t.Role, cmp.Or(topics[t.Name].Err, errMissingFromResponse))
		return
	case t.Role == definition.RoleState:
		return
	}
	settings := e.checkReplication(ctx, topics[t.Name], "Three replicas with min.insync.replicas=2 survive the loss of one broker while another is being restarted")
	if settings == nil {
		return
	}
	require := func(consequence string) {
		for _, name := range slices.Sorted(maps.Keys(required)) {
			setting := name + "=" + required[name]
			isMet := newtopic.Satisfies(name, settings[name], required[name])
			remedy := consequence + ": set " + setting
			if !isMet {
				if _, brokers, err := wire.Describe(ctx, e.client.Kafka, t.Name, 0); err == nil {
					remedy = consequence + alterCommand(kafkaopts.NewCluster(e.client.Kafka, brokers), t.Name, setting)
				}
			}
			e.expect(name+" of "+t.Name, isMet, statusFail, remedy, "%s", orDash(settings[name]))
		}
	}
	switch t.Role {
	case definition.RoleLink:
		require("The brokers could delete unprocessed events, which only Config.LinkRetention allows, and only after that time")
	case definition.RoleRedrive, definition.RoleRedriveState:
		require("If the brokers delete its records, a dead letter can be replayed twice")
	case definition.RoleDefinition:
		require("Without its stored definition, the job cannot refuse a change that misreads its state")
	case definition.RoleLate:
		require("A compacted topic keeps only the last late record of each key, and rejects records without a key")
	case definition.RoleDeadLetters:
		e.checkDeadLetterConfig(ctx, settings)
	}
}

// checkCreation asks the brokers whether they would create the missing topics, without creating them. Unlike a topic's
// authorized operations, that also recognizes Create on the cluster.
func (e *checker) checkCreation(ctx context.Context, missing []string) {
	const check = "creating topics"
	if len(missing) == 0 {
		return
	}
	responses, err := e.client.Admin.ValidateCreateTopics(ctx, 1, -1, nil, missing...)
	var denied []string
	for _, name := range missing {
		switch r, answered := responses[name]; {
		case !answered:
			err = cmp.Or(err, errMissingFromResponse)
		case errdefs.IsDenied(r.Err):
			denied = append(denied, name)
		case errors.Is(r.Err, kerr.InvalidTopicException):
			e.report(check, statusFail, "Delete the other topic if nothing uses it, or run the job under a new name", "%s", newtopic.Collision(name))
			return
		case r.Err != nil && !errors.Is(r.Err, kerr.TopicAlreadyExists):
			err = cmp.Or(err, fmt.Errorf("%s: %w", name, r.Err))
		}
	}
	switch {
	case len(denied) > 0:
		e.report(check, statusFail, "Allow CREATE on the topics with the job's prefix, or create the topics that fencectl plan prints", "not allowed for %s", strings.Join(denied, ", "))
	case err != nil:
		e.report(check, statusWarn, "Check that CREATE is allowed, and that the cluster's policy accepts the job's topics", "cannot check: %v", err)
	default:
		e.report(check, statusOK, "", "allowed for the %d missing topics", len(missing))
	}
}

// checkJobTopicACLs checks the operations that the job needs on a topic, apart from creating it.
func (e *checker) checkJobTopicACLs(ctx context.Context, job definition.Description, t definition.Topic, required operations, topics jobTopics) {
	authorized, err := e.authorizedOperations(ctx, t.Name)
	if topics.willBeCreated(t) && errors.Is(err, kerr.UnknownTopicOrPartition) && authorized != math.MinInt32 {
		err = nil // Kafka reports the operations on a missing topic too
	}
	e.reportACLs("topic "+t.Name, required, authorized, err)

	followsSource := slices.ContainsFunc(job.Steps, func(s definition.Step) bool { return s.Kind == definition.KindSource && s.StateTopic == t.Name })
	deniesAlter := err == nil && authorized != math.MinInt32 && len(operations{kmsg.ACLOperationAlter}.missing(authorized)) > 0
	if followsSource && deniesAlter {
		e.report("optional ACLs of topic "+t.Name, statusWarn, "If the source gains partitions, the job stops until you add as many to this topic", "ALTER is missing")
	}
}

// requiredOperations selects the operations on one topic that are not optional.
func requiredOperations(plan definition.Plan, t definition.Topic) operations {
	required := operations{kmsg.ACLOperationDescribe}
	for _, acl := range plan.ACLs {
		coversName := acl.Name == t.Name || (acl.Prefixed && strings.HasPrefix(t.Name, acl.Name))
		if acl.Optional || acl.Resource != "topic" || !coversName {
			continue
		}

		op, err := kmsg.ParseACLOperation(acl.Operation)
		isUnused := op == kmsg.ACLOperationDelete && t.Role != definition.RoleLink // the ACL covers all internal topics, but only links are purged
		if err == nil && !isUnused {
			required = append(required, op)
		}
	}

	slices.Sort(required)
	return slices.Compact(required)
}

// checkStepTopics checks that the existing topics of a step fit together, and the settings of its state topic. It
// returns the number of that topic's partitions that the step uses, or 0 if it does not exist.
func (e *checker) checkStepTopics(ctx context.Context, step definition.Step, topics jobTopics) int {
	topics = e.checkUnusedPartitions(ctx, step, topics)

	var counts []string
	distinct := make(map[int]bool)
	for _, name := range append(e.inputs(), e.snapshots) {
		if t := topics[name]; topics.exists(name) {
			counts, distinct[len(t.Partitions)] = append(counts, fmt.Sprintf("%s has %d", name, len(t.Partitions))), true
		}
	}
	switch {
	case len(counts) < 2: // there is nothing to compare
	case step.Kind == definition.KindSource && len(topics[e.input].Partitions) > len(topics[e.snapshots].Partitions):
		e.report("partitions", statusWarn, "The job extends the state topic by itself when it runs", "%s", strings.Join(counts, ", "))
	default:
		e.expect("partitions", len(distinct) == 1, statusFail, "A step's inputs and its state topic must have the same number of partitions. "+
			"Give the step a new name, to start it again with new topics", "%s", strings.Join(counts, ", "))
	}
	if errors.Is(topics[e.snapshots].Err, kerr.UnknownTopicOrPartition) {
		committed, err := e.client.Admin.FetchOffsets(ctx, e.group)
		e.reportOffsetLookup("state topic", err)
		if len(committed) > 0 {
			e.report("state topic", statusWarn, "If it was deleted, the step has lost its state: restore the topic, or give the step a new name",
				"%s does not exist, but group %s has committed offsets", e.snapshots, e.group)
		}
	}
	if !topics.exists(e.snapshots) {
		return 0
	}
	if topics.exists(e.input) {
		e.checkLocks(ctx)
	}
	e.checkSnapshotConfig(ctx, topics[e.snapshots].Partitions.NumReplicas())
	return len(topics[e.snapshots].Partitions)
}

// checkUnusedPartitions reports the partitions of a step's own topics that the step does not use, and returns the topics without them.
func (e *checker) checkUnusedPartitions(ctx context.Context, step definition.Step, topics jobTopics) jobTopics {
	used := e.stepPartitions[step.Name]
	own := append(e.inputs(), e.snapshots)
	readsLinks := isLink(step.Inputs[0])
	switch {
	case !readsLinks:
		e.checkStateWasMoved(ctx, step, topics)
		used = int32(len(topics[e.input].Partitions))
		own = []string{e.snapshots}
	case used == 0: // the job's next start records what the step has used so far
		used = e.countUsedPartitions(ctx, own, topics)
	}

	topics = maps.Clone(topics)
	for _, name := range own {
		count := len(topics[name].Partitions)
		if used == 0 || count <= int(used) {
			continue
		}

		isHarmless := !readsLinks || e.checkNoKeysInUnused(ctx, topics[name], used)
		if isHarmless {
			e.report(unusedCheck, statusWarn, "They do no harm", "%s has %d partitions, of which the step uses the first %d", name, count, used)
		}
		topics[name] = cluster.FirstPartitions(topics[name], used)
	}
	return topics
}

const unusedCheck = "unused partitions"

// countUsedPartitions returns how many partitions of its own topics a step has used, or 0 if it has used none or that is unknown.
func (e *checker) countUsedPartitions(ctx context.Context, own []string, topics jobTopics) (used int32) {
	for _, name := range own {
		var err error
		used, err = e.client.UsedPartitions(ctx, e.group, name, name, used, int32(len(topics[name].Partitions)))
		if err != nil {
			e.reportOffsetLookup(unusedCheck, err)
			return 0
		}
	}
	return used
}

// checkNoKeysInUnused fails if the unused partitions of a link or state topic have keys.
func (e *checker) checkNoKeysInUnused(ctx context.Context, topic kadm.TopicDetail, used int32) (passed bool) {
	ctx, cancel := context.WithTimeout(ctx, e.timeout/8) // leaves time for the other checks
	defer cancel()

	for id := used; id < int32(len(topic.Partitions)); id++ {
		hasKeys, err := e.client.HasKeys(ctx, e.group, topic, id, topic.Topic == e.snapshots)
		switch {
		case err != nil:
			e.report(unusedCheck, statusWarn, "If they have keys, the job refuses to start", "cannot check: %v", err)
			return false
		case hasKeys:
			e.report(unusedCheck, statusFail, "The job refuses to start, and its error gives the remedy",
				"partition %d of %s has keys, but the step uses only the first %d partitions", id, topic.Topic, used)
			return false
		}
	}
	return true
}

// checkStateWasMoved fails if a step keeps state under the keys of a source that has grown, and its state topic has only grown too.
func (e *checker) checkStateWasMoved(ctx context.Context, step definition.Step, topics jobTopics) {
	recorded := int(e.stepPartitions[step.Name])
	count := len(topics[e.input].Partitions)
	haveBothGrown := recorded > 0 && count > recorded && len(topics[e.snapshots].Partitions) >= count
	if step.Kind == definition.KindSource || !haveBothGrown {
		return
	}

	used, err := e.client.UsedPartitions(ctx, step.Group, e.input, e.snapshots, int32(recorded), int32(count))
	e.reportOffsetLookup("partitions", err)
	if err == nil && int(used) < count {
		e.report("partitions", statusFail, "The job refuses to start, and its error gives the remedy",
			"%s has %d, but the step's state is still in %d", e.input, count, used)
	}
}

// checkProgress reports what keeps a job from emitting results.
func (e *checker) checkProgress(ctx context.Context, job definition.Description) {
	const check = "results"
	stopped, membersErr := stoppedSteps(ctx, e.session, job)
	if len(stopped) > 0 {
		e.report("members", statusWarn, "Start the job, or see its log", "these steps have no members, and emit nothing: %s", strings.Join(stopped, ", "))
	}

	// The lag is read first, so that the times cover all records of a partition without lag.
	readers := slices.DeleteFunc(slices.Clone(job.Steps), func(s definition.Step) bool { return isLink(s.Inputs[0]) })
	rows, lagErr := measureInputs(ctx, e.session, readers)
	times, timesErr := readJobTimes(ctx, e.session, job)
	if err := cmp.Or(membersErr, lagErr, timesErr); err != nil {
		e.report(check, statusWarn, "Run fencectl lag --job "+job.Job, "cannot check: %v", err)
		return
	}

	laterRows := sync.OnceValue(func() []lagRow {
		wait.Sleep(ctx, quietInterval)
		later, _ := measureInputs(ctx, e.session, readers) // without them, no partition counts as quiet
		return later
	})

	for _, row := range blockedTables(job, rows, laterRows) {
		e.report("tables", statusWarn, "End the transaction, or wait for its timeout; if its producer is gone, see docs/operate/troubleshooting.md#open-transaction",
			"an open transaction at offset %d of partition %d of %s holds back the table's later rows, and all lookups in it",
			row.Input.LastStableOffset, row.Partition, row.Topic)
	}

	type subject struct {
		topic  string
		status checkStatus
	}
	reported := make(map[subject]bool) // one partition stands for the others of its topic
	now := time.Now()
	for _, row := range rows {
		o, found := times.findBlockingSource(row, now)
		status := statusWarn // an overdue idle timeout proves nothing, because it also occurs during a restart
		blocksRunningJob := len(stopped) == 0 && len(o.steps) > 0 && o.lacksIdleTimeout()
		if blocksRunningJob && staysQuiet(row, laterRows()) {
			status = statusFail
		}
		if found && !reported[subject{row.Topic, status}] {
			reported[subject{row.Topic, status}] = true
			e.report(check, status, "Check "+o.toCheck(now), "%s", o)
		}
	}
	if len(reported) == 0 {
		e.report(check, statusOK, "", "no quiet source partition holds them back")
	}
}

// quietInterval is how long a partition is watched, to tell a quiet one from a live one whose records have old times.
const quietInterval = 3 * time.Second

// staysQuiet reports whether a later measurement shows no new record in a partition.
func staysQuiet(row lagRow, laterRows []lagRow) bool {
	return slices.ContainsFunc(laterRows, func(later lagRow) bool {
		return later.inputPartition() == row.inputPartition() && later.Input.HighWatermark == row.Input.HighWatermark
	})
}

// blockedTables returns a partition of each table's topic that has the same open transaction in a later measurement.
func blockedTables(job definition.Description, rows []lagRow, laterRows func() []lagRow) (blocked []lagRow) {
	unreported := make(map[string]bool)
	for _, step := range job.Steps {
		for _, in := range step.Inputs {
			unreported[in.Topic] = unreported[in.Topic] || in.IsTable
		}
	}

	for _, row := range rows {
		isUnchanged := func(later lagRow) bool {
			return later.inputPartition() == row.inputPartition() && later.Input.LastStableOffset == row.Input.LastStableOffset
		}
		if unreported[row.Topic] && row.Input.unstableOffsets() > 0 && slices.ContainsFunc(laterRows(), isUnchanged) {
			unreported[row.Topic] = false
			blocked = append(blocked, row)
		}
	}
	return blocked
}

func stoppedSteps(ctx context.Context, s *session, job definition.Description) (names []string, _ error) {
	for _, step := range job.Steps {
		running, err := s.hasMembers(ctx, step.Group)
		if err != nil {
			return nil, err
		}
		if !running {
			names = append(names, step.Name)
		}
	}
	return names, nil
}
