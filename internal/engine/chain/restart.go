package chain

import (
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
)

// RestartGuard stops a flow without a watermark if the sender of a link starts over. Receiver does that for other flows.
//
// Such a flow has no event time. So that a later owner knows that the link has announced a time, the input commits the time 1.
type RestartGuard struct {
	p       partitionapi.Partition
	hadTime map[string]bool // by input
}

// NewRestartGuard returns the guard of one ownership.
func NewRestartGuard(p partitionapi.Partition) *RestartGuard {
	g := &RestartGuard{p: p, hadTime: make(map[string]bool)}
	for _, in := range p.Inputs() {
		g.hadTime[in.Topic] = p.HasEarlierCommit() && hasTime(p, in.Topic)
	}
	return g
}

// Check takes each watermark record, and may block. After an error, neither this record nor a later one may be processed.
func (g *RestartGuard) Check(record *kgo.Record, w format.Watermark) error {
	if link.IsStart(record) && g.hadTime[record.Topic] {
		ranBefore, err := g.senderRanBefore(record, w)
		if err != nil {
			return failure.Fatal(err)
		}
		if ranBefore {
			return startedOverError(record.Topic, w)
		}
	}

	if w.Time > 0 && link.IsFromLinks(record) && !g.hadTime[record.Topic] {
		g.hadTime[record.Topic] = true
		_ = g.p.SetStreamTime(record, time.UnixMilli(1)) // fails only for a record of another partition
	}
	return nil
}

// senderRanBefore reports whether the source partition of a start record has announced a time before, or all earlier times are deleted.
func (g *RestartGuard) senderRanBefore(start *kgo.Record, own format.Watermark) (bool, error) {
	var hasOwnTime, hasAnyTime bool
	err := g.p.Retry(context.Background(), "reading the earlier announcements of a link", func(ctx context.Context) error {
		return g.p.ReadBack(ctx, start.Topic, 0, start.Offset, func(r *kgo.Record) bool {
			if w, err := format.WatermarkOf(r); err == nil && w.Time > 0 {
				hasAnyTime = true
				hasOwnTime = w.Source == own.Source && w.Partition == own.Partition
			}
			isRecent := r.Offset > start.Offset-format.RecallOffsets
			return !hasOwnTime && (isRecent || !hasAnyTime)
		})
	})
	return hasOwnTime || !hasAnyTime, err
}

func startedOverError(topic string, w format.Watermark) error {
	return failure.Fatal(fmt.Errorf("flow: the time of link %s has gone back: the sender of partition %d of %s has started over, "+
		"as in a rebuild, so its events would count twice or be late; "+errdefs.MirrorAdvice+"; "+
		"rebuild this step and all downstream steps too, "+errdefs.RebuildCondition+" (see docs/operate/runbooks.md#rebuild-a-partition)",
		topic, w.Partition, w.Source))
}
