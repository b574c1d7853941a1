package live

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const (
	keys      = 1000
	keyPrefix = "key-"

	// closingLead is longer than the rest of a run, and within the hour that a broker accepts.
	closingLead = 10 * time.Minute
)

// sender produces the input of a run, and remembers it.
type sender struct {
	workload
	client *kgo.Client
	topic  string
	random *rand.Rand

	mu     sync.Mutex
	events []event // only appended to
}

// results returns the results of the events that were sent so far.
func (s *sender) results() dueTimes {
	s.mu.Lock()
	events := s.events
	s.mu.Unlock()

	return s.program.results(events)
}

// during sends events at a mean rate per second until do returns, and waits until the brokers have them.
func (s *sender) during(ctx context.Context, rate int, do func(context.Context) error) error {
	if rate == 0 {
		return do(ctx)
	}

	produced := kgo.AbortingFirstErrPromise(s.client)
	sending, stop := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		// The schedule does not depend on the actual send times, so a delay does not lower the rate.
		for next := time.Now(); sleep(sending, time.Until(next)) == nil; next = next.Add(s.randomGap(rate)) {
			s.send(ctx, event{key: keyName(s.random.IntN(keys))}, produced)
		}
	})

	err := do(ctx)
	stop()
	running.Wait()
	return errors.Join(err, produced.Err())
}

// randomGap returns the time between two events of a Poisson process.
func (s *sender) randomGap(rate int) time.Duration {
	return time.Duration(s.random.ExpFloat64() / float64(rate) * float64(time.Second))
}

// sendClosing makes every earlier event show in a result. Three events for each key complete its last discount. Their
// timestamps are in the future, because only later events close the windows of Kafka Streams. Ours close by their idle timeout.
func (s *sender) sendClosing(ctx context.Context) error {
	produced := kgo.AbortingFirstErrPromise(s.client)
	for i := range 3 * keys {
		s.send(ctx, event{key: keyName(i % keys), closing: true}, produced)
	}
	return produced.Err()
}

// send gives an event its number and time, and produces it.
func (s *sender) send(ctx context.Context, e event, produced *kgo.FirstErrPromise) {
	s.mu.Lock()
	e.number, e.sent = len(s.events), time.Now()
	s.events = append(s.events, e)
	s.mu.Unlock()

	s.client.Produce(ctx, s.record(e), produced.Promise())
}

func (s *sender) record(e event) *kgo.Record {
	r := &kgo.Record{Topic: s.topic, Value: []byte(s.program.value(e)), Timestamp: e.sent}
	if e.closing {
		r.Timestamp = e.sent.Add(closingLead)
	}

	if s.program.keyed {
		r.Key = []byte(e.key)
		r.Partition = int32(persistence.Murmur2(r.Key, s.partitions))
	} else {
		r.Key = []byte(strconv.Itoa(e.number))
		r.Partition = int32(s.random.IntN(s.partitions))
	}
	return r
}

func keyName(number int) string { return fmt.Sprintf(keyPrefix+"%03d", number) }
