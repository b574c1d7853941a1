package flow

import (
	"context"
	"iter"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// ErrElsewhere means that this member does not currently serve the key's partition. Use
// [persistence.Module.Locate] to find the owner.
var ErrElsewhere = scheduler.ErrElsewhere

// Answer is the committed state of a key.
type Answer[S any] struct {
	Key   string
	State S
	// Partition and Offset are a position in the primary input, the input topic that the service started
	// with. The state includes all of the key's events below Offset, except for events that Spec.InOrder is
	// still buffering. Both fields are -1 if the key does not exist and the partitioner is
	// persistence.AnyPartition.
	Partition int32
	Offset    int64

	existence
}

// existence holds the result of Answer.Exists. Package stream sets it too.
type existence = sealed.Value[bool]

// Exists reports whether the key has a state. If it has none, State is the zero value.
func (a Answer[S]) Exists() bool { return sealed.Open(a.existence) }

func publicAnswer[S any](a engine.Answer) Answer[S] {
	return Answer[S]{Key: a.Key, State: codecs.Value[S](a.State), Partition: a.Partition, Offset: a.Offset, existence: sealed.New(a.Exists)}
}

// Get returns a copy of a key's committed state. It never exposes a change that could still be rolled back.
// It returns [ErrElsewhere] if another member serves the key's partition, or if this member has not finished
// recovering the partition.
//
// Get may wait for a commit, at most until ctx is done. It is safe for concurrent use, and folds continue while
// it waits. Do not call it from the flow's own folds, timers or ticks, because it may wait for them to return.
// To read states without waiting, use a [View] of the snapshot topic.
//
// # Freshness
//
// If a transaction is in flight, Get may wait for it. If that transaction writes the key, Get returns the
// state that was written, even if more events have been folded since. The answer can therefore lack events
// that were folded before the call; see Answer.Offset. Otherwise, if the key has uncommitted changes, Get
// adds them to the next transaction and waits for it to commit.
//
// A member that has not yet noticed that it is disconnected from the brokers may return stale state for up to
// the session timeout.
//
// # Missing keys
//
// With a custom Spec.Key, a key's partition is unknown, so ErrElsewhere may also mean that the key does not
// exist.
//
// If the flow runs on several modules, any of them may have the key. A member reports the key as absent only
// if it serves the key's partition in every module.
//
// A member that does not serve all partitions verifies the partitioner before it reports a key as absent,
// which may sample the snapshot topic for up to 2 s. If the verification fails,
// the error matches both ErrElsewhere and [persistence.ErrPartitioner]. The handlers of package answers then
// search all members for the key.
//
// # With a local store
//
// With a [persistence.LocalStore], queries read from the store without filling the flow's cache. If the store
// fails, Get returns ErrElsewhere together with the cause.
func (f *Flow[S]) Get(ctx context.Context, key string) (Answer[S], error) {
	a, err := f.engine().Get(ctx, key)
	return publicAnswer[S](a), err
}

// All iterates over the states in the partitions that this member serves when the iteration starts, one
// partition at a time. It reads each state like [Flow.Get], and prefetches up to 256 keys. A slow loop body
// does not block folds. All keeps a list of the current partition's keys in memory; with a
// [persistence.LocalStore], it reads the keys from the store incrementally instead.
//
// The iteration ends after an error, which is [ErrElsewhere] if a partition was released in the
// meantime. To list the states of all members in key order, use package answers.
func (f *Flow[S]) All(ctx context.Context) iter.Seq2[Answer[S], error] {
	return func(yield func(Answer[S], error) bool) {
		f.engine().All(ctx)(func(a engine.Answer, err error) bool { return yield(publicAnswer[S](a), err) })
	}
}
