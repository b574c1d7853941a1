package member

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file decides which earlier steps a member waits for: before the events of a lookup, before a step drops old state, before
// a backfill, and in CatchUp. Package barrier does the waiting.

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

// backfillOf returns nothing before the start has ended.
func (m *Member) backfillOf(step string) definition.Backfill {
	return m.deployment.Prepared().Backfills[step]
}

// configureBackfill gives a step's flow the callbacks with which it looks up its requested backfills, and
// waits for the backfills of upstream steps.
func (m *Member) configureBackfill(spec *call.Spec, s definition.Step) {
	spec.BackfillPlan = func() call.BackfillPlan {
		b := m.backfillOf(s.Name)
		postpones := m.deployment.Prepared().Postpones
		return call.BackfillPlan{
			Recomputed: b.Recomputed, Resent: b.Resent, Revised: b.Revised,
			LastRevision: b.LastRevision(postpones), Postpones: postpones,
		}
	}

	spec.AwaitEarlierBackfills = func(ctx context.Context) error {
		earlier := m.upstreamBackfills(s)
		if len(earlier) == 0 {
			return nil
		}

		own := barrier.Step{Name: s.Name, Group: s.Group, Inputs: s.InputTopics()}
		steps := append(earlier, own)
		if err := barrier.Await(ctx, steps, m.newBarrierCluster()); err != nil || s.Kind != definition.KindTableJoin {
			return err
		}

		// A left row that has left its foreign key during that wait never gets that key's right row in the new schema. A
		// second wait lets the move arrive.
		return barrier.Await(ctx, steps, m.newBarrierCluster())
	}
}

// upstreamBackfills returns the steps whose backfills can change the rows of s, and the steps that pass those changes on. It leaves out
// the events that lead to those steps, because one event that is retried would hold up the backfill of all keys.
func (m *Member) upstreamBackfills(s definition.Step) (earlier []barrier.Step) {
	if !s.DerivesFromTables() {
		return nil
	}

	tableLinks := s.InputTopics()
	var senders []barrier.Step
	for _, step := range slices.Backward(upstreamOf(m.job.Description, tableLinks, mayQueueEvents)) {
		if !overlap(step.Links, tableLinks) {
			continue
		}

		described, _ := m.job.Description.Step(step.Name)
		if described.DerivesFromTables() {
			tableLinks = append(tableLinks, step.Inputs...)
		}
		step.SkipsOffsets = !described.DerivesFromTables() && !described.ReadsRowsFrom(described.SourceTopic())
		senders = slices.Insert(senders, 0, step)
	}
	m.addBackfillWaits(senders)

	var changedLinks []string
	for _, step := range senders {
		if step.Backfill() > 0 || overlap(step.Inputs, changedLinks) {
			earlier = append(earlier, step)
			changedLinks = append(changedLinks, step.Links...)
		}
	}
	return earlier
}

func overlap(a, b []string) bool {
	return slices.ContainsFunc(a, func(topic string) bool { return slices.Contains(b, topic) })
}

// addBackfillWaits makes a barrier wait for all backfills that concern the rows in the awaited links.
func (m *Member) addBackfillWaits(steps []barrier.Step) {
	m.addBackfillWaitsUpTo(steps, func() int { return math.MaxInt })
}

// addFirstBackfillWaits is addBackfillWaits without the deploys since the last of those links was added.
func (m *Member) addFirstBackfillWaits(steps []barrier.Step) {
	m.addBackfillWaitsUpTo(steps, func() (added int) {
		for _, s := range steps {
			for _, link := range s.Links {
				added = max(added, m.backfillOf(s.Name).Added[link])
			}
		}
		return added
	})
}

// addBackfillWaitsUpTo sets barrier.Step.Backfill. The numbers are known only once the start has ended, and then stay the same.
func (m *Member) addBackfillWaitsUpTo(steps []barrier.Step, limit func() int) {
	for i, s := range steps {
		steps[i].Backfill = sync.OnceValue(func() int { return m.backfillOf(s.Name).LastFor(s.Links, limit()) })
	}
}

// CatchUp blocks until the job has processed what its sources have now, or until ctx ends or the member stops. It
// does not wait for the steps that queue events for their time.
func (m *Member) CatchUp(ctx context.Context) error {
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-m.done:
			cancel()
		case <-waiting.Done():
		}
	}()

	select {
	case <-m.started:
		if barrier.Await(waiting, m.allBarrierSteps(), m.newBarrierCluster()) == nil {
			return nil
		}
	case <-waiting.Done():
	}

	if ctx.Err() != nil {
		return m.job.wrap(fmt.Errorf("waiting for it to catch up: %w", ctx.Err()))
	}
	stopped := fmt.Errorf("the member has stopped before the job had caught up: %w", persistence.ErrClosed)
	return errors.Join(m.job.wrap(stopped), m.Health().Err)
}

// allBarrierSteps returns the steps whose offsets do not wait for event time.
func (m *Member) allBarrierSteps() (steps []barrier.Step) {
	for _, s := range m.job.Description.Steps {
		if !mayQueueEvents(s) {
			last := m.backfillOf(s.Name).Last()
			steps = append(steps, barrier.Step{Name: s.Name, Group: s.Group, Inputs: s.InputTopics(), Links: s.Links, Backfill: func() int { return last }})
		}
	}

	m.addTakeoverChecks(steps)
	return steps
}
