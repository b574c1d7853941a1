package member

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file tells the balancers what they need to spread the steps over the members, and reports where the brokers
// assign the partitions instead and leave them uneven.

// stepGroups is a member's view of the consumer groups of its steps. It is immutable.
type stepGroups struct {
	steps      []*Step
	deployment *deploy.Deployment // has the partition counts, and the client that asks for the number of members
	log        *slog.Logger
}

// instanceID returns the lowest kgo.InstanceID of the steps, or "" if none has one. StepOptions can give each its own.
func (g stepGroups) instanceID() string {
	var ids []string
	for _, s := range g.steps {
		if id, _ := sealed.Open(s.Module).Client().OptValue(kgo.InstanceID).(string); id != "" {
			ids = append(ids, id)
		}
	}

	if len(ids) == 0 {
		return ""
	}
	return slices.Min(ids)
}

// sizes returns the partition count of each group, by name.
func (g stepGroups) sizes() map[string]int32 {
	prepared := g.deployment.Prepared()
	sizes := make(map[string]int32, len(g.steps))
	for _, s := range g.steps {
		sizes[s.Group] = prepared.Partitions[s.Inputs[0].Topic]
		if s.growthWatcher != nil { // its source can grow
			sizes[s.Group] = max(sizes[s.Group], s.growthWatcher.Known())
		}
	}
	return sizes
}

const (
	shareInterval = time.Minute
	// lastingChecks is the number of consecutive checks that must find the same share. They outlast the session of a crashed member.
	lastingChecks = 3
)

type assignmentShare struct {
	owned      int // the member's partitions, in all steps
	partitions int // those of all members
	smallest   int // the lowest partition count of a step
	members    int // 0 if unknown, or while the groups rebalance
}

// isExcessive reports whether the member has over a quarter more than an even share, in a job with a step that has too few
// partitions for all members.
func (s assignmentShare) isExcessive() bool {
	if s.members <= s.smallest {
		return false
	}

	even := (s.partitions + s.members - 1) / s.members
	return s.owned > even+even/4
}

// watchShare logs a warning if server-side assignment (KIP-848) leaves this member with an excessive share. It blocks until
// it has warned or ctx ends, and returns at once if no warning is possible.
func (g stepGroups) watchShare(ctx context.Context) {
	if len(g.steps) == 1 || !slices.ContainsFunc(g.steps, (*Step).asksForServerSide) {
		return
	}

	var last assignmentShare
	var checks int
	for wait.Sleep(ctx, shareInterval) {
		current := g.currentShare(ctx)
		if current != last {
			checks = 0
		}
		last = current
		checks++

		if checks >= lastingChecks && current.isExcessive() {
			g.log.Warn("the job's partitions are spread unevenly, because under KIP-848 the brokers assign each step independently; "+
				"remove kgo.ServerSideBalancer to use the classic protocol, or give each step at least as many partitions as there are members",
				"owned", current.owned, "partitions", current.partitions, "members", current.members)
			return
		}
	}
}

func (s *Step) asksForServerSide() bool {
	isSet, _ := sealed.Open(s.Module).Client().OptValue(kgo.ServerSideBalancer).(bool)
	return isSet
}

// currentShare returns the member's share. It asks the coordinators for the number of members, and blocks until they respond.
func (g stepGroups) currentShare(ctx context.Context) assignmentShare {
	sizes := g.sizes()
	current := assignmentShare{smallest: int(sizes[g.steps[0].Group])}
	var groups []string
	for _, s := range g.steps {
		size := int(sizes[s.Group])
		current.owned += len(s.Module.Health().Partitions)
		current.partitions += size
		current.smallest = min(current.smallest, size)
		if s.asksForServerSide() {
			groups = append(groups, s.Group)
		}
	}

	if current.owned > 1 { // less is never excessive, so idle members need not ask
		current.members = admin.StableGroupSize(ctx, g.deployment.Client(), groups)
	}
	return current
}
