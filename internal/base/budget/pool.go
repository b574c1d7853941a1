package budget

import (
	"math"
	"sync"
	"sync/atomic"
	"time"
)

// Pool is memory that buffers share by demand. It is safe for concurrent use.
//
// Memory cannot be taken back from a buffer that is stuck, so most of it goes only to buffers that drain. An account's limit is
// the sum of its baseLimit and its creditLimit.
type Pool struct {
	capacity       int
	used, accounts atomic.Int64
	onCredit       atomic.Int64 // the part of used that accounts hold under their creditLimit
	lent           atomic.Int64 // a copy of Budget.Lent

	mu       sync.Mutex
	released recentBytes // by all accounts
	busiest  recentBytes // by the account that has released the most
}

// baseLimit returns the size up to which any account may grow while the others hold the given bytes without credit. A fifth of
// the capacity is reserved in equal shares. Of another fifth, an account may take three quarters of what the others leave. That
// keeps room for a newcomer, and busy accounts converge to equal sizes.
func baseLimit(capacity, accounts, others int) int {
	fifth := capacity / 5
	return max((fifth-others)/4*3, fifth/max(accounts, 1), 1)
}

// creditLimit returns how much of the remaining three fifths an account may hold while the others hold the given bytes of them.
// released and allReleased are the bytes that the account and the whole pool have released recently.
//
// An account gets at most half of what it has released, so a stuck one gets nothing, and a slow one little. Of what the others
// leave, it gets its share of all releases. Many busy accounts therefore leave half unused, which serves the rest
// if most get stuck.
func creditLimit(capacity, others int, released, allReleased float64) int {
	free := max(capacity/5*3-others, 0)
	share := min(released/max(allReleased, 1), 0.75)
	return int(min(released/2, share*float64(free)))
}

// free returns the unused capacity. It is negative if the last items of the buffers have exceeded that.
func (p *Pool) free() int { return p.capacity - p.Used() }

// recentlyReleased returns the bytes that all accounts have released recently, and the most that one of them has.
func (p *Pool) recentlyReleased() (all, busiest int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	return int(p.released.at(now)), int(p.busiest.at(now))
}

func (p *Pool) Capacity() int { return p.capacity }

func (p *Pool) Used() int { return int(p.used.Load()) }

// Open adds an empty account, which must be closed.
func (p *Pool) Open() *Account {
	p.accounts.Add(1)
	return &Account{pool: p}
}

// Account is one buffer's part of a pool. It is safe for concurrent use. A nil Account has no limit.
type Account struct {
	pool *Pool

	mu        sync.Mutex
	bytes     int
	onCredit  int // see Pool.onCredit
	released  recentBytes
	nextCheck int // the size at which Full computes the limit again
	full      bool
	closed    bool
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

	// Transforms call this for each event, so a small growth avoids the clock and the pool's lock.
	isSmallGrowth := bytes >= a.bytes && bytes < a.nextCheck
	if isSmallGrowth && !a.full && !a.closed {
		a.pool.used.Add(int64(bytes - a.bytes))
		a.bytes = bytes
		return false
	}

	mayBeFull := a.full || bytes > a.bytes
	a.full = bytes >= a.setLocked(bytes) && mayBeFull
	return a.full
}

// setLocked records the buffer's size, and returns its limit. The limit is the sum of a base, which every
// account gets, and a credit, which an account earns by having released memory recently. A stuck buffer
// therefore cannot take much of the pool.
func (a *Account) setLocked(bytes int) int {
	if a.closed {
		bytes = 0
	}

	p := a.pool
	othersOnCredit := int(p.onCredit.Load()) - a.onCredit
	base := baseLimit(p.capacity, int(p.accounts.Load()), p.Used()-a.bytes-othersOnCredit)
	released, allReleased := a.countReleaseLocked(a.bytes - bytes)

	// Loans go before credit, because spilling an event costs more than reading less ahead. Each of the two pools covers half of them.
	lent := int(p.lent.Load()) / 2
	credit := creditLimit(p.capacity, othersOnCredit+lent, released, allReleased)

	// Credit stays in use until the buffer shrinks. The item that exceeds the limit is not on credit, or the last items of a few
	// stuck buffers could use it all up.
	onCredit := min(max(bytes-base, 0), max(credit, a.onCredit))
	a.resizeLocked(bytes, onCredit)

	limit := base + credit

	// Full skips this computation until the buffer has used a 64th of its remaining room.
	a.nextCheck = bytes + (limit-bytes)/64
	return limit
}

// countReleaseLocked adds bytes, if positive, to the recent releases of the account and of its pool, and returns both.
func (a *Account) countReleaseLocked(bytes int) (own, all float64) {
	p := a.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if bytes > 0 {
		a.released = a.released.plus(bytes, now)
		p.released = p.released.plus(bytes, now)
		if a.released.sum > p.busiest.at(now) { // all sums fade alike, so only a release changes their order
			p.busiest = a.released
		}
	}
	return a.released.at(now), p.released.at(now)
}

func (a *Account) resizeLocked(bytes, onCredit int) {
	a.pool.used.Add(int64(bytes - a.bytes))
	a.pool.onCredit.Add(int64(onCredit - a.onCredit))
	a.bytes = bytes
	a.onCredit = onCredit
}

// Close returns the account's memory to the pool. Later sizes do not count. It may be called more than once.
func (a *Account) Close() {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.closed {
		a.resizeLocked(0, 0)
		a.closed = true
		a.pool.accounts.Add(-1)
	}
}
