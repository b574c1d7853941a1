package errdefs

import "fmt"

// This file has the errors with which the library's own handlers end an ownership without ending Run. A handler may return
// them at any time, even while its partition is being released.

// RefusePartition wraps cause in an error that stops serving the partition. Use it for state that this version of the service
// cannot read, and before writing or advancing anything.
//
// The partition stays assigned, but its input is not fetched and its committed offset does not move. The member does not retry,
// because state cannot change while the partition has no owner. The next takeover happens when the group assigns the partition again.
func RefusePartition(cause error) error { return &Refusal{cause} }

// Refusal is the result of RefusePartition.
type Refusal struct{ cause error }

func (e *Refusal) Error() string { return fmt.Sprintf("refused by the handler: %v", e.cause) }

func (e *Refusal) Unwrap() error { return e.cause }

// RetakePartition wraps cause in an error that makes the handler start over. Use it if the handler no longer knows what is
// committed, or if an external system has rejected the handler as stale.
//
// The ownership ends immediately, as with ErrLost, and nothing is flushed. If the partition is still assigned, the member takes it
// over again after a short pause.
func RetakePartition(cause error) error { return fmt.Errorf("%w: %w", ErrRetake, cause) }

// ErrRetake is in the chain of each result of RetakePartition.
var ErrRetake = fmt.Errorf("%w: the handler asked for a new takeover", ErrLost)
