package restore

import (
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Pool are the clients over which recoveries read side by side. A broker answers
// the requests of a connection one after another, and kgo has one for all fetches from a
// broker, so over a single client most recoveries would wait for the others' answers.
type Pool struct {
	NewClient func() (*kgo.Client, error)

	mu   sync.Mutex
	all  []*kgo.Client // the module's own is the first
	free []*kgo.Client
}

func NewPool(own *kgo.Client, more func() (*kgo.Client, error)) *Pool {
	return &Pool{NewClient: more, all: []*kgo.Client{own}, free: []*kgo.Client{own}}
}

// take returns a client that no other recovery reads with, until it is given back.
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

// Close closes them all, when no recovery runs any more.
func (r *Pool) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, cl := range r.all {
		cl.Close()
	}
}
