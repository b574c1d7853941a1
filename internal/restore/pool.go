package restore

import (
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Pool gives each concurrent recovery its own client. kgo uses one connection per broker for all
// fetches, and a broker serves a connection's requests in order, so recoveries that shared a client
// would wait for each other. It is safe for concurrent use.
type Pool struct {
	NewClient func() (*kgo.Client, error)

	mu   sync.Mutex
	all  []*kgo.Client // every client, including those in use
	free []*kgo.Client
}

// NewPool returns a pool that owns the initial client, and calls newClient when it needs more.
func NewPool(own *kgo.Client, more func() (*kgo.Client, error)) *Pool {
	return &Pool{NewClient: more, all: []*kgo.Client{own}, free: []*kgo.Client{own}}
}

// get returns a client for the caller's exclusive use until put.
func (r *Pool) take() (*kgo.Client, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if last := len(r.free) - 1; last >= 0 {
		cl := r.free[last]
		r.free = r.free[:last]
		return cl, nil
	}
	cl, err := r.NewClient()
	if err == nil {
		r.all = append(r.all, cl)
	}
	return cl, err
}

func (r *Pool) give(cl *kgo.Client) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.free = append(r.free, cl)
}

// Close closes all clients. No recovery may be running.
func (r *Pool) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, cl := range r.all {
		cl.Close()
	}
}
