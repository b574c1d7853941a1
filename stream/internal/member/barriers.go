package member

import (
	"context"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/deploy/definition"
)

// This file decides which steps the events of a lookup wait for.

// planBarrier returns false if no input of a step waits for a table.
//
// The plan has all steps that lead to the table, also where it is made from a stream. It ends at a step whose offsets can wait for
// event time: events see what that step has emitted, but do not wait for its backlog. A step waits only for earlier ones, and no
// sender waits for its receiver, so the waits have no cycle.
func planBarrier(d definition.Description, s definition.Step) (plan barrier.Plan, ok bool) {
	for _, in := range s.Inputs {
		switch {
		case in.AwaitsTable:
			plan.Events = append(plan.Events, in.Topic)
		case in.IsTable:
			plan.Rows = append(plan.Rows, in.Topic)
			plan.Table = in.From
		}
	}
	if len(plan.Events) == 0 || len(plan.Rows) == 0 {
		return barrier.Plan{}, false
	}

	plan.Upstream = upstreamOf(d, plan.Rows, mayQueueEvents)
	return plan, true
}

// upstreamOf returns the steps that lead to some links, senders first. It does not look beyond a step that it omits.
func upstreamOf(d definition.Description, inputs []string, omits func(definition.Step) bool) (steps []barrier.Step) {
	awaited := slices.Clone(inputs)
	for _, earlier := range slices.Backward(d.Steps) {
		links := slices.DeleteFunc(slices.Clone(earlier.Links), func(link string) bool { return !slices.Contains(awaited, link) })
		if len(links) == 0 || omits(earlier) {
			continue
		}

		step := barrier.Step{Name: earlier.Name, Group: earlier.Group, Inputs: earlier.InputTopics(), Links: links, WorksInPages: earlier.ReadsOnlyRows()}
		steps = slices.Insert(steps, 0, step)
		awaited = append(awaited, step.Inputs...)
	}
	return steps
}

// mayQueueEvents reports whether a step's offsets can stay behind events that wait for their time. A join may have a stored
// layout in time order, whatever its description says.
func mayQueueEvents(s definition.Step) bool {
	sorts := s.InOrder || s.Kind == definition.KindJoin
	return sorts && s.SourceTopic() == "" && !s.ReadsOnlyRows()
}

// addTakeoverChecks sets barrier.Step.IsTakingOver for the steps that read a table's topic. They must have been added to the member.
func (m *Member) addTakeoverChecks(upstream []barrier.Step) {
	for _, s := range m.steps {
		i := slices.IndexFunc(upstream, func(awaited barrier.Step) bool { return awaited.Name == s.Name })
		readsTableTopic := s.SourceTopic() != "" && s.ReadsOnlyRows()
		if i >= 0 && readsTableTopic {
			upstream[i].IsTakingOver = func() bool { return isTakingOver(s.Module.Health()) }
		}
	}
}

func isTakingOver(h persistence.Health) bool {
	isStarting := func(p persistence.PartitionHealth) bool {
		return p.Stage == persistence.StageTakeover || p.Stage == persistence.StageRecovery
	}
	return !h.Joined || slices.ContainsFunc(h.Partitions, isStarting)
}

// awaitedSteps returns the names of the steps that any barrier waits for.
func awaitedSteps(d definition.Description) map[string]bool {
	awaited := make(map[string]bool)
	for _, s := range d.Steps {
		plan, _ := planBarrier(d, s)
		for _, earlier := range plan.Upstream {
			awaited[earlier.Name] = true
		}
	}
	return awaited
}

// awaitSendersOf returns call.Spec.AwaitSenders for a step. That is in no hurry, so it also waits for the steps that queue events.
func (m *Member) awaitSendersOf(s definition.Step) func(context.Context) error {
	senders := upstreamOf(m.job.Description, s.InputTopics(), func(definition.Step) bool { return false })
	if len(senders) == 0 {
		return nil
	}
	return func(ctx context.Context) error { return barrier.Await(ctx, senders, m.newBarrierCluster()) }
}

// committedExpiriesOf returns call.Spec.CommittedExpiries for a step.
func (m *Member) committedExpiriesOf(s definition.Step) func(context.Context) ([]format.Expiry, error) {
	return func(ctx context.Context) (expiries []format.Expiry, _ error) {
		commits, err := m.newBarrierCluster().Commits(ctx, s.Group)
		for _, commit := range commits {
			if metadata, _ := format.ParseMetadata(commit.Metadata); metadata.Grace != nil {
				expiries = append(expiries, metadata.Grace.Expiry)
			}
		}
		return expiries, err
	}
}

// newBarrierCluster returns the cluster as one barrier sees it. A bounded run reads no partition that was added later.
func (m *Member) newBarrierCluster() barrier.Cluster {
	isLink := func(topic string) bool { return definition.IsReserved(m.job.Description.Job, topic) }
	mayGrow := func(topic string) bool { return !m.job.isBounded() && !isLink(topic) }
	return admin.NewBarrierCluster(m.deployment.Client(), m.deployment.Prepared().Partitions, mayGrow)
}
