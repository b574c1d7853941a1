package engine

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/link"
)

// startLinks checks the flow's links and rekeyed topics, and prepares the announcements to them.
func (d *driver) startLinks(ctx context.Context) error {
	targets := d.f.spec.linkTargets(d.sequencer.inputs)
	var err error
	if d.f.spec.Step != nil { // a job gives each link one sender, and its takeovers refuse to start over
		err = d.inheritLinkTime(ctx)
	} else {
		err = checkTargets(ctx, d.p, targets)
	}
	if err != nil {
		return err
	}
	d.links = newLinkSender(targets, d.p.ID())
	return nil
}

// inheritLinkTime starts a partition that was added to a job's source at the time that its links had reached without it.
// Its first events are then treated like any others that are behind their partition. With a grace period, the links are
// behind by as much as the events may be.
func (d *driver) inheritLinkTime(ctx context.Context) error {
	spec := &d.f.spec
	if spec.Step.Source == "" || spec.Grace > 0 || hasTime(d.p, spec.Step.Source) {
		return nil
	}
	for _, topic := range spec.Links {
		growth := link.Growth{Partition: int(d.p.ID())}
		if _, err := d.p.FindRecord(ctx, topic, 0, growth.Add); err != nil {
			return err
		}
		if at := time.UnixMilli(growth.Time()); time.Until(at) <= defaultMaxClockSkew { // a wrong clock must not spread
			atAnyOffset := &kgo.Record{Topic: spec.Step.Source, Partition: d.p.ID(), Offset: -1}
			_ = d.p.SetStreamTime(atAnyOffset, at) // fails only for a record of another partition
		}
	}
	return nil
}

// addAnnouncements adds the watermark records that are due to a transaction that is otherwise complete, and is not a
// tick's. The timers are read after the offsets were chosen, so they include all that the events up to there have set.
func (d *driver) addAnnouncements(t *transaction) {
	if d.links == nil || t.err != nil {
		return
	}
	outputs := 0
	for _, write := range t.writes {
		outputs += len(write.change.outputs)
	}
	through, _ := t.inputOffsets()
	t.outputs = d.links.next(&senderProgress{d.p, through, d.workers.earliestUncollectedTimer}, outputs, d.placement, d.f.clock.now())
}

// announceInEvents lets the events for links announce their time, if the flow has one partition. outputs are those of
// the transaction's batch.
func (d *driver) announceInEvents(t *transaction, outputs []*kgo.Record) {
	if d.links != nil && !t.atomic && partitionCount(d.placement) == 1 {
		through, _ := t.inputOffsets()
		d.links.announcer.AnnounceInEvents(&senderProgress{d.p, through, d.workers.earliestUncollectedTimer}, outputs)
	}
}

// addLastAnnouncements is addAnnouncements for the last transaction before a release, which may have no successor soon.
func (d *driver) addLastAnnouncements(t *transaction) {
	d.links.stopPacing()
	d.addAnnouncements(t)
}

// reviseAnnouncements replaces the watermark records of a transaction from which rejected writes were removed.
func (d *driver) reviseAnnouncements(t *transaction) {
	if len(t.outputs) > 0 {
		d.links.announcer.Withdraw()
		d.addAnnouncements(t)
	}
}

// stampTickOutputs applies stampOutputs to the records that a tick has emitted itself. watermark is that at its start.
func (d *driver) stampTickOutputs(outputs []*kgo.Record, watermark int64) error {
	links := d.workers[0].scope.links
	if links == nil {
		return nil
	}
	return stampOutputs(links, outputs, 0, func() link.Call {
		return link.Call{Time: watermark, Now: watermark, Order: link.TickOrder(d.p.ID(), "")}
	})
}
