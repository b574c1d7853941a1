// Package deploy brings a cluster into the state that a job needs, and checks that it stays so. It runs no step.
//
// [Deployment.Prepare] is the outline of a start. Its errors tell [admin.Await] whether to try again. While the job runs,
// [Deployment.CheckCurrent] notices another version, and a [GrowthWatcher] notices added partitions.
//
// deploy.go has that outline, and stores the definition. checks.go, partitions.go and topics.go have the other parts of Prepare.
//
// Package definition has the rules for changes, and package admin has the requests.
package deploy

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// Job is what a deployment knows of a job.
type Job struct {
	Description definition.Description       // as declared, without the stored layout
	Traits      map[string]definition.Traits // by step

	// Misplacement says how a record contradicts the stream.CoPartitioned of a step, or returns "".
	Misplacement func(step string, record *kgo.Record, partitions int) string

	// These are from stream.Config.
	Removed           []string
	Feedback          []string
	RestoreDefinition bool
}

// Deployment is one member's view of a job in a cluster. Once Prepare has succeeded, its other methods are safe for concurrent use.
type Deployment struct {
	// New and Open set these, and they do not change afterward.
	job     Job
	log     *slog.Logger
	client  *kgo.Client       // sends the admin requests and writes the definition; it joins no group
	brokers *wire.BrokerWatch // watches the connections of client, and of the steps' clients if they share it

	// Only Prepare changes these, and its attempts do not overlap, so they need no lock.
	description       definition.Description // job.Description, adapted to the layout that the steps have stored
	neededSizes       map[string]int32       // by internal topic, the max.message.bytes that the sources' largest event needs
	hasSampledSources bool                   // an attempt has found the co-partitioned sources' records in the right partitions
	checkedCounts     sync.Map               // by step, the partition count that an attempt has found its keys to fit
	unverified        []string               // the internal topics whose settings the ACLs hide

	// prepared is what Prepare publishes to the steps. It is never nil.
	prepared atomic.Pointer[Prepared]

	// These let concurrent calls of CheckCurrent share one read of the definition.
	checkLock       chan struct{} // held during a check; a channel, so that waiting for it can be canceled
	checksBegun     atomic.Int64  // numbers the checks; raised under checkLock, and read without it
	lastPassedCheck int64         // the number of the last check that has passed; guarded by checkLock
}

// Prepared is what the steps need to know of the result of [Deployment.Prepare]. It is immutable.
type Prepared struct {
	Partitions map[string]int32                  // by topic, without the unused partitions of links and state topics
	Sizes      map[string]int32                  // max.message.bytes by topic
	Readers    map[string]definition.ReaderStart // by step
	Unverified []string                          // the internal topics whose settings the ACLs hide

	Backfills    map[string]definition.Backfill // by step
	LastBackfill int
	Postpones    bool
}

// New returns a deployment, which needs [Deployment.Open] before it can send requests.
func New(job Job, log *slog.Logger) *Deployment {
	d := &Deployment{job: job, log: log, description: job.Description, checkLock: make(chan struct{}, 1)}
	d.prepared.Store(new(Prepared))
	return d
}

// Open creates the client, without connecting. brokers is the watch of other clients with the same options, or nil.
// cluster is the guard of all the member's clients.
func (d *Deployment) Open(opts []kgo.Opt, brokers *wire.BrokerWatch, cluster *wire.ClusterGuard) (err error) {
	if brokers == nil {
		brokers, err = kafkaopts.NewBrokerWatch(opts)
		if err != nil {
			return err
		}
		brokers.ShareCluster(cluster)
	}
	brokers.LogTo(d.log)
	d.brokers = brokers

	d.client, err = kgo.NewClient(append(slices.Concat(opts, brokers.Options()),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.DisableIdempotentWrite(),              // a definition that is written twice counts once
		kgo.RecordDeliveryTimeout(10*time.Second), // the start repeats the write, and reports why it waits
		kgo.WithCompressor(nil),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
	)...)
	return err
}

func (d *Deployment) Close() {
	if d.client != nil {
		d.client.Close()
	}
}

// Client returns the client that manages the topics, which joins no group. It is nil before Open.
func (d *Deployment) Client() *kgo.Client { return d.client }

// Brokers returns the watch that has the client. It is nil before Open.
func (d *Deployment) Brokers() *wire.BrokerWatch { return d.brokers }

// Prepared returns the result of Prepare, or an empty one before that. It may be called at any time.
func (d *Deployment) Prepared() *Prepared { return d.prepared.Load() }

// clusterState is what one attempt has read from the cluster. The maps have the job's topics that exist.
type clusterState struct {
	existing   map[string]int32 // the partition counts
	partitions map[string]int32 // like existing, without the partitions that no step uses
	ids        map[string]string
	stored     definition.Definition
	format     definition.Format // the job's format so far, or 0 if it is new
}

func (f clusterState) existingTopics(topics []string) (found []string) {
	for _, topic := range topics {
		if _, exists := f.ids[topic]; exists {
			found = append(found, topic)
		}
	}
	return found
}

type BuildFlowFunc func(step int, layout definition.Step) error

// Prepare makes one attempt to bring the cluster into the state that the steps need. It continues where an interrupted or
// concurrent attempt stands. It creates nothing before all checks have passed, and stores the definition last, so a
// version that fails here does not block the one before it.
//
// It calls buildFlow with the index of each step that has to run with another layout than it had so far.
func (d *Deployment) Prepare(ctx context.Context, buildFlow BuildFlowFunc) error {
	found, err := d.inspect(ctx)
	if err != nil {
		return err
	}
	if err := d.useLayout(found, buildFlow); err != nil {
		return admin.Refusef("%w", err)
	}

	next, err := d.nextDefinition(ctx, found)
	if err != nil {
		return err
	}
	changed := !bytes.Equal(found.stored.Encode(), next.Encode())
	if changed {
		if err := d.checkRunningMembers(ctx, found.stored, next); err != nil {
			return err
		}
	}

	// All checks have passed, so the topics may be created.
	largest, err := d.largestEvent(ctx)
	if err != nil {
		return err
	}
	d.neededSizes = d.description.NeededSizes(largest)
	if err := d.prepareTopics(ctx, found); err != nil {
		return err
	}

	if changed {
		if err := d.storeDefinition(ctx, found.stored, next); err != nil {
			return err
		}
		return d.Prepare(ctx, buildFlow) // another member's definition may have come first
	}

	d.description.LearnSchemas(next.Description)
	d.warnOfUnverifiedTopics()
	d.warnOfExpiringTables(ctx)
	sizes, err := d.raiseMaxMessageBytes(ctx, d.neededSizes)
	d.prepared.Store(&Prepared{
		Partitions: found.partitions, Sizes: sizes, Readers: next.Readers, Unverified: d.unverified,
		Backfills: next.Backfills, LastBackfill: next.LastBackfill, Postpones: next.Postpones,
	})
	return err
}

// inspect looks up the topics and the stored definition. It fails if a source or an output is missing.
func (d *Deployment) inspect(ctx context.Context) (clusterState, error) {
	topics := d.description.Topics()
	var names []string
	for _, t := range topics {
		names = append(names, t.Name)
	}
	partitions, ids, err := admin.Topics(ctx, d.client, names...)
	if err != nil {
		return clusterState{}, err
	}

	var missing []error
	for _, t := range topics {
		if partitions[t.Name] == 0 && !t.IsInternal() {
			missing = append(missing, fmt.Errorf("%s topic %s does not exist; create it, because a job creates only its internal topics",
				t.Role, t.Name))
		}
	}
	if len(missing) > 0 {
		return clusterState{}, admin.Waitf(propagationTimeout, "%w", errors.Join(missing...))
	}

	stored, err := ReadDefinition(ctx, d.client, d.description.Job)
	if err != nil {
		return clusterState{}, err
	}

	found := clusterState{existing: partitions, ids: ids, stored: stored, format: stored.Format}
	found.partitions, err = d.withoutUnused(ctx, found)
	if err != nil {
		return clusterState{}, err
	}
	if stored.Revision == 0 && d.job.RestoreDefinition { // without that setting, checkLosses admits only a new job
		found.format, err = newLossCheck(d).inferFormat(ctx, found)
	}
	return found, err
}

// useLayout adapts the description and the steps to what is stored.
func (d *Deployment) useLayout(found clusterState, buildFlow BuildFlowFunc) error {
	stored := found.stored.Description
	description, err := d.job.Description.WithStoredLayout(stored, d.job.Traits)
	if err != nil {
		return err
	}

	for i, layout := range description.Steps {
		built := d.description.Steps[i]
		hasOtherLayout := layout.InOrder != built.InOrder || layout.Windows != built.Windows
		if hasOtherLayout {
			if err := buildFlow(i, layout); err != nil {
				return err
			}
		}
	}
	d.description = description
	return nil
}

// nextDefinition returns the definition to store, or why the job cannot continue from what the cluster has.
func (d *Deployment) nextDefinition(ctx context.Context, found clusterState) (definition.Definition, error) {
	next, err := found.stored.Evolve(d.description, d.job.Removed)
	if err != nil {
		return next, admin.Refusef("%w", err)
	}
	next.Format = definition.Format2

	// The first revision of the switch has this mark. The next attempt finds format 2 stored, and clears it.
	next.Switching = found.format == definition.Format1

	next.TopicIDs = make(map[string]string)
	for link := range next.AddedInputs { // a removed link may return
		next.TopicIDs[link] = found.stored.TopicIDs[link]
	}
	for _, topic := range d.description.StatefulTopics() {
		next.TopicIDs[topic] = cmp.Or(found.ids[topic], found.stored.TopicIDs[topic])
	}

	if err := d.checkInputs(ctx, found); err != nil {
		return next, err
	}
	if err := newLossCheck(d).checkLosses(ctx, found); err != nil {
		return next, err
	}
	if err := d.checkSenders(ctx, found); err != nil {
		return next, err
	}
	if err := d.checkCoPartitioned(ctx, found); err != nil {
		return next, err
	}
	next.Partitions, err = d.checkPartitions(ctx, found)
	if err != nil {
		return next, err
	}
	if err := d.checkTableOutputs(ctx, found.stored.Description); err != nil {
		return next, err
	}
	if err := d.checkKeyCodecs(ctx, found); err != nil {
		return next, err
	}
	if err := d.checkSkippedUpgrades(ctx, found.stored.Description); err != nil {
		return next, err
	}

	if hasLostDefinition := found.stored.Revision == 0 && found.format != 0; hasLostDefinition {
		if err := d.restoreBackfills(ctx, found, &next); err != nil {
			return next, err
		}
	}
	next.Readers, err = d.checkReaders(ctx, found)
	if err != nil {
		return next, err
	}
	return next, newLossCheck(d).checkMissedRows(ctx, found, next.Readers)
}

// restoreBackfills completes a definition that replaces a lost one. Without the numbers of the backfills, the sums of a Regroup
// would take their rows for outdated, and the partitions would take later backfills for done.
func (d *Deployment) restoreBackfills(ctx context.Context, found clusterState, next *definition.Definition) error {
	for _, s := range d.description.Steps {
		if !definition.IsTableKind(s.Kind) && !s.ReadsOnlyRows() { // the reader of a table's topic has backfills too
			continue
		}

		_, commits, err := admin.PrimaryCommits(ctx, d.client, s.Group, s.InputTopics())
		if err != nil {
			return err
		}
		for p := range found.partitions[s.StateTopic] {
			commit, byLibrary := format.ParseMetadata(commits[p].Metadata)
			if !byLibrary { // the offset has expired, or a tool has set it
				_, position, err := admin.LastPosition(ctx, d.client, s.StateTopic, p)
				if err != nil {
					return err
				}
				commit, _ = format.ParseMetadata(position)
			}
			next.RestoreBackfill(s, commit.Backfill)
		}
	}
	return nil
}

// ReadDefinition returns a job's current definition, which has revision 0 if none is stored.
func ReadDefinition(ctx context.Context, client *kgo.Client, job string) (definition.Definition, error) {
	records, err := admin.Read(ctx, client, definition.TopicOf(job))
	if err != nil {
		return definition.Definition{}, err
	}

	stored, err := definition.Parse(job, records)
	if err != nil {
		return definition.Definition{}, admin.Refusef("%w", err)
	}
	return stored, nil
}

// checkRunningMembers returns nil if next may replace a compatible definition now.
func (d *Deployment) checkRunningMembers(ctx context.Context, stored, next definition.Definition) error {
	if stored.Switching || next.Switching {
		return d.checkFormatSwitch(ctx, slices.Concat(stored.Description.Steps, next.Description.Steps))
	}

	// A rolling deploy may change the definition, unless a running step could not work beside the new version.
	for _, s := range stored.OutdatedBy(next, d.description) {
		running, err := admin.HasMembers(ctx, d.client, s.Group)
		if err != nil {
			return err
		}
		if running {
			return admin.Waitf(admin.StartTimeout, "this version changes what step %q reads or writes, but group %s still has members; stop all members "+
				"of the other version first", s.Name, s.Group)
		}
	}
	return nil
}

// checkFormatSwitch returns nil if no step has members. The switch from format 1 writes two revisions, each after this check. The
// first makes later takeovers with format 1 fail. The second check then proves that all earlier ownerships have ended: a
// member that is only paused has left its group, and can commit nothing.
//
// A paused member of a bounded run may resume with format 1, without checking the definition. It then refuses each partition and
// each pack that has format 2, and whatever it writes until then is valid in both formats.
func (d *Deployment) checkFormatSwitch(ctx context.Context, steps []definition.Step) error {
	for _, s := range steps {
		running, err := admin.HasMembers(ctx, d.client, s.Group)
		if err != nil {
			return err
		}
		if running {
			return admin.Waitf(admin.StartTimeout, "the job's topics have format 1, and cannot switch to format 2 while group %s still has members; "+
				"stop all members instead of rolling this deploy, and the next start switches the job and keeps its state", s.Group)
		}
	}
	return nil
}

// storeDefinition writes next as the revision after stored. It counts only if no other member has written one before.
func (d *Deployment) storeDefinition(ctx context.Context, stored, next definition.Definition) error {
	if err := d.warnOfForeignRows(ctx, stored); err != nil { // before the write, after which other members can begin
		return err
	}
	next.Revision++

	// Each record has its own key, so that compaction keeps the first of each revision.
	record := &kgo.Record{Topic: definition.TopicOf(d.description.Job), Key: []byte(rand.Text()), Value: next.Encode()}
	if err := admin.Write(ctx, d.client, record); err != nil {
		return fmt.Errorf("writing topic %s: %w", record.Topic, err)
	}

	d.log.Info("wrote the job's definition", "revision", next.Revision)
	if stored.Switching {
		d.log.Info("switched the job's topics from format 1 to format 2")
	}
	for _, s := range stored.Description.Steps {
		if !d.description.Has(s.Name) {
			d.log.Warn("removing a step, whose state and unprocessed events are abandoned; "+
				"delete its group and topics when you no longer need them",
				"step", s.Name, "group", s.Group, "topics", s.OwnTopics())
		}
	}
	d.reportInputs(stored.Description)
	d.warnOfStaleRows(stored)
	return nil
}

// warnOfForeignRows logs the new steps of a job that has run whose table topics have records, which may be those of a step
// that an earlier deploy has removed.
func (d *Deployment) warnOfForeignRows(ctx context.Context, stored definition.Definition) error {
	for _, s := range d.description.Steps {
		if stored.Revision == 0 || stored.Description.Has(s.Name) || stored.Description.Has(s.Replaces) {
			continue
		}

		written, err := admin.EverWritten(ctx, d.client, s.TableOutputs...)
		if err != nil {
			return err
		}
		for _, topic := range written {
			d.log.Warn("a new step writes its table to a topic that has records, and never deletes a row that it has not written; "+
				"if some existing rows are out of date, give the step another new name and a new topic, or write tombstones for the outdated rows", "step", s.Name, "topic", topic)
		}
	}
	return nil
}

// reportInputs logs which events a step misses because its inputs have changed.
func (d *Deployment) reportInputs(stored definition.Description) {
	for _, s := range d.description.Steps {
		old, known := stored.Step(s.Name)
		if !known {
			continue
		}

		for _, in := range s.InputsBeyond(old) {
			if stored.Has(in.From) {
				d.log.Warn("a step gains an input whose sender has run before, so the step gets only the later events", "step", s.Name, "sender", in.From)
			}
		}
		for _, in := range old.InputsBeyond(s) {
			d.log.Warn("a step loses an input, and abandons the unprocessed events of that input; "+
				"keep the link if the input may return, and otherwise delete it", "step", s.Name, "link", in.Topic)
		}
	}
}

// warnOfStaleRows logs the changes that are allowed, but can leave wrong rows in a table.
func (d *Deployment) warnOfStaleRows(stored definition.Definition) {
	for _, notice := range stored.Notices(d.description) {
		log := d.log.With("step", notice.Step)
		if notice.Field != "" {
			log = log.With("new", notice.Field)
		}
		log.Warn(notice.Summary, "meaning", notice.Meaning)
	}
}

// CheckCurrent fails if another version has changed the job in a way that this member must not run beside. A member can
// join between that version's look at the groups and its write. So each takeover calls CheckCurrent, and no partition
// goes back from the new version to the old.
func (d *Deployment) CheckCurrent(ctx context.Context) error {
	earlier := d.checksBegun.Load()
	select {
	case d.checkLock <- struct{}{}:
		defer func() { <-d.checkLock }()
	case <-ctx.Done():
		return ctx.Err()
	}

	if d.lastPassedCheck > earlier { // concurrent takeovers share a check that began after them
		return nil
	}

	check := d.checksBegun.Add(1)
	stored, err := ReadDefinition(ctx, d.client, d.description.Job)
	if err != nil {
		return err
	}

	// A definition that is lost shows no other version. It is for the next start to deal with that loss.
	if stored.Revision > 0 && stored.Format != definition.Format2 {
		return admin.Refusef("%w its format from %d to %d; restart this member", ErrOutdated, definition.Format2, stored.Format)
	}
	if outdated := d.description.OutdatedBy(stored.Description); len(outdated) > 0 && stored.Revision > 0 {
		return admin.Refusef("%w what step %q reads or writes; run only that version", ErrOutdated, outdated[0].Name)
	}
	if stored.LastBackfill > d.Prepared().LastBackfill {
		return admin.Refusef("%w how stored rows are computed; run only that version", ErrOutdated)
	}

	d.description.LearnSchemas(stored.Description)
	d.lastPassedCheck = check
	return nil
}

// ErrOutdated marks the refusal of [Deployment.CheckCurrent].
var ErrOutdated = errors.New("another version of the job has changed")

// WatchGrowth returns a watcher for a step that reads a source. It calls onGrowth once the step can read added partitions.
func (d *Deployment) WatchGrowth(s definition.Step, onGrowth func()) *GrowthWatcher {
	return &GrowthWatcher{deployment: d, step: s, onGrowth: onGrowth}
}
