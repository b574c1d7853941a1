package errdefs

import "errors"

// The root package exports and documents these errors.
var (
	ErrFenced            = errors.New("fenced: another owner has this partition, or the group no longer knows this member")
	ErrRevoked           = errors.New("partition revoked")
	ErrLost              = errors.New("partition lost")
	ErrClosed            = errors.New("module closed")
	ErrNotJoined         = errors.New("not a live member of the group, so the coordinator could not have fenced this write; it was not sent")
	ErrUnknownOutcome    = errors.New("outcome unknown: the write may have committed")
	ErrRecordTooLarge    = errors.New("record too large")
	ErrProducerConflict  = errors.New("another producer keeps taking over this transactional id while the group does not change: is the TransactionalIDPrefix used by a second service?")
	ErrPartitionMismatch = errors.New("input and snapshot topic differ in their partition counts")
	ErrInput             = errors.New("the input partition cannot be read on from its position")
	ErrInputUnreadable   = errors.New("the input partition cannot be read")
)
