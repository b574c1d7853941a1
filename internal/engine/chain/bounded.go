package chain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// This file has what the bounded runs of flows and transforms share. Package bounded stops the inputs and coordinates
// the members.

// EndInterval is how often a driver checks how far its bounded run has come.
const EndInterval = 100 * time.Millisecond

// RunModule calls module.Run, for a bounded run if isBounded is set. linkInputs are the inputs that are links.
func RunModule(ctx context.Context, module *persistence.Module, handler persistence.Handler, isBounded bool, linkInputs []string) error {
	ctx = ownerctx.Managed(ctx)
	if !isBounded {
		return module.Run(ctx, handler)
	}

	run := bounded.NewRun(linkInputs)
	if err := module.Run(ownerctx.With(ctx, run), handler); err != nil || run.IsComplete() {
		return err
	}
	return fmt.Errorf("flow: the bounded run was stopped before it was complete, and continues at the next start: %w", cmp.Or(ctx.Err(), persistence.ErrClosed))
}

// BoundedPartition returns an ownership's part of the bounded run, or nil if the run is not bounded. It also checks
// LinkInputs against the partition's inputs.
func BoundedPartition(p partitionapi.Partition, isBounded bool, linkInputs []string) (*bounded.Partition, error) {
	for _, topic := range linkInputs {
		if !slices.ContainsFunc(p.Inputs(), func(in consumer.Input) bool { return in.Topic == topic }) {
			return nil, fmt.Errorf("flow: LinkInputs has %q, which is not an input; remove it, or add the topic to kgo.ConsumeTopics", topic)
		}
	}

	b, endless := p.Bounded()
	if isBounded && endless {
		return nil, errors.New("flow: Bounded is set, but Module.Run was called with Handle; call the Run method of the flow or transform instead")
	}
	return b, nil
}

// ServeBounded runs bounded.Partition.Serve. When all partitions have finished, partition 0 writes one record to each
// link that ends all of them. Nobody repeats the announcements after that, and a receiver that restarts forgets those
// that it has read.
func ServeBounded(ctx context.Context, b *bounded.Partition, p partitionapi.Partition, targets []link.Target) error {
	return b.Serve(ctx, func(partitions int) error {
		var batch persistence.Batch
		for _, t := range targets {
			record := format.EndRecord(t.Topic, t.Source, partitions)
			producer.Broadcast(record)
			batch.Outputs = append(batch.Outputs, record)
		}
		if err := p.Apply(ctx, batch); err != nil {
			return fmt.Errorf("flow: ending the links: %w", err)
		}
		return nil
	})
}

// SetEndOfTime makes format.EndOfTime the time of an input in all commits from the given offset on.
func SetEndOfTime(p partitionapi.Partition, topic string, offset int64) {
	last := &kgo.Record{Topic: topic, Partition: p.ID(), Offset: offset - 1}
	_ = p.SetStreamTime(last, time.UnixMilli(format.EndOfTime)) // fails only for a record of another partition
}

// WarnOfEndedInput logs that an input has ended, for a step that is not bounded.
func WarnOfEndedInput(log *slog.Logger, topic string) {
	log.Warn("an input has ended with a bounded run, and no longer holds event time back; "+
		"this step keeps running because it is not Bounded, but any further event from that input will fail", "input", topic)
}
