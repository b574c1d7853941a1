package call

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// EventBatch lets consecutive events share one call, with FoldPromises.FoldsInEventBatches. Each is folded as usual, with its own
// attempts. An event joins the batch if it leaves nothing but what it has passed to Key.EmitInEventBatch. The first that does not
// join ends the call, and has the call's Result to itself. So a batch needs no rules for failures and late events.
type EventBatch struct {
	Joined           int                  // the number of events that have joined
	HasUnjoinedEvent bool                 // the event after those was folded, and has not joined
	Emitters         int                  // how many of the joined events have outputs
	LastEmitter      keystate.InputOffset // the last of those

	following []Task       // the events after the call's first; the inbox still has them
	offset    atomic.Int64 // of the event that is being folded, or is about to be

	outputs       []*kgo.Record   // those that are not for links
	unroutedPacks []*pack.Builder // by index in Spec.Links; nil until the link gets an event
	bytes         int             // of outputs and unroutedPacks

	// The events reuse this memory.
	order  link.Order   // see link.PartitionOrder
	frames []pack.Frame // by the index of the output
	event  kgo.Record   // see cloneEvent
	unused []byte       // see cloneBytes
}

// maxEventBatchBytes ends a batch, because its outputs count toward the memory budget only afterwards.
const maxEventBatchBytes = 64 << 10

// BeginEventBatch lets the given events follow c.Task in the call. They must stay in place until it has ended.
func (c *Call) BeginEventBatch(following []Task) {
	c.EventBatch = &EventBatch{
		following:     following[:min(len(following), limits.BurstCalls-1)],
		unroutedPacks: make([]*pack.Builder, len(c.env.Spec.Links)),
		order:         link.PartitionOrder(c.Task.Event.Topic, c.env.Partition),
	}
	c.EventBatch.offset.Store(c.Task.Source.Offset)
}

// count records whether the event with the given result has joined the batch.
func (batch *EventBatch) count(result *Result) {
	// EmitInEventBatch keeps its records out of the Key, so an event that has done nothing else looks skipped.
	if result.FatalErr == nil && result.Outcome == Skipped {
		batch.Joined++
	} else {
		batch.HasUnjoinedEvent = true
	}
}

// PrepareNext reports whether the next queued event may share this call, through RunNext. It may not if the
// previous event has not joined the batch, or if the outputs have reached maxEventBatchBytes. After a result of true,
// Describe names the next event.
func (c *Call) PrepareNext() bool {
	batch := c.EventBatch
	if batch == nil || batch.HasUnjoinedEvent || batch.Joined > len(batch.following) || batch.bytes >= maxEventBatchBytes {
		return false
	}

	next := &batch.following[batch.Joined-1] // Joined also counts the first event, which is not in following
	if len(next.Key) == 0 {                  // a malformed watermark record
		return false
	}
	batch.offset.Store(next.Source.Offset)
	return true
}

// RunNext is Call.Run for the next event of a batch.
func (c *Call) RunNext(ctx context.Context) {
	c.Task = &c.EventBatch.following[c.EventBatch.Joined-1]
	c.Clock = c.Task.InputTime
	c.Result = Result{Collections: c.Collections, Version: c.Version}
	c.Run(ctx, c.host)
}

// EndEventBatch makes merged, which must be blank, a read-only call with the outputs of all joined events. It lacks a task.
func (c *Call) EndEventBatch(merged *Call) {
	*merged = Call{Key: c.Key, Entry: c.Entry, Before: c.Before, env: c.env, isMergedBatch: true}
	merged.Collections = c.Before.Collections

	merged.Outputs = c.EventBatch.outputs
	for i, builder := range c.EventBatch.unroutedPacks {
		if builder != nil {
			merged.Outputs = append(merged.Outputs, builder.FinishUnrouted(c.env.Spec.Links[i]))
			builder.Release()
		}
	}
	if len(merged.Outputs) == 0 {
		merged.Outcome = Skipped
	}
}

// add keeps one output of the batch. If the output is for Spec.Links[linkIndex], its encoded frame is copied into
// that link's unrouted pack. A negative linkIndex stands for an ordinary topic, for which the record itself is kept.
func (batch *EventBatch) add(record *kgo.Record, linkIndex int, frame pack.Frame) {
	if linkIndex < 0 {
		batch.outputs = append(batch.outputs, record)
		batch.bytes += limits.SizeOf(record) + limits.RecordOverhead
		return
	}

	if batch.unroutedPacks[linkIndex] == nil {
		batch.unroutedPacks[linkIndex] = pack.NewBuilder()
	}
	batch.unroutedPacks[linkIndex].AddFrame(frame)
	batch.bytes += len(frame)
}

// cloneEvent is CloneRecord without allocations of its own for most events. The next attempt overwrites the record, but not its bytes.
// With sharesValue, the value is not copied, because the fold has promised not to modify it.
func (batch *EventBatch) cloneEvent(event *kgo.Record, sharesValue bool) *kgo.Record {
	batch.event = *event
	batch.event.Key = batch.cloneBytes(event.Key)
	if !sharesValue {
		batch.event.Value = batch.cloneBytes(event.Value)
	}
	batch.event.Headers = slices.Clone(event.Headers)
	for i, h := range event.Headers {
		batch.event.Headers[i].Value = batch.cloneBytes(h.Value)
	}
	return &batch.event
}

// cloneBytes is slices.Clone into memory that is allocated for several events at once.
func (batch *EventBatch) cloneBytes(b []byte) []byte {
	const blockBytes = 2 << 10
	if len(b) == 0 || len(b) > blockBytes/4 {
		return slices.Clone(b) // keeps nil apart from empty, and a large value from wasting the rest of a block
	}

	if len(b) > len(batch.unused) {
		batch.unused = make([]byte, blockBytes)
	}
	clone := append(batch.unused[:0:len(b)], b...) // without spare capacity, the fold cannot append into the next clone
	batch.unused = batch.unused[len(b):]
	return clone
}
