package member

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// linkKeeper purges a job's links and watches their tails, for one member.
type linkKeeper struct {
	// New sets these, and they do not change afterward.
	description definition.Description
	deployment  *deploy.Deployment
	steps       []*Step

	purger admin.Purger // only the goroutine that calls purge uses it
	tails  admin.Tails  // watch updates it, and the steps' flows read it; it has its own lock
}

// purge deletes processed records from the partitions of the links that this member reads.
func (k *linkKeeper) purge(ctx context.Context) error {
	links := k.describe()
	var errs []error
	for _, s := range k.steps {
		for _, link := range s.InputLinks() {
			// Only a takeover proves that the group's offsets refer to the present topic.
			var served []int32
			for _, p := range s.Module.Health().Partitions {
				if p.Stage == persistence.StageServing {
					served = append(served, p.Partition)
				}
			}
			if len(served) == 0 {
				continue
			}

			if err := k.purger.Purge(ctx, k.deployment.Client(), link, links[link], served); err != nil {
				errs = append(errs, fmt.Errorf("purging link %s: %w", link, err))
			}
		}
	}
	return errors.Join(errs...)
}

// watch checks the tails of the links until ctx ends, so that their senders know when to repeat their times.
func (k *linkKeeper) watch(ctx context.Context) {
	// The first checks are more frequent, because owners change most at the start.
	for pause := time.Duration(0); wait.Sleep(ctx, pause); pause = min(pause+time.Second, admin.TailInterval) {
		links := k.describe()

		// No tail is needed where the senders repeat no time, or are so few that they all repeat it in each turn.
		maps.DeleteFunc(links, func(_ string, l admin.Link) bool { return l.Untimed || l.Senders <= link.TurnSize })
		k.tails.Check(ctx, k.deployment.Client(), links)
	}
}

// describe returns the job's links as they are now, by topic.
func (k *linkKeeper) describe() map[string]admin.Link {
	prepared := k.deployment.Prepared()
	senders := make(map[string]int) // how many partitions write each link
	links := make(map[string]admin.Link)

	// Senders come before their receivers, so one pass suffices.
	for _, s := range k.steps {
		for _, topic := range s.Links {
			senders[topic] = max(int(prepared.Partitions[s.StateTopic]), sealed.Open(s.Module).Placement().Partitions()) // a source can grow
		}
		for _, in := range s.Inputs {
			if in.From != "" {
				links[in.Topic] = admin.Link{
					Senders: senders[in.Topic], Group: s.Group, Untimed: in.IsTable,
					Bounded: k.description.Bounded, Expires: k.description.LinkRetention > 0,
				}
			}
		}
	}
	return links
}
