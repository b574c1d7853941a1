package repartition

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file keeps format.Metadata.Tombstones exact during a move. A state that is ahead of the committed offset leaves a tombstone
// that the replay needs, and a state that returns replaces its tombstone. The next owner renews the needed tombstones, and reports
// a mismatch if it finds fewer than the commit has counted.

// countTombstones updates the claims for the move of some snapshots, and returns the claims that have changed. Their locks must
// commit together with the move.
func (m *Mover) countTombstones(ctx context.Context, snapshots []*kgo.Record) (changed []*claim, err error) {
	deltas := make(map[*claim]int64)
	for _, r := range snapshots {
		move := m.plan.moves[string(r.Key)]
		if from := m.claims[move.partition]; move.sourceOffset >= from.resume.Offset {
			deltas[from]++
		}
		if returns := m.plan.partitions[move.target].sourcesAhead[string(r.Key)].isTombstone; returns {
			deltas[m.claims[move.target]]--
		}
	}

	for c, delta := range deltas {
		if err := m.addTombstones(ctx, c, delta); err != nil {
			return nil, err
		}
		changed = append(changed, c)
	}
	return changed, nil
}

func (m *Mover) addTombstones(ctx context.Context, c *claim, delta int64) error {
	if !c.tombstones.Exist() {
		_, end, err := m.client.OffsetRange(ctx, m.cfg.Snapshots, c.partition)
		if err != nil {
			return err
		}

		count := format.TombstoneCount{Offset: c.resume.Offset, Begun: format.Unknown}
		if m.plan.partitions[c.partition].progress != nil {
			count.Begun = 0 // a state leaves only once its records are listed as finished
		}
		c.tombstones = format.NeededTombstones{Since: time.Now().Unix(), From: end, Counts: []format.TombstoneCount{count}}
	}
	if len(c.tombstones.Counts) == 0 {
		return nil // the range of a commit without counts includes all later tombstones
	}

	count := c.tombstones.Counts[0]
	count.Ahead += delta
	c.tombstones.Counts = []format.TombstoneCount{count}
	if count.Ahead <= 0 {
		c.tombstones = format.NeededTombstones{}
	}
	return nil
}
