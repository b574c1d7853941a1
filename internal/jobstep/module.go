package jobstep

import "context"

// Module says how the module of a job's step differs from other modules. Its functions are safe for concurrent use, and
// are called only after the job has prepared its topics.
type Module struct {
	// IsSource is set for a source's own step, which stores nothing but its position.
	IsSource bool
	// ReadsLinks and WritesLinks say whether the step has senders and receivers.
	ReadsLinks, WritesLinks bool
	// InitialPartitions returns the number of partitions to which kgo.ConsumeStartOffset applies. The others are read from
	// their start.
	InitialPartitions func() int32
	// CountPartitions looks up the partition count of the source that the step reads, and prepares the step for it. It
	// retries until ctx ends, and fails if the step cannot have that count. It is nil if the count is fixed.
	CountPartitions func(ctx context.Context) (int, error)
	// MaxRecordBytes returns the size that an internal topic is known to take, or 0. It raises kgo.ProducerBatchMaxBytes.
	MaxRecordBytes func(topic string) int32
	// Shared is the same for the modules of a member that have the same Kafka options. If it is nil, no client is shared.
	Shared *Shared
}

// Shared holds the clients that several modules use. The first module sets both fields, so create the modules one at a time.
type Shared struct {
	Clients any
	Close   func() // call it once all modules are closed
}

// HasKafkaOptions reports whether a []persistence.Option has any kgo option. The root package sets it.
var HasKafkaOptions func(opts any) bool

// Option returns the persistence.Option that makes a module that of a step. The root package sets it.
var Option func(*Module) any
