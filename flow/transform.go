package flow

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/transform"
)

// Transform specifies a stateless processor that maps each event to any number of records, exactly
// once. It runs on a module with [persistence.Stateless].
type Transform struct {
	// Each returns zero or more outputs for an event, for any topics. It is required. Events with the
	// same key are passed in order, one at a time. Other events, including those without a key, are
	// passed concurrently. After a crash an event may be passed again, with the same EventID, but its
	// outputs are committed once.
	//
	// Each may modify and return the event. The transform takes ownership of the outputs. Poison handles
	// errors and panics. ctx is as in Spec.Fold.
	//
	// If an event comes from a link, its Timestamp is set to its event time and the link's headers are
	// removed. If Links is set, the same applies to events from a rekeyed topic. Watermark records are not
	// passed to Each.
	Each func(ctx context.Context, event *kgo.Record) (outputs []*kgo.Record, err error)

	// Poison handles an event for which Each fails, or whose output the brokers reject because of its
	// size, timestamp or topic name. The default is Stop.
	Poison ErrorPolicy

	// DeadLettered, if not nil, is called for each committed dead letter; see Spec.DeadLettered.
	DeadLettered func(why *FoldError)

	// Links lists the output topics that carry event time downstream; see Spec.Links. A transform uses the
	// record's timestamp as the event time. If the timestamp is missing or more than a minute in the future,
	// Poison handles the event; see [ErrTimestamp]. An output inherits the event's time, or keeps its own
	// Timestamp if that is later. To read times from the payload, or to let time advance on quiet inputs, use
	// a flow instead.
	Links []string

	// Bounded runs the transform as a batch. [Transformer.Run] processes the inputs up to their current end,
	// signals the end downstream through Links, and returns nil once every partition of the group has
	// finished. See Spec.Bounded and [Flow.Run].
	Bounded bool

	// LinkInputs names the inputs that other services write as links, which a bounded run must know; see
	// Spec.LinkInputs.
	LinkInputs []string

	// Workers limits the concurrent calls of Each across all partitions of the member. Raise it if Each
	// waits for I/O. Spec.Workers describes the default, and how partitions share the workers.
	Workers int

	// MaxInFlight limits the polled but uncommitted events per partition. The default is 250,000.
	// Polling pauses at this limit, or when their keys and values reach 64 MiB. Calls of Each pause while a
	// partition's uncommitted outputs exceed about 64 MiB. [persistence.MemoryBudget] may lower both sizes.
	MaxInFlight int
}

// internal returns the engine's copy of the transform.
func (t Transform) internal() transform.Spec {
	return transform.Spec{Each: t.Each, Poison: t.Poison.policy, DeadLettered: withFoldError(t.DeadLettered),
		Links: slices.Clone(t.Links), Bounded: t.Bounded, LinkInputs: slices.Clone(t.LinkInputs), Workers: t.Workers, MaxInFlight: t.MaxInFlight, AsError: asFoldError}
}

// Transformer is a validated [Transform]. It may run on several modules.
type Transformer struct {
	engine *transform.Transformer
}

// NewTransform validates a Transform and applies its defaults. The error lists all invalid fields.
func NewTransform(spec Transform) (*Transformer, error) {
	t, err := transform.New(spec.internal())
	if err != nil {
		return nil, err
	}
	return &Transformer{t}, nil
}

// Run verifies that the dead-letter topic and the links exist, then calls [persistence.Module.Run]
// with the transform as the handler. It blocks and shuts down like [Flow.Run].
func (t *Transformer) Run(ctx context.Context, module *persistence.Module) error {
	return t.engine.Run(ctx, module)
}

// Handle processes one partition, and blocks until its ownership ends. It is a [persistence.Handler]
// for callers that use Module.Run directly instead of [Transformer.Run].
func (t *Transformer) Handle(ctx context.Context, p *persistence.Partition) error {
	return t.engine.Handle(ctx, p)
}
