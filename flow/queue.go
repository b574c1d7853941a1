package flow

import "github.com/twmb/franz-go/pkg/kgo"

// task is an event that waits.
type task struct {
	event      *kgo.Record // the fold may have changed it, unless worker.keeps is set
	position   position
	source     inputOffset
	key        []byte
	streamTime int64 // the events' time
	bytes      int   // of the event, as it came
	keyErr     error // of Spec.Key
}

// taskQueue has events in the batches in which they came.
type taskQueue struct {
	batches [][]task // none is empty
	len     int      // events
}

// put takes a batch over.
func (q *taskQueue) put(batch []task) {
	if len(batch) > 0 {
		q.batches, q.len = append(q.batches, batch), q.len+len(batch)
	}
}

func (q *taskQueue) first() *task { return &q.batches[0][0] }

// take removes the first event. The pointer stays valid.
func (q *taskQueue) take() *task {
	t := q.first()
	if q.batches[0] = q.batches[0][1:]; len(q.batches[0]) == 0 {
		q.batches[0] = nil
		q.batches = q.batches[1:]
	}
	q.len--
	return t
}
