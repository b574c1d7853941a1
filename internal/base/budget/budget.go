// Package budget divides the memory of a member's buffers among its steps and partitions, and reuses large buffers.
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
	Bytes int // the total

	// FetchBytes is the memory for the fetch responses in flight, once they are decoded.
	FetchBytes int
	// Fetched is the memory for the records that wait for a poll.
	Fetched Pool
	// Work is the memory for the unfinished events and the uncommitted results.
	Work Pool

	// Backlogs counts the inputs for which the brokers have more records, except the paused ones.
	Backlogs atomic.Int64
	// Recoveries counts the recoveries that are reading.
	Recoveries atomic.Int64

	lent, loans atomic.Int64 // see Loan
}

func New(bytes int) *Budget {
	part := bytes / 16
	return &Budget{Bytes: bytes, FetchBytes: 2 * part, Fetched: Pool{capacity: 5 * part}, Work: Pool{capacity: 9 * part}}
}

// FetchShare returns the memory for the next fetch of one input, and the total for all inputs of its module.
// The module has the given number of inputs, of which backlogs have more records waiting at the brokers.
//
// Each input gets at least an equal share of FetchBytes, because all inputs may receive records concurrently.
// The inputs with a backlog may divide all of FetchBytes among themselves instead. An input that gets stuck
// keeps its last fetches, so a fetch grows only if the budget has room, and a single input has recently
// consumed eight fetches of that size. The total of all inputs is not enough: even an input that gets stuck
// consumes a few fetches, and these must not add up to larger fetches for the next input.
func (b *Budget) FetchShare(inputs, backlogs int) (input, module int) {
	inputs = max(inputs, 1)
	equal := b.FetchBytes / max(int(b.Fetched.accounts.Load()), inputs)
	if backlogs == 0 {
		return equal, equal * inputs
	}

	unused := b.FetchBytes + b.Fetched.free() + b.Work.free() - b.Lent()
	released, releasedByOne := b.Fetched.recentlyReleased()
	room := min(b.FetchBytes, unused, released/8)
	grown := min(room/max(int(b.Backlogs.Load()), backlogs), releasedByOne/8)

	input = max(equal, grown)
	return input, max(equal*inputs, input*backlogs)
}
