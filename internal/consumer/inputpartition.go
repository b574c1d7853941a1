package consumer

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// InputPartition is one partition of an input, as one ownership reads it: where it begins, the events
// that wait for the handler, and up to where they are done.
//
//	kgo fetches the committed offset    locate
//	the takeover decides                begin
//	the handler polls                   start, and then deliver and take
type InputPartition struct {
	Topic         *topics.InputTopic
	ID            int32
	log           *slog.Logger
	Offsets       offsets.Tracker
	OffsetFetched chan struct{}   // closed: kgo has fetched the committed offset
	wake          chan<- struct{} // there is something to take
	End           int64           // of the log, at the takeover

	mu struct {
		sync.Mutex
		kgoAt  int64            // where kgo starts to consume by itself; noPosition: not known, or it has moved on
		resume offsets.Position // where the ownership begins
		left   int64            // kgoAt, if the ownership begins elsewhere and nothing has come from there yet

		active  bool  // between polls only
		next    int64 // behind the last record that was read
		batches []offsets.Batch
		records int
		bytes   int
		since   time.Time // since when there are some
		paused  bool
		err     error   // that ended the reading
		trouble trouble // of any kind
		fault   trouble // of those errors that end the reading if they last
		closed  bool
	}
}

// maxWaiting is how many bytes of a partition's records wait for its handler before its
// fetching is paused; it goes on at half of that. What kgo has fetched by then is thrown
// away and fetched again, so a handler that is only a little behind must not come here:
// it is several fetches of the default size (kgo.FetchMaxPartitionBytes).
const maxWaiting = 16 << 20

func NewInputPartition(topic *topics.InputTopic, id int32, log *slog.Logger, wake chan<- struct{}) *InputPartition {
	in := &InputPartition{Topic: topic, ID: id, log: log, OffsetFetched: make(chan struct{}), wake: wake}
	in.mu.kgoAt, in.mu.left = offsets.NoPosition, offsets.NoPosition
	return in
}

// String names the topic and the partition.
func (in *InputPartition) String() string { return in.Topic.PartitionName(in.ID) }

// SetFetchedOffset notes where kgo starts to consume.
func (in *InputPartition) SetFetchedOffset(at int64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if !in.isLocated() {
		in.mu.kgoAt = at
		close(in.OffsetFetched)
	}
}

// unlocate notes that kgo is somewhere else by now, so that start has it moved.
func (in *InputPartition) unlocate() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.kgoAt = offsets.NoPosition
}

// isLocated reports whether kgo knows where to consume from.
func (in *InputPartition) isLocated() bool {
	select {
	case <-in.OffsetFetched:
		return true
	default:
		return false
	}
}

// Begin sets where the ownership resumes, once kgo is located. If the log does not have the position
// any more where kgo has begun, nothing is lost by it: a group's offset can outlive the topic that it
// was for.
func (in *InputPartition) Begin(resume offsets.Position, log wire.Span) {
	in.End = log.End
	in.Offsets.Start(resume)
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.resume = resume; in.mu.kgoAt == resume.Offset {
		return
	}
	in.mu.left = in.mu.kgoAt
	if isLossAt(in.mu.err, in.mu.left) {
		in.mu.err = nil
	}
}

// isLossAt reports whether kgo says that the log was cut below a position.
func isLossAt(err error, position int64) bool {
	loss, ok := errors.AsType[*kgo.ErrDataLoss](err)
	return ok && loss.ConsumedTo == position
}

func (in *InputPartition) Resume() offsets.Position {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.mu.resume
}

// start takes what is polled from now on, and reports whether kgo must be moved to where the
// ownership begins.
func (in *InputPartition) start() (at offsets.Position, move bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.active, in.mu.next = true, in.mu.resume.Offset
	return in.mu.resume, in.mu.kgoAt != in.mu.resume.Offset
}

// deliver is called by the poller. An error ends the reading, unless it may pass.
func (in *InputPartition) deliver(f kgo.FetchTopicPartition) {
	records, err := f.Records, f.Err
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed || in.mu.err != nil {
		return // after an error kgo may go on somewhere else
	}
	if isLossAt(err, in.mu.left) {
		return
	}
	switch {
	case len(records) == 0:
	case !in.mu.active:
		in.mu.kgoAt = offsets.NoPosition // somebody has resumed the partition: start has them read again
	default:
		in.mu.left, in.mu.trouble, in.mu.fault = offsets.NoPosition, trouble{}, trouble{}
		events, between := offsets.FilterControlRecords(records, &in.mu.next)
		if len(between) > 0 {
			in.Offsets.AddGaps(between)
		}
		in.put(events)
	}
	// An error counts even before the first poll has taken effect: it is about
	// the committed position, which kgo checks as soon as the partition is
	// assigned.
	if err != nil {
		in.failed(err, time.Now())
	}
	if in.mu.bytes >= maxWaiting && !in.mu.paused {
		in.mu.paused = true
		in.Topic.Pause(in.ID)
	}
	wait.Notify(in.wake)
}

// failed decides about an error of a fetch. It is called with the lock.
func (in *InputPartition) failed(err error, now time.Time) {
	lasted := in.mu.trouble.note(err, now)
	fault := time.Duration(0)
	if inputFailure(err, inputPatience) != nil { // what may pass does not shorten the time that this one has
		fault = in.mu.fault.note(err, now)
	}
	if failure := inputFailure(err, fault); failure != nil {
		in.mu.err = fmt.Errorf("persistence: %v: %w", in, failure)
		in.log.Error("fetching the input failed permanently", "error", failure)
	} else if !kerr.IsRetriable(err) || in.mu.trouble.tell() { // a change of leader is nothing to tell
		in.log.Warn("fetching the input failed; retrying", "error", err, "since", lasted)
	}
}

// suspend notes why nothing can be fetched now, and how long it took to find that out. It is tried again, and ends nothing.
func (in *InputPartition) suspend(why error, took time.Duration) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.trouble.took = took
	if lasted := in.mu.trouble.note(why, time.Now()); in.mu.trouble.tell() {
		in.log.Warn("the input partition's leader is unreachable; retrying", "error", why, "since", lasted)
	}
}

// put is called with the lock.
func (in *InputPartition) put(events offsets.Batch) {
	if len(events.Records) == 0 {
		return
	}
	if in.mu.records == 0 {
		in.mu.since = time.Now()
	}
	in.mu.batches = append(in.mu.batches, events)
	in.mu.records, in.mu.bytes = in.mu.records+len(events.Records), in.mu.bytes+events.Bytes
}

// take returns the next events, or what ended the reading; neither if there is nothing yet.
func (in *InputPartition) take() ([]*kgo.Record, error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if len(in.mu.batches) == 0 {
		return nil, in.mu.err
	}
	return in.next(), nil
}

// takeAll is take for all buffered events. It also returns the offset up to which the input has been read.
func (in *InputPartition) takeAll() (all []*kgo.Record, position int64, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if len(in.mu.batches) == 0 {
		return nil, in.mu.next, in.mu.err
	}
	all = in.next()
	for len(in.mu.batches) > 0 {
		all = append(all, in.next()...)
	}
	return all, in.mu.next, nil
}

// next is called with the lock.
func (in *InputPartition) next() []*kgo.Record {
	next := in.mu.batches[0]
	in.mu.batches[0] = offsets.Batch{}
	if in.mu.batches = in.mu.batches[1:]; len(in.mu.batches) == 0 {
		in.mu.batches = nil
	}
	in.mu.records, in.mu.bytes = in.mu.records-len(next.Records), in.mu.bytes-next.Bytes
	if in.mu.paused && in.mu.bytes <= maxWaiting/2 {
		in.mu.paused = false
		in.Topic.Resume(in.ID)
	}
	return next.Records
}

// backlog is how many records wait, and since when there are some.
func (in *InputPartition) backlog() (int, time.Time) {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.mu.records, in.mu.since
}

// Interrupted is why the input could not be read for a while, up to now.
func (in *InputPartition) Interrupted() error {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.mu.trouble.lasting(time.Now())
}

func (in *InputPartition) Drop() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.closed, in.mu.batches, in.mu.records, in.mu.bytes = true, nil, 0, 0
}
