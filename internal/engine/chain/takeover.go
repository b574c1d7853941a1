package chain

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// This file checks and prepares the links of a sender that takes a partition over.

// PrepareLinks returns the Sender that announces a partition's time, or nil if the flow has no links or rekeyed
// topics. It may block while it reads those topics: a flow checks them for another sender and for events that
// it would send twice, and a job's newly added partition inherits their time.
func PrepareLinks(ctx context.Context, p partitionapi.Partition, spec *call.Spec) (*Sender, error) {
	targets := spec.LinkTargets(p.Inputs())
	var err error
	if spec.ManagedLinks() { // they have no other sender and never get an event twice, so they need no check
		err = inheritLinkTime(ctx, p, spec)
	} else {
		p.Metadata().SetHasLinks(len(targets) > 0)
		err = CheckTargets(ctx, p, targets)
	}
	if err != nil {
		return nil, err
	}

	wait := func() format.Grace {
		current, _ := p.Metadata().Grace() // the dispatcher sets it before the first commit
		return *current
	}
	for i := range targets {
		targets[i].ReadableSince = spec.LinkReadableSince
		targets[i].IsAwaited = spec.LinkAwaits
		targets[i].IsIgnored = slices.Contains(spec.IgnoredLinks, targets[i].Topic)
		targets[i].IsAdded = spec.IsAddedPartition != nil && spec.IsAddedPartition(p.ID())
		if spec.Time.DelaysLink(targets[i].Topic) {
			targets[i].Wait = wait
			targets[i].EventTimeWait = spec.Time.EventTimeWait()
		}
	}
	return NewSender(targets, p.ID()), nil
}

// inheritLinkTime starts a partition that was added to the input at the time that its links had reached without it.
// Its first events are then treated like any others that are behind their partition. With a grace period, the links are
// behind by as much as the events may be.
func inheritLinkTime(ctx context.Context, p partitionapi.Partition, spec *call.Spec) error {
	mayInherit := spec.Time.ReadsOneSource() && spec.Time.Grace() <= 0
	if !mayInherit || hasTime(p, p.Topic()) {
		return nil
	}
	for _, topic := range spec.Links {
		if slices.Contains(spec.UntimedLinks, topic) {
			continue
		}

		growth := link.GrowthScan{Partition: int(p.ID())}
		if _, err := p.FindRecord(ctx, topic, 0, growth.Add); err != nil {
			return err
		}
		if at := time.UnixMilli(growth.Time()); time.Until(at) <= call.DefaultMaxClockSkew { // a wrong clock must not spread
			atAnyOffset := &kgo.Record{Topic: p.Topic(), Partition: p.ID(), Offset: -1}
			_ = p.SetStreamTime(atAnyOffset, at) // fails only for a record of another partition
		}
	}
	return nil
}

// CheckTargets fails if a link has another sender, or if the partition would send its events to a target a
// second time; see checkTarget. It sets Target.MarksStart for each link to which the partition begins to send
// without a committed time.
func CheckTargets(ctx context.Context, p partitionapi.Partition, targets []link.Target) error {
	for i := range targets {
		t := &targets[i]
		if err := checkTarget(ctx, p, *t); err != nil {
			return err
		}

		// MarksStart makes a receiver fail if it has had a time from this partition before.
		if !t.Rekeyed && !hasTime(p, t.Source) {
			t.MarksStart, _ = startsWithoutTime(ctx, p, t.Inputs) // a failed lookup must not stop the receivers
		}
	}
	return nil
}

// checkTarget fails if a source without a committed time finds a sign of another sender in a link, or is about to send
// its events a second time, as after a rebuild or under a new group name. An announced time never exceeds the committed
// one, so such a source must not find an announcement of its own.
func checkTarget(ctx context.Context, p partitionapi.Partition, t link.Target) error {
	role, action := "link", "processing"
	inputs := []string{t.Source}
	if t.Rekeyed {
		role, action = "rekeyed topic", "rekeying"
		inputs = t.Inputs
	}

	// If no event can be sent twice, only a link's sender without a committed time has more to check: the link may be another's.
	starts, lookupErr := startsWithoutTime(ctx, p, inputs)
	mayRepeat := starts || lookupErr != nil
	if !mayRepeat && (t.Rekeyed || hasTime(p, t.Source)) {
		return nil
	}

	var other string
	found, err := p.FindRecord(ctx, t.Topic, 0, func(r *kgo.Record) bool {
		w, err := format.WatermarkOf(r)
		switch {
		case err != nil:
			return false
		case w.Source == t.Source:
			isOwnProgress := w.Partition == int(p.ID()) && w.Time > 0
			return !mayRepeat || isOwnProgress // if nothing can repeat, it is enough that the link is this service's
		case !t.Rekeyed || link.IsFromLinks(r): // several services may rekey to one topic
			other = w.Source
		}
		return other != ""
	})

	switch {
	case errors.Is(err, kerr.TopicAuthorizationFailed):
		p.Logger().Warn("cannot check that the "+role+" has no earlier copies of this partition's events; grant Read on it", "rekeyed_topic", t.Topic)
		return nil
	case other != "":
		return fmt.Errorf("flow: %s has watermarks from a service that reads %s, and this one reads %s; %s", t.Topic, other, t.Source, oneSenderAdvice)
	case err != nil || !found || !mayRepeat:
		return err
	case !starts: // only the failed lookup has set mayRepeat
		return fmt.Errorf("flow: checking whether partition %d of %s has events for %s: %w", p.ID(), t.Source, t.Topic, lookupErr)
	}

	resume := p.Inputs()[slices.IndexFunc(p.Inputs(), func(in consumer.Input) bool { return slices.Contains(inputs, in.Topic) })].Resume
	return fmt.Errorf("flow: %s partition %d of %s from offset %d, without a committed event time: "+
		"%s still has events that were forwarded from it earlier, which would count twice; "+errdefs.MirrorAdvice+"; "+
		"if the group's offset was moved or deleted by mistake, restore the earlier offset with its metadata, "+
		"which holds the time; otherwise stop all members, delete the records of %[5]s, "+
		"and rebuild all partitions and the downstream steps, "+errdefs.RebuildCondition+" (see docs/operate/runbooks.md#rebuild-a-partition)",
		action, p.ID(), t.Source, resume, t.Topic)
}

// hasTime reports whether an input has a committed time.
func hasTime(p partitionapi.Partition, topic string) bool { return p.StreamTime(topic).UnixMilli() > 0 }

// startsWithoutTime reports whether one of the inputs has events to process but no committed time. It returns an
// error if a failed lookup leaves that unknown.
func startsWithoutTime(ctx context.Context, p partitionapi.Partition, topics []string) (bool, error) {
	var lookupErr error
	for _, topic := range topics {
		if hasTime(p, topic) {
			continue
		}
		processed, err := partitionapi.IsProcessed(ctx, p, topic)
		if err != nil {
			lookupErr = err
		} else if !processed {
			return true, nil
		}
	}
	return false, lookupErr
}
