package deploy

import (
	"context"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file keeps a step whose state is older than its links from sending events again. It looks up the facts, and
// reconcile.SentRecords decides.

// senderCheck compares the state topic of one step with its links.
type senderCheck struct {
	d          *Deployment
	step       definition.Step
	partitions map[string]int32 // of the topics that exist
	isReplaced bool             // the state topic is not the one in the stored definition
}

// run fails if a partition's stored state is older than the events that the partition has sent to its links.
// It checks only the partitions that isSuspect selects by their number and the metadata of their commit.
func (c senderCheck) run(ctx context.Context, isSuspect func(partition int32, metadata string) bool) error {
	count := c.partitions[c.step.StateTopic]
	links := slices.DeleteFunc(slices.Clone(c.step.Links), func(link string) bool { return c.partitions[link] == 0 })

	// Before its topics exist, the step has sent nothing.
	if count == 0 || len(links) == 0 {
		return nil
	}

	_, commits, err := admin.PrimaryCommits(ctx, c.d.client, c.step.Group, c.step.InputTopics())
	if err != nil {
		return err
	}
	var suspected []int32
	for p := range count {
		if isSuspect(p, commits[p].Metadata) {
			suspected = append(suspected, p)
		}
	}
	if len(suspected) == 0 {
		return nil
	}

	links, err = admin.EverWritten(ctx, c.d.client, links...)
	if err != nil || len(links) == 0 {
		return err
	}
	stale, err := c.findStale(ctx, suspected, commits, links)
	if err != nil || len(stale) == 0 {
		return err
	}

	// The finding is tolerated briefly, because another member may have begun to run a partition while the links were read.
	return admin.Waitf(propagationTimeout, "step %q: the partitions %v of topic %s are older than what the step has sent to %q, "+
		"so later steps would count events twice; %s; %s; %s",
		c.step.Name, stale, c.step.StateTopic, links, errdefs.MirrorAdvice, c.remedy(), SeeRecovery)
}

// findStale returns those of the suspected partitions that would send events again.
func (c senderCheck) findStale(ctx context.Context, suspected []int32, commits map[int32]kadm.OffsetResponse, links []string) ([]int32, error) {
	all, err := c.readSenders(ctx, commits)
	if err != nil {
		return nil, err
	}
	suspects := slices.DeleteFunc(all, func(s reconcile.Sender) bool {
		return !slices.Contains(suspected, s.Partition) || !s.CanBeChecked()
	})
	if len(suspects) == 0 {
		return nil, nil
	}

	sent, err := c.readLinks(ctx, suspects, links)
	if err != nil {
		return nil, err
	}
	all, err = c.readSenders(ctx, commits) // again, to account for the events that running partitions have just sent
	if err != nil {
		return nil, err
	}

	var stale []int32
	for _, s := range suspects {
		if sent.WouldRepeat(s, all) {
			stale = append(stale, s.Partition)
		}
	}
	return stale, nil
}

// readSenders reads the end of each partition of the state topic.
func (c senderCheck) readSenders(ctx context.Context, commits map[int32]kadm.OffsetResponse) ([]reconcile.Sender, error) {
	all := make([]reconcile.Sender, c.partitions[c.step.StateTopic])
	for i := range all {
		p := int32(i)
		all[p] = reconcile.Sender{Partition: p, HasNoState: c.step.Kind == definition.KindSource, IsFromBackup: c.isReplaced}
		all[p].Commit = wire.Commit{Offset: offsets.NoPosition}
		if commit, found := commits[p]; found {
			all[p].Commit = wire.Commit{Offset: commit.At, Metadata: commit.Metadata}
		}

		if err := admin.ReadBack(ctx, c.d.client, c.step.StateTopic, p, all[p].AddStored); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// readLinks returns what the step has sent to its links. It reads each link backward until it can judge the
// suspects, which are the partitions whose state may be outdated. If a suspect has lost its log, readLinks
// first waits for open transactions, which can hide committed records.
func (c senderCheck) readLinks(ctx context.Context, suspects []reconcile.Sender, links []string) (*reconcile.SentRecords, error) {
	producers, err := admin.Producers(ctx, c.d.client, c.step.Group, c.partitions[c.step.StateTopic])
	if err != nil {
		return nil, err
	}

	sent := reconcile.NewSentRecords(suspects, producers)
	hasLostLog := slices.ContainsFunc(suspects, func(s reconcile.Sender) bool { return s.HasLostLog() })
	for _, link := range links {
		for p := range c.partitions[link] {
			if hasLostLog {
				if err := c.awaitTransactions(ctx, link, p); err != nil {
					return nil, err
				}
			}
			if err := c.readLink(ctx, sent, link, p); err != nil {
				return nil, err
			}
		}
	}
	return sent, nil
}

// awaitTransactions blocks until the transactions that are open in a partition of a link have ended. That of a crashed member
// hides the committed records behind it.
func (c senderCheck) awaitTransactions(ctx context.Context, link string, partition int32) error {
	first, err := admin.Bounds(ctx, c.d.client, link, partition)
	if err != nil || first.Stable >= first.End {
		return err
	}
	c.d.log.Info("waiting for an open transaction, to compare a step's state with its link", "step", c.step.Name, "link", link, "partition", partition)

	check := func() error {
		log, err := admin.Bounds(ctx, c.d.client, link, partition)
		if err != nil || log.Stable >= first.End {
			return err
		}
		return admin.Waitf(admin.StartTimeout, "partition %d of link %s has an open transaction; run fencectl doctor", partition, link)
	}
	err = admin.Await(ctx, check, func(string) {}) // the wait is logged above
	if errdefs.IsNonRetriable(err) {
		return admin.Refusef("%w", err) // or the caller's Await would wait as long again
	}
	return err
}

func (c senderCheck) readLink(ctx context.Context, sent *reconcile.SentRecords, link string, partition int32) error {
	var oldest *kgo.Record
	needsMore := true
	err := admin.ReadBack(ctx, c.d.client, link, partition, func(r *kgo.Record) bool {
		oldest = r
		needsMore = sent.Add(r)
		return needsMore
	})
	if err != nil || !needsMore {
		return err
	}

	// The partition had too few records to decide. If it was purged, the deleted ones count as evidence too.
	log, err := admin.Bounds(ctx, c.d.client, link, partition)
	if err != nil {
		return err
	}
	areHidden := oldest == nil && log.Stable < log.End // by an open transaction
	if log.Start > 0 && !areHidden {
		sent.AddPurge(oldest)
	}
	return nil
}

// remedy says how to continue with exact results.
func (c senderCheck) remedy() string {
	newJob := c.d.description.NewJobRemedy()
	if c.step.Kind == definition.KindSource {
		return fmt.Sprintf("stop all members, delete that topic, and set the offsets of group %s to the first events that were not processed, or %s",
			c.step.Group, newJob)
	}
	return "restore a copy that was taken after the step last ran, or " + newJob
}
