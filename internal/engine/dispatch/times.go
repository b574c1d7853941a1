package dispatch

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// inputTimes is the watermark clock of a partition, together with what it takes to commit a time that no record has brought.
type inputTimes struct {
	*watermark.Clock
	partition partitionapi.Partition
	inputs    []consumer.Input
}

// raiseProcessed advances an input that has no uncommitted event. The time is then true at whichever offset commits next.
func (t *inputTimes) raiseProcessed(input int, to int64) {
	atAnyOffset := &kgo.Record{Topic: t.inputs[input].Topic, Partition: t.partition.ID(), Offset: -1}
	_ = t.partition.SetStreamTime(atAnyOffset, time.UnixMilli(to)) // fails only for a record of another partition
	t.Raise(input, to)
}

// chooseMergeOrder makes the partition merge its inputs by event time, where they have one.
func chooseMergeOrder(c *Config) {
	// Rows have no time to compare, so a flow with any merges its links in the order of writing, which starves none.
	if c.Spec.ChecksTimestamps() && len(c.Spec.UntimedInputs) == 0 {
		c.Partition.MergeBy(c.Spec.MergeTime)
	}
}

// committedTimes returns the inputs as the previous owner has left them. It warns if one of their times is more than an
// hour in the future.
func committedTimes(c *Config) (inputs []watermark.Input) {
	var highest int64
	links := c.Spec.AllLinkInputs()
	for _, in := range c.Inputs.All {
		committed := max(c.Partition.StreamTime(in.Topic).UnixMilli(), 0) // the zero time is before 1970
		inputs = append(inputs, watermark.Input{
			Topic: in.Topic, Time: committed, Rekeyed: slices.Contains(links, in.Topic), Untimed: c.Spec.IsUntimed(in.Topic),
		})
		highest = max(highest, committed)
	}

	// The end of a bounded run is in the future on purpose.
	if at := time.UnixMilli(highest); time.Until(at) > time.Hour && highest != format.EndOfTime {
		c.Partition.Logger().Warn("the committed stream time is in the future, so current events look late; check the producers' clocks, and "+
			c.Spec.Wording.FlowOrJob("see docs/operate/runbooks.md#reset-event-time for how to reset it", "then "+wording.ResetAdvice), "stream_time", at)
	}
	return inputs
}
