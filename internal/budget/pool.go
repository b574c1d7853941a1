package budget

import (
	"math"
	"sync"
	"sync/atomic"
)

// Pool is memory that buffers share by demand. It is safe for concurrent use.
type Pool struct {
	capacity       int
	used, accounts atomic.Int64
}

// limit returns the size up to which one of a pool's accounts may grow while the others hold the given bytes. A fifth of the
// capacity is reserved in equal shares, so that stuck buffers leave some to all. Of the rest, an account may take three
// quarters of what the others leave. That keeps room for a newcomer, and busy accounts converge to equal sizes.
func limit(capacity, accounts, others int) int {
	reserved := capacity / 5
	return max((capacity-reserved-others)/4*3, reserved/max(accounts, 1), 1)
}

// Used returns the total size of the open accounts.
func (p *Pool) Used() int { return int(p.used.Load()) }

// Open adds an empty account, which must be closed.
func (p *Pool) Open() *Account {
	p.accounts.Add(1)
	return &Account{pool: p}
}

// Account is one buffer's part of a pool. It is safe for concurrent use. A nil Account has no limit.
type Account struct {
	pool *Pool

	mu     sync.Mutex
	bytes  int
	full   bool
	closed bool
}

// Set records the buffer's size, and returns the size at which it must stop growing. That is positive.
func (a *Account) Set(bytes int) int {
	if a == nil {
		return math.MaxInt
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.setLocked(bytes)
}

// Full records the buffer's size, and reports whether it must stop growing. A buffer becomes full only when it has grown, so
// other accounts cannot invalidate a decision that relied on its having room.
func (a *Account) Full(bytes int) bool {
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	mayBeFull := a.full || bytes > a.bytes
	a.full = bytes >= a.setLocked(bytes) && mayBeFull
	return a.full
}

func (a *Account) setLocked(bytes int) int {
	p := a.pool
	if bytes != a.bytes && !a.closed {
		p.used.Add(int64(bytes - a.bytes))
		a.bytes = bytes
	}
	return limit(p.capacity, int(p.accounts.Load()), p.Used()-a.bytes)
}

// Close returns the account's memory to the pool. Later sizes do not count. It may be called more than once.
func (a *Account) Close() {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.closed {
		a.setLocked(0)
		a.closed = true
		a.pool.accounts.Add(-1)
	}
}
