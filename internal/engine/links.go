package engine

import (
	"context"
	"errors"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// This file is where a flow's commits meet its links and rekeyed topics.

// addAnnouncements adds the watermark records that are due to a transaction that is otherwise complete, and is not a tick's.
func (c *commit) addAnnouncements() {
	d := c.d
	if d.links == nil {
		return
	}
	if c.Final {
		d.links.StopThrottling() // the partition may have no owner soon
	}
	c.announcedPartitions = chain.PartitionCount(d.placement)
	c.Outputs = d.links.Next(c.linkProgress(), c.Emitted(), d.placement, d.f.clock.Now())
}

// reviseAnnouncements replaces the watermark records of a transaction from which rejected writes were removed.
func (c *commit) reviseAnnouncements() {
	if len(c.Outputs) > 0 {
		c.d.links.Announcer.Withdraw()
		c.addAnnouncements()
	}
}

// confirmPartitionCount checks the input's partition count before a transaction announces a time to its links, and
// rebuilds the watermark records if the count has changed. An announcement must count every partition that
// existed when its events were written. Otherwise the receivers would not wait for a newly added partition.
func (c *commit) confirmPartitionCount(ctx context.Context) error {
	hasAnnouncements := c.announcedPartitions > 0 && len(c.Outputs) > 0
	mayAnnounceInEvents := c.announcedPartitions == 1 && !c.Empty()
	if !hasAnnouncements && !mayAnnounceInEvents {
		return nil
	}

	if err := c.d.p.AwaitPartitionCount(ctx); err != nil {
		return err
	}
	if chain.PartitionCount(c.d.placement) != c.announcedPartitions {
		c.reviseAnnouncements()
	}
	return nil
}

// linkProgress reads the timers after the offsets were chosen, so they include all that the events up to there have set.
func (c *commit) linkProgress() *chain.Progress {
	d := c.d
	progress := &chain.Progress{Partition: d.p, Through: c.offsets.LastRecords, Watermark: c.offsets.Watermark, Timers: d.earliestUncollectedTimer}
	if d.dispatcher.IsIdle() {
		progress.Idle = d.f.spec.IdleTimeout
	}
	return progress
}

// apply commits a batch in the form that its links need. A persistence.RefusedError has the indexes of the given outputs.
func (c *commit) apply(ctx context.Context, b persistence.Batch) error {
	d := c.d
	if d.links == nil {
		return d.p.Apply(ctx, b)
	}
	if c.isAtomic || chain.PartitionCount(d.placement) > 1 {
		return c.applyPacked(ctx, b)
	}

	// The events of a flow with one partition announce their own time.
	return applyUnpacked(b, func(b persistence.Batch) error {
		d.links.Announcer.AnnounceInEvents(c.linkProgress(), b.Outputs)
		return c.applyPacked(ctx, b)
	})
}

// applyUnpacked expands each unrouted pack (an output with several events) into one record per event, and
// passes the batch to apply. It translates the indexes in a persistence.RefusedError back to b.Outputs, so a
// refused event is reported as its pack.
func applyUnpacked(b persistence.Batch, apply func(persistence.Batch) error) error {
	var outputIndexes []int
	b.Outputs, outputIndexes = pack.ExpandUnrouted(b.Outputs)
	err := apply(b)

	if refused, ok := errors.AsType[*persistence.RefusedError](err); ok && outputIndexes != nil {
		for i, reason := range refused.Records {
			if reason.Output >= 0 { // otherwise it is a snapshot
				refused.Records[i].Output = outputIndexes[reason.Output]
			}
		}
	}
	return err
}

// applyPacked commits a batch. If the links carry packs (records that hold many events), it packs the outputs
// first, and if a pack is refused, it tries again with one record per event. The indexes in a
// persistence.RefusedError refer to b.Outputs.
func (c *commit) applyPacked(ctx context.Context, b persistence.Batch) error {
	d := c.d
	if d.packer == nil {
		return applyUnpacked(b, func(b persistence.Batch) error { return d.p.Apply(ctx, b) })
	}

	packed := b
	packed.Outputs = d.packer.Pack(b.Outputs)
	err := d.p.Apply(ctx, packed)
	refused, ok := errors.AsType[*persistence.RefusedError](err)
	if !ok {
		return err
	}

	// Translate the indexes in the packed batch to those in the given one.
	refusesPack := false
	for i, reason := range refused.Records {
		if reason.Output < 0 { // a snapshot
			continue
		}
		r := packed.Outputs[reason.Output]
		refused.Records[i].Output = slices.Index(b.Outputs, r)
		if refused.Records[i].Output < 0 { // it is a pack, so the link's later ones may have to be smaller
			d.packer.ShrinkAfterRefusal(r, reason)
			refusesPack = true
		}
	}
	if !refusesPack {
		return err
	}

	// Only single records show whether an event is at fault, and which.
	return applyUnpacked(b, func(b persistence.Batch) error {
		d.packer.PinPartitions(b.Outputs)
		return d.p.Apply(ctx, b)
	})
}
