package pollloop

import "sync"

// workerPool reuses the goroutines that run calls, because a new goroutine has to grow its stack again. The zero value is ready for
// concurrent use.
type workerPool struct {
	mu       sync.Mutex
	idle     []chan *dispatcher // one for each parked goroutine, the most recent last
	isClosed bool
}

// start runs d.work on a parked goroutine or on a new one. It does not block.
func (p *workerPool) start(d *dispatcher) {
	p.mu.Lock()
	defer p.mu.Unlock()

	last := len(p.idle) - 1
	if last < 0 {
		go p.run(d)
		return
	}
	p.idle[last] <- d
	p.idle = p.idle[:last]
}

// run is the body of a pooled goroutine. It works for d, and then for each dispatcher that start sends to it,
// until the pool closes its channel.
func (p *workerPool) run(d *dispatcher) {
	next := make(chan *dispatcher, 1)
	for d != nil {
		d.work()
		p.park(next)
		d = <-next
	}
}

// park makes an idle goroutine available to start, which sends the next dispatcher on next. If the pool is
// closed, park closes next instead, which ends the goroutine.
func (p *workerPool) park(next chan *dispatcher) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.isClosed {
		close(next)
		return
	}
	p.idle = append(p.idle, next)
}

func (p *workerPool) retireIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, next := range p.idle {
		close(next)
	}
	p.idle = nil
}

// close ends each goroutine as soon as it has no work.
func (p *workerPool) close() {
	p.mu.Lock()
	p.isClosed = true
	p.mu.Unlock()

	p.retireIdle()
}
