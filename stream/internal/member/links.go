package member

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/deploy/definition"
)

// purge deletes processed records from the partitions of the links that this member reads.
func (m *Member) purge(ctx context.Context) error {
	links := m.links()
	var errs []error
	for _, s := range m.steps {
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

			if err := m.purger.Purge(ctx, m.deployment.Client(), link, links[link], served); err != nil {
				errs = append(errs, fmt.Errorf("purging link %s: %w", link, err))
			}
		}
	}
	return errors.Join(errs...)
}

// watchLinks checks the tails of the links until ctx ends, so that their senders know when to repeat their times.
func (m *Member) watchLinks(ctx context.Context) {
	// The first checks are more frequent, because owners change most at the start.
	for pause := time.Duration(0); wait.Sleep(ctx, pause); pause = min(pause+time.Second, admin.TailInterval) {
		links := m.links()

		// No tail is needed where the senders repeat no time, or are so few that they all repeat it in each turn.
		maps.DeleteFunc(links, func(_ string, l admin.Link) bool { return l.Untimed || l.Senders <= link.TurnSize })
		m.linkTails.Check(ctx, m.deployment.Client(), links)
	}
}

// links describes the job's links as they are now, by topic.
func (m *Member) links() map[string]admin.Link {
	prepared := m.deployment.Prepared()
	senders := make(map[string]int) // how many partitions write each link
	links := make(map[string]admin.Link)

	// Senders come before their receivers, so one pass suffices.
	for _, s := range m.steps {
		for _, topic := range s.Links {
			senders[topic] = max(int(prepared.Partitions[s.StateTopic]), s.Module.Placement().Partitions()) // a source can grow
		}
		for _, in := range s.Inputs {
			if in.From != "" {
				links[in.Topic] = admin.Link{
					Senders: senders[in.Topic], Group: s.Group, Untimed: in.IsTable,
					HasPacks: prepared.Format >= definition.Format2, Bounded: m.job.Description.Bounded,
					Expires: m.job.Description.LinkRetention > 0,
				}
			}
		}
	}
	return links
}
