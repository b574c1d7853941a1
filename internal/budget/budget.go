// Package budget divides the memory of a member's buffers among its steps and partitions.
//
// Nothing ever waits for memory that another buffer holds. A buffer reports its size and gets a limit, which is always
// positive. So an empty buffer takes one item of any size, and a full one has work of its own that makes room. A semaphore
// would be exact, but a stuck partition or a held input could keep it from the very work that it waits for.
package budget

import "sync/atomic"

const (
	// MinBytes is the smallest budget that a user may set.
	MinBytes = 1 << 20

	maxDefaultBytes = 256 << 20
)

// Default returns the budget for a process with the given memory limit. Garbage doubles it, which leaves half of the limit
// to the state.
func Default(memoryLimit uint64) int { return int(min(max(memoryLimit/4, MinBytes), maxDefaultBytes)) }

// Budget is shared by any number of modules. It is safe for concurrent use.
//
// Each stage has its own part, because a backlog fills whatever the earlier stages may take.
type Budget struct {
	// FetchBytes is the memory for the fetch responses in flight, once they are decoded.
	FetchBytes int
	// Fetched holds the records that wait for a poll.
	Fetched Pool
	// Work holds the unfinished events and the uncommitted results.
	Work Pool

	// Backlogs counts the inputs for which the brokers have more records.
	Backlogs atomic.Int64
	// Recoveries counts the recoveries that are reading.
	Recoveries atomic.Int64
}

// New returns a budget of the given size.
func New(bytes int) *Budget {
	part := bytes / 16
	return &Budget{FetchBytes: 2 * part, Fetched: Pool{capacity: 5 * part}, Work: Pool{capacity: 9 * part}}
}

// FetchShare returns the memory for the next fetch of one input, and for those of all inputs of its module, of which
// backlogs have a backlog. Those divide FetchBytes. A module without any gets only an equal share, because all modules may
// receive records at once.
func (b *Budget) FetchShare(inputs, backlogs int) (input, module int) {
	own, all := backlogs, b.Backlogs.Load()
	if backlogs == 0 {
		own, all = max(inputs, 1), b.Fetched.accounts.Load()
	}
	input = b.FetchBytes / max(int(all), own)
	return input, input * own
}

// Option returns the persistence.Option that makes modules use a budget, for tests that need less than MinBytes. The root
// package sets it.
var Option func(*Budget) any
