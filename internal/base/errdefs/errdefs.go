// Package errdefs defines the sentinel errors that the internal packages share, and classifies Kafka
// errors. All predicates look through wrapped errors. The package imports no other package of this
// module, so any of them can use it.
package errdefs

import "errors"

// The root package exports and documents these errors.
var (
	ErrFenced            = errors.New("fenced as a stale owner")
	ErrRevoked           = errors.New("partition revoked")
	ErrLost              = errors.New("partition lost")
	ErrClosed            = errors.New("module closed")
	ErrNotJoined         = errors.New("not a member of the consumer group; the write was not sent because it could not be fenced")
	ErrNotOwned          = errors.New("partition not owned by this member")
	ErrUnknownOutcome    = errors.New("outcome unknown: the write may have committed")
	ErrRecordTooLarge    = errors.New("record too large")
	ErrStateless         = errors.New("the module is Stateless: it has no snapshots")
	ErrProducerConflict  = errors.New("producer fenced repeatedly without a rebalance; check that no other service uses the same TransactionalIDPrefix, and check the brokers with fencectl doctor --probe")
	ErrPartitionMismatch = errors.New("input and snapshot topics have different partition counts")
	ErrSnapshotFormat    = errors.New("unsupported snapshot format")
	ErrInput             = errors.New("input offset is not in the partition's log")
	ErrInputUnreadable   = errors.New("the input partition cannot be read")
)

// ErrInternalLog begins the finding that Kafka's transaction log or offsets log lacks brokers or replicas. It is Transient,
// because further brokers may be about to start.
var ErrInternalLog = errors.New("an internal log of the cluster is not usable")

// ErrDeadLetterLimit marks a failure that persistence.DeadLetterLimit keeps from becoming a dead letter.
var ErrDeadLetterLimit = errors.New("the DeadLetterLimit is reached")

// ErrTimestamp is flow.ErrTimestamp.
var ErrTimestamp = errors.New("the event has no usable timestamp")

// ErrUnknownSchema is matched by a codec's error for a schema ID that its registry does not know. The record can become a dead
// letter. It must not delete a row, because a registry can hide a schema that exists.
var ErrUnknownSchema = errors.New("there is no schema")
