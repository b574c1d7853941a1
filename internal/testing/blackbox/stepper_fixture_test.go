package blackbox

import (
	"fmt"
	"slices"
	"sync"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// stepper runs ProcessSequentially with a function that waits while the test reads and writes for its record. Its requests can be
// held, and its transactions are recorded.
type stepper struct {
	*processor
	w       *kit.Env
	network *kit.Network
	calls   chan *kgo.Record
	returns chan struct{}

	mu           sync.Mutex
	transactions []persistence.TransactionInfo
}

func newStepper(w *kit.Env, opts ...persistence.Option) *stepper {
	s := &stepper{w: w, network: w.NewNetwork(), calls: make(chan *kgo.Record), returns: make(chan struct{})}
	trace := persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.transactions = append(s.transactions, i)
	}}
	opts = append(slices.Clip(opts), persistence.Kafka(s.network.Opt()), persistence.WithTrace(trace))
	s.processor = startSequential(w, s.call, opts...)
	return s
}

func (s *stepper) call(_ *persistence.Module, r *kgo.Record) error {
	select {
	case s.calls <- r:
	case <-persistence.Revoked(r.Context):
		return persistence.ErrNotOwned
	}

	select {
	case <-s.returns:
		return nil
	case <-r.Context.Done():
		return r.Context.Err()
	}
}

// begin waits for the next call.
func (s *stepper) begin() *kgo.Record {
	s.w.Helper()
	return kit.Await(s.w, s.calls)
}

// finish lets the running call return nil, and waits until its batch is queued.
func (s *stepper) finish() {
	s.returns <- struct{}{}
	synctest.Wait()
}

// finishWith writes a batch for the running call, and finishes the call.
func (s *stepper) finishWith(r *kgo.Record, b persistence.Batch) {
	s.w.Helper()
	require.NoError(s.w, s.Apply(r.Context, b))
	s.finish()
}

func (s *stepper) state(r *kgo.Record, key string) persistence.Snapshot {
	s.w.Helper()
	state, _, err := s.Recover(r.Context, []byte(key))
	require.NoError(s.w, err)
	return state
}

// update returns the batch that gives the state of r's key a value.
func (s *stepper) update(r *kgo.Record, value []byte) persistence.Batch {
	return persistence.Batch{Snapshots: []persistence.Snapshot{s.state(r, string(r.Key)).Update(r, value)}}
}

// next returns the batch that counts r in the state of its key.
func (s *stepper) next(r *kgo.Record, outputs ...*kgo.Record) persistence.Batch {
	b := s.update(r, plusOne(s.state(r, string(r.Key))))
	b.Outputs = outputs
	return b
}

// count runs the next n calls, each of which counts its record and writes the outputs.
func (s *stepper) count(n int, outputs ...*kgo.Record) {
	s.w.Helper()
	for range n {
		r := s.begin()
		s.finishWith(r, s.next(r, outputs...))
	}
}

// hold counts the next record with the outputs, and holds its transaction at the given request. Later batches wait in the queue.
func (s *stepper) hold(request kmsg.Key, outputs ...*kgo.Record) *kit.Fault {
	r := s.begin()
	b := s.next(r, outputs...)
	held := s.network.Next(request, kit.Hold)
	s.finishWith(r, b)
	held.Await()
	return held
}

func (s *stepper) awaitCommitted(offset int64) {
	s.w.Helper()
	s.w.Eventually("the records are committed", func() bool { return s.w.Committed(0).Offset == offset })
	synctest.Wait()
}

// sizes returns the calls and the records of each transaction, as "calls/records".
func (s *stepper) sizes() (sizes []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, i := range s.transactions {
		sizes = append(sizes, fmt.Sprint(i.Writes, "/", i.Records))
	}
	return sizes
}
