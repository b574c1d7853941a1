package persistence

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wire"
)

// Inspection is what Inspect found about one partition.
type Inspection struct {
	// Agreement describes the primary input.
	Agreement
	// Mismatches are what a takeover would find now, in any input; none if all agree.
	Mismatches []Mismatch
	// Errors has the details of each element of Mismatches, including its input.
	Errors []*MismatchError
	// Snapshots says what was read.
	Snapshots Recovered
}

// Inspector compares a group's committed offsets with the snapshots and the input log as a takeover
// does, without being a member.
type Inspector struct {
	Client    *kgo.Client // any of the cluster that consumes nothing; the caller closes it
	Group     string
	Input     string // topic; the primary one (Partition.Topic): secondary inputs are found in the stored data
	Snapshots string // topic
	// Partitions are those to look at; the default is all of the input.
	Partitions []int32
	// StallTimeout is how long a partition's snapshots are read without progress; the default is
	// that of RecoveryStallTimeout.
	StallTimeout time.Duration
}

// Inspect looks at one partition after another, and reads all snapshots for it. It changes
// nothing and joins no group. What it finds of a running service may be outdated at once, so that
// a mismatch counts only if it is there again the next time. It blocks until everything is read.
// ACLs: Read on the snapshot topic, Describe on the input topics and the group.
//
// The error is about the look-ups: the topics and the group, or a *RecoveryStalledError. What was
// found before it is returned, too.
func (i Inspector) Inspect(ctx context.Context) ([]Inspection, error) {
	if i.Client == nil || i.Group == "" || i.Input == "" || i.Snapshots == "" || i.StallTimeout < 0 {
		return nil, fmt.Errorf("persistence: Inspector: a Client, Group, Input and Snapshots are required, and no StallTimeout below 0; they are %t, %q, %q, %q and %v",
			i.Client != nil, i.Group, i.Input, i.Snapshots, i.StallTimeout)
	}
	listed, err := kadm.NewClient(i.Client).ListTopics(kadm.WithAuthorizedOps(ctx), i.Input, i.Snapshots) // past kgo's cache
	if err != nil {
		return nil, fmt.Errorf("persistence: inspecting %s and %s: %w", i.Input, i.Snapshots, err)
	}
	for _, name := range []string{i.Input, i.Snapshots} {
		if err := listed[name].Err; err != nil {
			return nil, fmt.Errorf("persistence: inspecting topic %s: %w", name, err)
		}
	}
	partitions := i.Partitions
	if len(partitions) == 0 {
		partitions = listed[i.Input].Partitions.Numbers()
	}
	state := wire.Topic{Name: i.Snapshots, ID: listed[i.Snapshots].ID}
	var found []Inspection
	for _, id := range partitions {
		one, err := i.partition(ctx, listed[i.Input], state, id)
		if err != nil {
			return found, fmt.Errorf("persistence: inspecting partition %d of %s and %s: %w", id, i.Input, i.Snapshots, err)
		}
		found = append(found, one)
	}
	return found, nil
}

// Inspect is Inspector.Inspect with defaults, for all partitions or those given.
func Inspect(ctx context.Context, cl *kgo.Client, group, input, snapshots string, partitions ...int32) ([]Inspection, error) {
	return Inspector{Client: cl, Group: group, Input: input, Snapshots: snapshots, Partitions: partitions}.Inspect(ctx)
}

func (i Inspector) partition(ctx context.Context, in kadm.TopicDetail, snapshots wire.Topic, partition int32) (Inspection, error) {
	input := wire.Topic{Name: i.Input, ID: in.ID}
	facts := takeoverFacts{inputFacts: inputFacts{input: input.Name, inputID: format.TopicID(input.ID)}, snapshotTopic: snapshots.Name, partition: partition, snapshotID: format.TopicID(snapshots.ID)}
	list := wire.NewLister(i.Client)
	var err error
	if facts.committed, err = wire.StableOffset(ctx, i.Client, i.Group, input, partition); err != nil {
		return Inspection{}, err
	}
	if meta, _ := format.ParseMetadata(facts.committed.Metadata); meta.First != "" {
		return Inspection{}, fmt.Errorf("the snapshots count their events by another input: inspect them with that, %s", meta.First)
	}
	if facts.snapshots, err = wire.ReadSpan(ctx, list, snapshots.Name, partition); err != nil {
		return Inspection{}, err
	}
	r := newReading(i.Client, snapshots, partition, i.StallTimeout, slog.New(slog.DiscardHandler))
	seen, err := r.Scan(ctx, facts.snapshots.End)
	if err != nil {
		return Inspection{}, err
	}
	facts.scanned = &seen
	if err := topics.CheckPrimary([]wire.Topic{input}, seen, false); err != nil {
		return Inspection{}, err
	}
	if facts.further, err = i.secondaryInputs(ctx, list, facts); err != nil {
		return Inspection{}, err
	}
	// Once more, since the commit vouches for its transaction's marker, which a broker
	// may have written after it answered: all that was open is over now.
	if facts.snapshots, err = wire.ReadSpan(ctx, list, snapshots.Name, partition); err != nil {
		return Inspection{}, err
	}
	// After the snapshots: their sources were in the input log before them.
	if facts.inputLog, err = wire.ReadSpan(ctx, list, input.Name, partition); err != nil {
		return Inspection{}, err
	}
	facts.inputLog = topics.CutBelow(ctx, i.Client, in.Partitions[partition], facts.inputLog, facts.committed)
	found := Inspection{Agreement: facts.checks()[0].Agreement, Snapshots: Recovered(r.Info)}
	for _, f := range reconcile(facts, mistrust).findings {
		found.Mismatches, found.Errors = append(found.Mismatches, f.Mismatch), append(found.Errors, f.MismatchError)
	}
	return found, nil
}

// secondaryInputs looks up the secondary inputs that the last commit names or, without a commit of this
// library, the newest snapshots.
func (i Inspector) secondaryInputs(ctx context.Context, list wire.Lister, facts takeoverFacts) (all []inputFacts, err error) {
	meta, ours := format.ParseMetadata(facts.committed.Metadata)
	names := meta.Further
	if !ours {
		names = slices.Sorted(maps.Keys(facts.scanned.Newest))
	}
	for _, name := range names {
		listed, err := kadm.NewClient(i.Client).ListTopics(kadm.WithAuthorizedOps(ctx), name) // past kgo's cache
		if err = cmp.Or(err, listed[name].Err); err != nil {
			return nil, fmt.Errorf("secondary input %s: %w", name, err)
		}
		topic := listed[name]
		in := inputFacts{input: name, inputID: format.TopicID(topic.ID)}
		if in.committed, err = wire.StableOffset(ctx, i.Client, i.Group, wire.Topic{Name: name, ID: topic.ID}, facts.partition); err != nil {
			return nil, err
		}
		if in.inputLog, err = wire.ReadSpan(ctx, list, name, facts.partition); err != nil {
			return nil, err
		}
		in.inputLog = topics.CutBelow(ctx, i.Client, topic.Partitions[facts.partition], in.inputLog, in.committed)
		all = append(all, in)
	}
	return all, nil
}

// mistrust leaves no mismatch out.
func mistrust(Mismatch) Choice { return Fail }
