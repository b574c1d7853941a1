package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/link"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/producer"
)

// linkSender announces the time of one partition of a flow or transform to its links. It is nil without links. Only
// the goroutine that builds or commits the current transaction may use it, except for due.
type linkSender struct {
	announcer *link.Announcer
	wakeup    *time.Timer
	unpaced   bool // see stopPacing
	outputs   int  // committed since the last announcement
}

// outputsPerAnnouncement is the number of outputs, for each of the source's partitions, that pay for an announcement
// before its interval has passed. In a backlog, it bounds the events that a receiver gets ahead of their time.
const outputsPerAnnouncement = 250

func newLinkSender(targets []link.Target, partition int32) *linkSender {
	if len(targets) == 0 {
		return nil
	}
	return &linkSender{announcer: link.NewAnnouncer(targets, partition), wakeup: time.NewTimer(link.RepeatInterval)}
}

// due signals that next may have a record although nothing else has happened.
func (s *linkSender) due() <-chan time.Time {
	if s == nil {
		return nil
	}
	return s.wakeup.C
}

// stopPacing makes next announce each advance at once.
func (s *linkSender) stopPacing() {
	if s != nil {
		s.unpaced = true
	}
}

// next returns the watermark records to write after a transaction's other outputs, of which there are the given number.
// placement may be nil.
func (s *linkSender) next(progress *senderProgress, outputs int, placement *persistence.Placement, now time.Time) []*kgo.Record {
	partitions := partitionCount(placement)
	interval := link.MinInterval(partitions)
	if s.outputs += outputs; s.unpaced || s.outputs >= outputsPerAnnouncement*partitions {
		interval = 0
	}
	records, wait := s.announcer.Next(progress, partitions, now, interval)
	s.wakeup.Reset(max(wait, time.Millisecond))
	for _, r := range records {
		producer.Broadcast(r)
		s.outputs = 0
	}
	return records
}

// partitionCount returns the number of the sender's partitions. placement may be nil.
func partitionCount(placement *persistence.Placement) int {
	if placement == nil {
		return 1
	}
	return max(placement.Partitions(), 1)
}

// senderProgress implements link.Progress for one transaction.
type senderProgress struct {
	p             partition
	through       []*kgo.Record // the last record of each input that the transaction moves, with the input's time as its timestamp
	earliestTimer func() int64  // nil for a transform
}

func (s *senderProgress) InputTime(topic string) int64 {
	at := max(s.p.StreamTime(topic).UnixMilli(), 0)
	for _, r := range s.through {
		if r.Topic == topic {
			at = max(at, r.Timestamp.UnixMilli())
		}
	}
	return at
}

func (s *senderProgress) EarliestTimer() int64 {
	if s.earliestTimer == nil {
		return timer.Never
	}
	return s.earliestTimer()
}

// checkTargets applies checkTarget to all targets, and sets their field Starts.
func checkTargets(ctx context.Context, p partition, targets []link.Target) error {
	for i := range targets {
		t := &targets[i]
		if err := checkTarget(ctx, p, *t); err != nil {
			return err
		}
		if !t.Rekeyed && !hasTime(p, t.Source) {
			t.Starts, _ = startsWithoutTime(ctx, p, t.Inputs) // a failed lookup must not stop the receivers
		}
	}
	return nil
}

// checkTarget fails if a source without a committed time finds a sign of another sender in a link, or is about to send
// its events a second time, as after a rebuild or under a new group name. An announced time never exceeds the committed
// one, so such a source must not find an announcement of its own.
func checkTarget(ctx context.Context, p partition, t link.Target) error {
	role, action, inputs := "link", "processing", []string{t.Source}
	if t.Rekeyed {
		role, action, inputs = "rekeyed topic", "rekeying", t.Inputs
	}
	starts, lookupErr := startsWithoutTime(ctx, p, inputs)
	mayRepeat := starts || lookupErr != nil
	if !mayRepeat && (t.Rekeyed || hasTime(p, t.Source)) {
		return nil
	}
	var other string
	found, err := p.FindRecord(ctx, t.Topic, 0, func(r *kgo.Record) bool {
		w, err := link.WatermarkOf(r)
		switch {
		case err != nil:
			return false
		case w.Source == t.Source:
			return !mayRepeat || w.Partition == int(p.ID()) && w.Time > 0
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
	case !starts:
		return fmt.Errorf("flow: checking whether partition %d of %s has events for %s: %w", p.ID(), t.Source, t.Topic, lookupErr)
	}
	resume := p.Inputs()[slices.IndexFunc(p.Inputs(), func(in persistence.Input) bool { return slices.Contains(inputs, in.Topic) })].Resume
	return fmt.Errorf("flow: %s partition %d of %s from offset %d, without a committed event time: %s still has events that were forwarded from it earlier, which would count twice; "+
		"if the group's offset was moved or deleted by mistake, restore the earlier offset with its metadata, which holds the time; "+
		"otherwise stop all members, delete the records of %[5]s, and rebuild all partitions and the later steps (see docs/operate/operations.md)", action, p.ID(), t.Source, resume, t.Topic)
}

// hasTime reports whether an input has a committed time.
func hasTime(p partition, topic string) bool { return p.StreamTime(topic).UnixMilli() > 0 }

// startsWithoutTime reports whether one of the inputs has events to process but no committed time. It returns an
// error if a failed lookup leaves that unknown.
func startsWithoutTime(ctx context.Context, p partition, topics []string) (bool, error) {
	var lookupErr error
	for _, topic := range topics {
		if hasTime(p, topic) {
			continue
		}
		if processed, err := p.IsProcessed(ctx, topic); err != nil {
			lookupErr = err
		} else if !processed {
			return true, nil
		}
	}
	return false, lookupErr
}
