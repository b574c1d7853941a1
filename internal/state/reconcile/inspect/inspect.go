// Package inspect runs the consistency checks of a takeover from outside the group. It only reads.
package inspect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// Service names what to inspect.
type Service struct {
	Client       *kgo.Client // any client of the cluster that is not consuming
	Group        string
	Input        string // the primary input; secondary inputs are found in the stored data
	Snapshots    string
	StallTimeout time.Duration // how long the scan of a partition may make no progress; one minute by default
}

// Result is what a takeover of one partition would find.
type Result struct {
	reconcile.Agreement                      // of the primary input
	Findings            []reconcile.Finding  // of all inputs; empty if the partition is consistent
	Scan                snapshotlog.Progress // counts the records of collections too
	HasLostCommit       bool                 // see reconcile.Plan; the next takeover repairs that, unless a command has committed first
}

// Inspect checks the given partitions, or else all, one at a time, and reads all their snapshots. With an error, it returns the
// results so far. A running service can change the data during the check, so trust a finding only if a second call reports it too.
func (s Service) Inspect(ctx context.Context, partitions ...int32) ([]Result, error) {
	listed, err := kadm.NewClient(s.Client).ListTopics(kadm.WithAuthorizedOps(ctx), s.Input, s.Snapshots) // WithAuthorizedOps bypasses kgo's metadata cache
	if err != nil {
		return nil, fmt.Errorf("persistence: inspecting %s and %s: %w", s.Input, s.Snapshots, err)
	}
	for _, name := range []string{s.Input, s.Snapshots} {
		if err := listed[name].Err; err != nil {
			return nil, fmt.Errorf("persistence: inspecting topic %s: %w", name, err)
		}
	}
	if len(partitions) == 0 {
		partitions = listed[s.Input].Partitions.Numbers()
	}
	snapshotTopic := wire.Topic{Name: s.Snapshots, ID: listed[s.Snapshots].ID}
	checkpoints := NewCheckpoints(s.Client)
	used := min(len(listed[s.Input].Partitions), len(listed[s.Snapshots].Partitions)) // no key moves unless the input grows
	var found []Result
	for _, id := range partitions {
		result, err := s.inspectPartition(ctx, listed[s.Input], snapshotTopic, checkpoints, used, id)
		if err != nil {
			return found, fmt.Errorf("persistence: inspecting partition %d of %s and %s: %w", id, s.Input, s.Snapshots, err)
		}
		found = append(found, result)
	}
	return found, nil
}

func (s Service) inspectPartition(ctx context.Context, in kadm.TopicDetail, snapshots wire.Topic, checkpoints *Checkpoints,
	snapshotPartitions int, partition int32) (Result, error) {
	input := wire.Topic{Name: s.Input, ID: in.ID}
	facts := reconcile.Facts{Input: input.Name, InputID: format.TopicID(input.ID), SnapshotTopic: snapshots.Name, Partition: partition, SnapshotID: format.TopicID(snapshots.ID)}
	list := wire.NewLister(s.Client)
	var err error
	if facts.Committed, err = wire.StableOffset(ctx, s.Client, s.Group, input, partition); err != nil {
		return Result{}, err
	}
	meta, _ := format.ParseMetadata(facts.Committed.Metadata)
	if err := meta.CheckFormat(); err != nil {
		return Result{}, fmt.Errorf("%w: %w", errdefs.ErrSnapshotFormat, err)
	}
	if meta.Primary != "" {
		return Result{}, fmt.Errorf("this topic is a secondary input; inspect the primary input, %s", meta.Primary)
	}
	if facts.Snapshots, err = wire.ReadSpan(ctx, list, snapshots.Name, partition); err != nil {
		return Result{}, err
	}
	if err := LookUpGrowth(ctx, wire.NewCommittedOffsets(s.Client, s.Group, input), checkpoints, snapshotPartitions, &facts); err != nil {
		return Result{}, err
	}
	r := s.newReader(snapshots, partition)
	summary, err := r.Scan(ctx, facts.Snapshots.End)
	if err != nil {
		return Result{}, err
	}
	if err := summary.Kinds.Unknown; err != nil {
		return Result{}, fmt.Errorf("%w: %w", errdefs.ErrSnapshotFormat, err)
	}
	facts.Scanned = &summary
	if err := topics.CheckPrimary([]wire.Topic{input}, summary, false); err != nil {
		return Result{}, err
	}
	if facts.Secondary, err = s.secondaryInputs(ctx, list, facts); err != nil {
		return Result{}, err
	}
	// Read the bounds again. The log end recorded in the commit includes the transaction's marker, which
	// may have been written after the first read. The scan has waited for that marker.
	if facts.Snapshots, err = wire.ReadSpan(ctx, list, snapshots.Name, partition); err != nil {
		return Result{}, err
	}
	if err = CheckMarkers(ctx, s.Client, snapshots, &facts); err != nil {
		return Result{}, err
	}
	// Read the input's bounds after the snapshots, so that they include every source offset seen.
	if facts.InputLog, err = wire.ReadSpan(ctx, list, input.Name, partition); err != nil {
		return Result{}, err
	}
	if facts.InputLog, err = topics.LimitToTruncation(ctx, s.Client, in.Partitions[partition], facts.InputLog, facts.Committed); err != nil {
		return Result{}, err
	}

	facts.SkipsFinished = meta.Progress != ""                                         // the next owner presumably uses the same API
	alwaysFail := func(reconcile.Mismatch) reconcile.Choice { return reconcile.Fail } // so that no repair hides a later finding
	plan := reconcile.Decide(facts, alwaysFail)
	if query := plan.NeedTombstones; query != nil {
		const unknownRetention = math.MaxInt64 // reading the setting would need another ACL
		if facts.Tombstones, err = ReadTombstones(ctx, r, *query, unknownRetention); err != nil {
			return Result{}, err
		}
		plan = reconcile.Decide(facts, alwaysFail)
	}

	findings, err := s.confirmExpiry(ctx, input, facts, plan.Findings)
	if err != nil {
		return Result{}, err
	}

	// A running service commits during the scan.
	if plan.HasLostCommit {
		current, err := wire.StableOffset(ctx, s.Client, s.Group, input, partition)
		if err != nil {
			return Result{}, err
		}
		plan.HasLostCommit = current == facts.Committed
	}
	return Result{facts.Agreement(), findings, r.Info, plan.HasLostCommit}, nil
}

const scanFetchBytes = 10 << 20

func (s Service) newReader(snapshots wire.Topic, partition int32) *snapshotlog.Reader {
	return &snapshotlog.Reader{
		Client:       s.Client,
		List:         wire.NewLister(s.Client),
		Topic:        snapshots,
		Partition:    partition,
		StallTimeout: cmp.Or(s.StallTimeout, time.Minute),
		FetchBytes:   func(int) int32 { return scanFetchBytes },
		Log:          slog.New(slog.DiscardHandler),
		Hooks:        snapshotlog.Hooks{Stalled: stalledError},
		OnUpdate:     func(*snapshotlog.Progress) {},
	}
}

func stalledError(facts diagnose.Facts, position int64, stalled time.Duration, cause error) error {
	d := diagnose.ExplainStall(facts)
	summary := fmt.Errorf("the scan made no progress at offset %d for %v (%v)", position, stalled.Round(time.Millisecond), d.Condition)
	return errors.Join(summary, cause, errors.New(d.String())) // d is last, because it may end in a command to copy
}

// confirmExpiry removes TombstonesExpired from the findings if an owner has committed during the inspection. That owner may have
// created deleted keys again, so the counts of the earlier commit no longer describe the log.
func (s Service) confirmExpiry(ctx context.Context, input wire.Topic, facts reconcile.Facts, findings []reconcile.Finding) ([]reconcile.Finding, error) {
	isExpiry := func(f reconcile.Finding) bool { return f.Mismatch == reconcile.TombstonesExpired }
	if !slices.ContainsFunc(findings, isExpiry) {
		return findings, nil
	}

	current, err := wire.StableOffset(ctx, s.Client, s.Group, input, facts.Partition)
	if err != nil {
		return nil, err
	}
	if current == facts.Committed {
		return findings, nil
	}
	return slices.DeleteFunc(findings, isExpiry), nil
}

// secondaryInputs looks up the secondary inputs that the last commit names or, without a commit of this
// library, the newest snapshots.
func (s Service) secondaryInputs(ctx context.Context, list wire.Lister, facts reconcile.Facts) (all []reconcile.InputFacts, err error) {
	meta, byLibrary := format.ParseMetadata(facts.Committed.Metadata)
	names := meta.Secondary
	if !byLibrary {
		names = slices.Sorted(maps.Keys(facts.Scanned.NewestSecondary))
	}
	for _, name := range names {
		listed, err := kadm.NewClient(s.Client).ListTopics(kadm.WithAuthorizedOps(ctx), name) // WithAuthorizedOps bypasses kgo's metadata cache
		if err = cmp.Or(err, listed[name].Err); err != nil {
			return nil, fmt.Errorf("secondary input %s: %w", name, err)
		}
		topic := listed[name]
		in := reconcile.InputFacts{Input: name, InputID: format.TopicID(topic.ID)}
		if in.Committed, err = wire.StableOffset(ctx, s.Client, s.Group, wire.Topic{Name: name, ID: topic.ID}, facts.Partition); err != nil {
			return nil, err
		}
		if in.InputLog, err = wire.ReadSpan(ctx, list, name, facts.Partition); err != nil {
			return nil, err
		}
		if in.InputLog, err = topics.LimitToTruncation(ctx, s.Client, topic.Partitions[facts.Partition], in.InputLog, in.Committed); err != nil {
			return nil, err
		}
		all = append(all, in)
	}
	return all, nil
}
