package copystate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/commitfields"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

type Config struct {
	Group    string
	Old, New Topics // they have the same number of inputs
	// ResumeAt is Start, End, Translated, Cautious, Preserved or a time in RFC 3339. It is empty if the operator has not chosen a position.
	ResumeAt   string
	ResetsTime bool

	SnapshotsPerTransaction int
}

// Topics names a service's topics in one cluster.
type Topics struct {
	Client    *cluster.Client
	Inputs    []string // the primary input is first
	Snapshots string
}

// Refusal says why the state cannot be copied, and what to do instead.
type Refusal struct{ error }

func refuse(format string, args ...any) error { return Refusal{fmt.Errorf(format, args...)} }

// RenamedInputAdvice follows the errors that MirrorMaker's default names cause, such as A.orders for orders.
const RenamedInputAdvice = "if a mirror has renamed the inputs, pass their original names as --input, and their new names as --to-input"

// ErrFinished means that an earlier run has made the same copy, and that the service has not run since.
var ErrFinished = errors.New("the copy is already complete")

// Plan describes a copy that has passed all checks.
type Plan struct {
	Warnings []string
	// IsMirrored is set if the old snapshots were written for other topics than the old inputs, as on a mirror.
	IsMirrored bool

	hasBacklogCopy bool    // the new input begins with the records that fencectl repartition has copied
	backlogEnds    []int64 // where that copy has ended in each old partition; nil if the locks do not say

	cfg        Config
	old, new   side
	newNames   map[string]string // by the name of each old input
	stays      []bool            // whether each input is the topic that the state was made from, so that it keeps its offset
	partitions []*partition
}

// side has the service's topics and commits in one cluster. A topic that does not exist has no partitions and no ID.
type side struct {
	Topics
	inputs    []kadm.TopicDetail
	snapshots kadm.TopicDetail
	commits   [][]wire.Commit // indexed by partition and input
}

type partition struct {
	id     int32
	inputs []position

	// These describe the old snapshot partition.
	summary       snapshotlog.Summary
	newest        snapshotlog.Summary  // of the last checkpoint alone
	sourcesAhead  map[inputOffset]bool // the source offsets from the last checkpoint on
	format        int
	records       []int64     // the sorted offsets of the records to copy
	last          *kgo.Record // the last of those records, or nil
	latestWrite   time.Time   // the highest timestamp, which is not that of last while a mirror copies records again
	keys, entries int
	scannedTo     int64 // the offset after the last committed record
	copiedTo      int64 // the offset up to which earlier runs have copied

	omitsLastTransaction bool // summary and sourcesAhead still include that transaction
}

// NewPlan reads all old snapshots, and waits for open transactions until ctx is done. It changes nothing. The error is a Refusal if a check fails.
func NewPlan(ctx context.Context, cfg Config) (*Plan, error) {
	p := &Plan{cfg: cfg, old: side{Topics: cfg.Old}, new: side{Topics: cfg.New}, newNames: make(map[string]string)}
	for i, name := range cfg.Old.Inputs {
		p.newNames[name] = cfg.New.Inputs[i]
	}
	for _, s := range []*side{&p.old, &p.new} {
		if err := s.load(ctx, cfg.Group); err != nil {
			return nil, err
		}
	}
	p.openBacklogLocks()

	steps := []func(context.Context) error{
		p.checkService, p.checkOldNames, p.checkTopics, p.checkNewSettings, p.checkCommits, p.checkNoLateRecords, p.checkFinished,
		p.scanOld, p.checkLinks, p.scanNew, p.chooseOffsets,
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return nil, err
		}
	}
	return p, nil
}

// load describes the topics and fetches the commits.
func (s *side) load(ctx context.Context, group string) (err error) {
	var topics []kadm.TopicDetail
	partitions := 0
	for _, name := range append([]string{s.Snapshots}, s.Inputs...) {
		topic, err := s.Client.Topic(ctx, name)
		if err != nil && !errdefs.IsUnknownTopic(err) {
			return err
		}
		topic.Topic = name
		topics = append(topics, topic)
		partitions = max(partitions, len(topic.Partitions))
	}
	s.snapshots, s.inputs = topics[0], topics[1:]

	s.commits, err = s.fetchCommits(ctx, group, partitions)
	return err
}

// openBacklogLocks accepts the locks of fencectl repartition --to-input, if it has finished a copy of the backlog to the new input.
// They stay in Kafka, so that no member can process that backlog on the old input too.
func (p *Plan) openBacklogLocks() {
	var unlocked []string
	for _, commits := range p.old.commits[:len(p.old.inputs[0].Partitions)] {
		metadata, topic := commitfields.WithoutBacklogLock(commits[0].Metadata)
		if topic != p.new.Inputs[0] {
			return
		}
		unlocked = append(unlocked, metadata)
	}

	for id, metadata := range unlocked {
		p.old.commits[id][0].Metadata = metadata
		if lock, _ := format.ParseMetadata(metadata); lock.HasBacklogEnd {
			p.backlogEnds = append(p.backlogEnds, lock.BacklogEnd)
		}
	}
	if len(unlocked) == 0 {
		return
	}
	p.hasBacklogCopy = true

	// The command accepts a new input with the old count only if the added snapshot partitions have no state.
	first, _ := format.ParseMetadata(unlocked[0])
	if len(p.new.inputs[0].Partitions) == first.Partitions {
		p.old.snapshots = cluster.FirstPartitions(p.old.snapshots, int32(first.Partitions))
	}
}

// checkNoLateRecords refuses an old input that has received records since the copy of its backlog. Markers and aborted records do not count.
func (p *Plan) checkNoLateRecords(ctx context.Context) error {
	for id, end := range p.backlogEnds {
		late, err := firstRecord(ctx, p.old.Client, p.old.inputs[0], int32(id), end)
		if err != nil {
			return err
		}
		if late != nil {
			return refuse("partition %d of %s has received records from offset %d on since its backlog was copied, and they would be lost: stop their producer, "+
				"and repeat fencectl repartition --to-input with a new, empty topic", id, p.old.Inputs[0], late.Offset)
		}
	}
	return nil
}

// checkService refuses a service whose commits rule out a copy.
func (p *Plan) checkService(context.Context) error {
	for _, commit := range slices.Concat(slices.Concat(p.old.commits, p.new.commits)...) {
		if err := commitfields.CheckCopy(commit.Metadata); err != nil {
			return Refusal{err}
		}
	}
	return nil
}

func (s *side) fetchCommits(ctx context.Context, group string, partitions int) ([][]wire.Commit, error) {
	all := make([][]wire.Commit, partitions)
	for id := range int32(partitions) {
		for _, input := range s.inputs {
			commit, err := wire.Commit{Offset: -1}, error(nil)
			if _, exists := input.Partitions[id]; exists {
				commit, err = s.Client.StableOffset(ctx, group, input, id)
			}
			if err != nil {
				return nil, err
			}
			all[id] = append(all[id], commit)
		}
	}
	return all, nil
}

// checkOldNames warns of names that may be mistyped. They need not be, because an input can be deleted, and offsets can expire.
func (p *Plan) checkOldNames(context.Context) error {
	const consequence = "so some checks are left out"
	for i, input := range p.old.inputs {
		hasOffset := slices.ContainsFunc(p.old.commits, func(commits []wire.Commit) bool { return commits[i].Offset >= 0 })
		switch {
		case len(input.Partitions) == 0:
			p.warnOnce(fmt.Sprintf("topic %s does not exist, %s: check --input, unless the topic was deleted or a mirror has renamed it", input.Topic, consequence))
		case !hasOffset:
			p.warnOnce(fmt.Sprintf("group %s has no offsets for %s, %s: check --group and --input", p.cfg.Group, input.Topic, consequence))
		}
	}
	return nil
}

func (p *Plan) checkTopics(context.Context) error {
	for i, name := range p.new.Inputs {
		if old := slices.Index(p.old.Inputs, name); old >= 0 && old != i {
			return refuse("topic %s has another position in --to-input than in --input: list the inputs in the same order", name)
		}
	}

	required := append([]kadm.TopicDetail{p.old.snapshots}, p.new.inputs...)
	if len(p.new.snapshots.Partitions) > 0 {
		required = append(required, p.new.snapshots)
	}
	count := len(p.old.snapshots.Partitions)
	for _, topic := range required {
		switch {
		case len(topic.Partitions) == 0:
			return refuse("topic %s does not exist: check its name and the cluster; "+RenamedInputAdvice, topic.Topic)
		case format.TopicID(topic.ID) == "":
			return refuse("topic %s has no topic ID, without which a copy cannot be told from its original: upgrade the brokers to Kafka 2.8 or newer", topic.Topic)
		case len(topic.Partitions) != count:
			return refuse("topic %s has %d partitions, but %s has %d, and each key must stay in its partition: use a topic with %[4]d partitions; "+
				"to add partitions, run fencectl repartition before or after the copy", topic.Topic, len(topic.Partitions), p.old.Snapshots, count)
		}
	}

	if p.new.snapshots.ID == p.old.snapshots.ID {
		return refuse("topic %s is the old snapshot topic, which this command never changes: pass a new name as --to-snapshots", p.new.Snapshots)
	}
	return nil
}

// checkNewSettings checks a new snapshot topic that the operator has created.
func (p *Plan) checkNewSettings(ctx context.Context) error {
	if len(p.new.snapshots.Partitions) == 0 {
		return nil
	}
	settings, err := p.new.Client.OptionalTopicConfig(ctx, p.new.Snapshots)
	if err != nil {
		return err
	}
	if policy := settings["cleanup.policy"]; policy != "" && policy != "compact" {
		return refuse("topic %s has cleanup.policy=%s, so retention would delete state: set cleanup.policy=compact", p.new.Snapshots, policy)
	}

	oldSettings, err := p.old.Client.OptionalTopicConfig(ctx, p.old.Snapshots)
	oldLimit, _ := strconv.Atoi(oldSettings["max.message.bytes"]) // 0 without the permission to describe it
	if limit, _ := strconv.Atoi(settings["max.message.bytes"]); limit > 0 && limit < oldLimit {
		return refuse("topic %s has max.message.bytes=%d, so it could reject snapshots of %s: raise that to %d",
			p.new.Snapshots, limit, p.old.Snapshots, oldLimit)
	}
	return err
}

// isEarlierRun reports whether an earlier attempt to copy the old topic has made a commit, which no member has replaced since.
func (p *Plan) isEarlierRun(meta format.Metadata) bool {
	return meta.Copy.Topic != "" && meta.Snapshots != format.TopicID(p.old.snapshots.ID)
}

// describesOldTopic reports whether a commit's fields belong to the old snapshots. That is not so for a commit that a mirror has
// synced, whose times can be ahead of the mirrored snapshots.
func (p *Plan) describesOldTopic(commit wire.Commit) bool {
	meta, hasState := format.ParseMetadata(commit.Metadata)
	return p.isEarlierRun(meta) || (hasState && !format.TopicIDsDiffer(meta.Snapshots, format.TopicID(p.old.snapshots.ID)))
}

// checkCommits keeps a run from rewinding a service that has run with other snapshots than the old ones.
func (p *Plan) checkCommits(context.Context) error {
	for _, s := range []side{p.new, p.old} {
		for _, commits := range s.commits {
			for i, commit := range commits {
				meta, _ := format.ParseMetadata(commit.Metadata)
				isForThisInput := meta.Input != "" && meta.Input == format.TopicID(s.inputs[i].ID)
				hasOtherState := format.TopicIDsDiffer(meta.Snapshots, format.TopicID(p.old.snapshots.ID))
				if isForThisInput && hasOtherState && !p.isEarlierRun(meta) {
					return refuse("group %s has processed %s with another snapshot topic than %s, and a copy would rewind it. If the service has run "+
						"since an earlier copy, that copy is complete. Otherwise check --snapshots, or delete the group's offsets for %[2]s if they are obsolete",
						p.cfg.Group, s.Inputs[i], p.old.Snapshots)
				}
			}
		}
	}
	return nil
}

// checkFinished returns ErrFinished if the same copy is complete, and is still up to date.
func (p *Plan) checkFinished(ctx context.Context) error {
	for _, commit := range slices.Concat(p.new.commits...) {
		meta, _ := format.ParseMetadata(commit.Metadata)
		isReleased := meta.Snapshots != "" && meta.Snapshots == format.TopicID(p.new.snapshots.ID)
		hasSameChoice := meta.Copy.ResumeAt == "" || meta.Copy.ResumeAt == p.cfg.ResumeAt
		hasSameTime := !p.cfg.ResetsTime || meta.StreamTime == 0
		if !isReleased || !hasSameChoice || !hasSameTime {
			return nil
		}
	}

	for id, commits := range p.new.commits {
		meta, _ := format.ParseMetadata(commits[0].Metadata)
		added, err := firstRecord(ctx, p.old.Client, p.old.snapshots, int32(id), meta.Copy.OldEnd)
		if err != nil {
			return err
		}
		if added != nil {
			return refuse("topic %s is out of date, because %s has received records since the copy: pass a new name as --to-snapshots",
				p.new.Snapshots, p.old.Snapshots)
		}
	}
	return ErrFinished
}

func (p *Plan) scanOld(ctx context.Context) error {
	isUnused := true
	for id := range int32(len(p.old.snapshots.Partitions)) {
		part := &partition{id: id, summary: snapshotlog.EmptySummary, newest: snapshotlog.EmptySummary, sourcesAhead: make(map[inputOffset]bool)}
		if err := p.scanPartition(ctx, part); err != nil {
			return err
		}
		if err := p.checkOrigins(part); err != nil {
			return err
		}
		p.partitions = append(p.partitions, part)
		isUnused = isUnused && part.last == nil && !p.describesOldTopic(p.old.commits[id][0])
	}
	if isUnused {
		return refuse("topic %s has no snapshots, and group %s has no commit for it: check --snapshots, and that a mirror has copied that topic",
			p.old.Snapshots, p.cfg.Group)
	}
	return nil
}

// checkOrigins refuses snapshots whose offsets belong to another input than the group's. The copy would hide that.
func (p *Plan) checkOrigins(part *partition) error {
	commits := p.old.commits[part.id]
	primary, _ := format.ParseMetadata(commits[0].Metadata)
	isOwnCommit := p.describesOldTopic(commits[0]) && !p.isEarlierRun(primary)

	for i, name := range p.old.Inputs {
		committed, _ := format.ParseMetadata(commits[i].Metadata)
		if isOwnCommit && part.summary.Origins.OtherID(i, name, committed.Input, primary.InputsApplyFrom()) != "" {
			return refuse("partition %d of %s has received snapshots of another input than %s, which may have replaced newer states: "+
				"repair it first, as advised by fencectl verify", part.id, p.old.Snapshots, name)
		}

		// After a failover and the way back, the cluster has the service's snapshot topics from both periods.
		commit := p.new.commits[part.id][i]
		synced, _ := format.ParseMetadata(commit.Metadata)
		isSynced := !p.isEarlierRun(synced) && format.TopicIDsDiffer(synced.Input, format.TopicID(p.new.inputs[i].ID))
		if isSynced && format.TopicIDsDiffer(synced.Input, part.summary.Input(i, name).ID) {
			return refuse("partition %d of %s was written for another input than the mirrored offset of group %s: pass the snapshot topic that "+
				"the service last used as --snapshots. If it is %[2]s, set the group's offsets again with kafka-consumer-groups.sh",
				part.id, p.old.Snapshots, p.cfg.Group)
		}
	}
	return nil
}

// version is the newest record of a key.
type version struct {
	offset int64
	kind   format.Kind
	isLive bool
}

// scanPartition finds the newest record of each key. It leaves out a last transaction that a mirror has copied only in part,
// because the states and collections of one event would not agree.
func (p *Plan) scanPartition(ctx context.Context, part *partition) error {
	latest := make(map[string]version)
	tail := make(map[string]version) // the records after the last checkpoint
	var last, lastCheckpoint *kgo.Record
	err := p.old.Client.ReadStableSnapshots(ctx, p.old.snapshots, part.id, func(id format.Identity, r *kgo.Record) error {
		switch {
		case format.BelongsToPartition(r.Key) && id.Kind != format.KindSnapshot: // a checkpoint record has no kind
			return Refusal{commitfields.ErrCopyOfJob}
		case r.Value == nil && strings.HasPrefix(id.Key, format.RekeyLanePrefix):
			return Refusal{commitfields.ErrCopyOfChain}
		case !id.Kind.IsState():
			part.format = format.CollectionsFormat
		}

		part.summary.Add(r)
		last, part.scannedTo = r, r.Offset+1
		if r.Timestamp.After(part.latestWrite) {
			part.latestWrite = r.Timestamp
		}
		tail[string(r.Key)] = version{r.Offset, id.Kind, r.Value != nil}
		p.noteSources(part, r)
		if _, _, committable := format.SplitHeaders(r.Headers); committable >= 0 {
			maps.DeleteFunc(part.sourcesAhead, func(source inputOffset, _ bool) bool {
				return source.offset < part.summary.Input(source.input, p.old.Inputs[source.input]).Committable
			})
			lastCheckpoint = r
			part.newest = snapshotlog.EmptySummary
			part.newest.Add(r)
			maps.Copy(latest, tail)
			tail = make(map[string]version)
		}
		return nil
	})
	switch {
	case err != nil || last == nil:
		return err
	case part.summary.Partial:
		return Refusal{commitfields.ErrCopyOfRebuild}
	case strings.HasPrefix(part.summary.InputID, "("):
		return refuse("topic %s is an unfinished copy: finish that copy first", p.old.Snapshots)
	}

	isMirrored := part.summary.InputID != "" && part.summary.InputID != format.TopicID(p.old.inputs[0].ID) // a mirror may have renamed the input
	p.IsMirrored = p.IsMirrored || isMirrored
	if isMirrored && lastCheckpoint != nil && part.summary.ContinuesTransaction(last) {
		p.warn(part.id, "the mirror has only a part of the last transaction, so the copy ends with the transaction before it, at offset %d of %s",
			lastCheckpoint.Offset, p.old.Snapshots)
		last, tail = lastCheckpoint, nil
		part.omitsLastTransaction = true
	}

	maps.Copy(latest, tail)
	keys := make(map[string]bool)
	for key, v := range latest {
		part.records = append(part.records, v.offset)
		if v.isLive && v.kind.IsState() {
			keys[string(format.OwnerOf([]byte(key)))] = true
		}
		if v.isLive && v.kind == format.KindEntry {
			part.entries++
		}
	}
	part.keys = len(keys)
	slices.Sort(part.records)
	part.last = cluster.CloneSnapshot(last)
	return nil
}

type inputOffset struct {
	input  int
	offset int64
}

// noteSources adds the source offsets of a record to part.sourcesAhead.
func (p *Plan) noteSources(part *partition, r *kgo.Record) {
	alone := snapshotlog.EmptySummary
	alone.Add(r)
	for i, name := range p.old.Inputs {
		part.sourcesAhead[inputOffset{i, alone.Input(i, name).Source}] = true
	}
}

// checkLinks refuses a service that reads a link or a rekeyed topic. All records of such a topic show that.
func (p *Plan) checkLinks(ctx context.Context) error {
	const sampledOffsets = 16 // more than the markers at the end of a log

	readsLink := false
	for _, s := range []side{p.old, p.new} {
		for _, input := range s.inputs {
			for id := range input.Partitions {
				if err := s.Client.ReadTail(ctx, input.Topic, id, sampledOffsets, func(r *kgo.Record) {
					readsLink = readsLink || format.IsWatermarkRecord(r) || format.RekeyedHeader(r) != nil
				}); err != nil {
					return err
				}
			}
		}
	}
	if readsLink {
		return Refusal{commitfields.ErrCopyOfChain}
	}
	return nil
}

// scanNew finds out how far earlier runs have got, and refuses a new topic that has any other records.
func (p *Plan) scanNew(ctx context.Context) error {
	for id := range p.new.snapshots.Partitions {
		var last *kgo.Record
		if err := p.new.Client.ReadStable(ctx, p.new.snapshots, id, 0, func(r *kgo.Record) bool {
			last = r
			return true
		}); err != nil {
			return err
		}
		if last == nil {
			continue
		}

		var source string
		_, err := fmt.Sscanf(string(format.LastHeader(last.Headers, format.InputID)), progressMarker, &source, &p.partitions[id].copiedTo)
		if err != nil || source != format.TopicID(p.old.snapshots.ID) {
			return refuse("topic %s is not empty, and is no unfinished copy of %s: pass a new name as --to-snapshots", p.new.Snapshots, p.old.Snapshots)
		}
	}
	return nil
}

// firstRecord returns the first committed record from an offset on, or nil.
func firstRecord(ctx context.Context, c *cluster.Client, topic kadm.TopicDetail, partition int32, from int64) (first *kgo.Record, err error) {
	err = c.ReadCommittedFrom(ctx, topic, partition, from, func(r *kgo.Record) bool {
		first = r
		return false
	})
	return first, err
}
