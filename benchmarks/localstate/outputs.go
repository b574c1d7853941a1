package localstate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// outputs checks a service's committed outputs against its events, and records when they arrive. It is
// safe for concurrent use.
type outputs struct {
	mu       sync.Mutex
	pending  map[uint64]uint64  // the expected count, by event number
	expected uint64             // the highest event number that was sent
	highest  [partitions]uint64 // the highest event number that has arrived
	last     [partitions]time.Time
	longest  time.Duration // between two outputs of a partition
}

func newOutputs() *outputs { return &outputs{pending: make(map[uint64]uint64)} }

func (o *outputs) expect(number, count uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.pending[number], o.expected = count, number
}

// add returns an error unless the output is expected and has the expected count.
func (o *outputs) add(r *kgo.Record, now time.Time) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(r.Value) != outputFlagAt {
		return fmt.Errorf("the output %x of %s is malformed", r.Value, r.Key)
	}
	number := numberOf(r.Value)
	switch want, ok := o.pending[number]; {
	case !ok:
		return fmt.Errorf("the output of event %d is duplicated or unexpected", number)
	case countOf(r.Value) != want:
		return fmt.Errorf("the output of event %d counts %d events of %s instead of %d", number, countOf(r.Value), r.Key, want)
	}
	delete(o.pending, number)
	o.longest = max(o.longest, now.Sub(o.last[r.Partition]))
	o.last[r.Partition] = now
	o.highest[r.Partition] = max(o.highest[r.Partition], number)
	return nil
}

// watch adds the records of a read_committed reader until ctx ends or an output is wrong.
func (o *outputs) watch(ctx context.Context, reader *kgo.Client) error {
	for {
		fetches := reader.PollFetches(ctx)
		if ctx.Err() != nil {
			return nil
		}
		now := time.Now()
		for r := range fetches.RecordsAll() {
			if err := o.add(r, now); err != nil {
				return err
			}
		}
	}
}

// await waits for the outputs of the events that were sent before the call.
func (o *outputs) await(ctx context.Context) error {
	o.mu.Lock()
	numbers := slices.Collect(maps.Keys(o.pending))
	o.mu.Unlock()
	return await(ctx, fmt.Sprintf("the outputs of %d events", len(numbers)), 2*time.Millisecond, func() (bool, error) {
		o.mu.Lock()
		defer o.mu.Unlock()
		for ; len(numbers) > 0; numbers = numbers[1:] {
			if _, ok := o.pending[numbers[0]]; ok {
				return false, nil
			}
		}
		return true, nil
	})
}

// awaitServed waits until every partition has delivered the output of an event that was sent after the
// call. Outputs of earlier events prove nothing: a member that has ended may have committed them.
func (o *outputs) awaitServed(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, time.Minute, errors.New("none arrived within a minute; the members are stuck or cannot keep up with the events"))
	defer cancel()
	o.mu.Lock()
	expected := o.expected
	o.mu.Unlock()
	return await(ctx, "a new output of every partition", 2*time.Millisecond, func() (bool, error) {
		o.mu.Lock()
		defer o.mu.Unlock()
		return slices.Min(o.highest[:]) > expected, nil
	})
}

// takeLongestGap returns the longest gap between two outputs of a partition that ended since the last call.
func (o *outputs) takeLongestGap() (gap time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	gap, o.longest = o.longest, 0
	return gap
}
