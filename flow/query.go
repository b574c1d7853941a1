package flow

import (
	"context"
	"iter"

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
	// There is the result of [Answer.Exists].
	//
	// Deprecated: Use [Answer.Exists].
	There bool
	// Partition and Offset are a position in the primary input, the input topic that the service started
	// with. The state includes all of the key's events below Offset, except for events that Spec.InOrder is
	// still buffering. Both fields are -1 if the key does not exist and the partitioner is
	// persistence.AnyPartition.
	Partition int32
	Offset    int64
}

// Exists reports whether the key has a state. If it has none, State is the zero value.
func (a Answer[S]) Exists() bool { return a.There }

func publicAnswer[S any](a engine.Answer) Answer[S] {
	return Answer[S]{Key: a.Key, State: codecs.Value[S](a.State), There: a.Exists, Partition: a.Partition, Offset: a.Offset}
}

func publicAnswers[S any](answers iter.Seq2[engine.Answer, error]) iter.Seq2[Answer[S], error] {
	return func(yield func(Answer[S], error) bool) {
		answers(func(a engine.Answer, err error) bool { return yield(publicAnswer[S](a), err) })
	}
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
// which may involve a request to the brokers; see [persistence.Placement.Verify]. If the verification fails,
// the error matches both ErrElsewhere and [persistence.ErrPartitioner]. In that case, call [Flow.Find] on all
// members instead.
//
// # With a local store
//
// With a [persistence.LocalStore], queries read from the store without filling the flow's cache. If the store
// fails, Get returns ErrElsewhere together with the cause.
func (f *Flow[S]) Get(ctx context.Context, key string) (Answer[S], error) {
	a, err := f.engine.Get(ctx, key)
	return publicAnswer[S](a), err
}

// Find searches all partitions that this member serves for a key, regardless of the partitioner. It blocks
// like [Flow.Get], but never returns ErrElsewhere.
//
// If the key is not found, Find returns the sorted list of partitions that it searched. You can conclude that
// the key does not exist once the lists from all members together cover every partition.
func (f *Flow[S]) Find(ctx context.Context, key string) (answer Answer[S], searched []int32, err error) {
	a, searched, err := f.engine.Find(ctx, key)
	return publicAnswer[S](a), searched, err
}

// All iterates over the states in the partitions that this member serves when the iteration starts, one
// partition at a time. It reads each state like [Flow.Get], and prefetches up to 256 keys. A slow loop body
// does not block folds. All keeps a list of the current partition's keys in memory; with a
// [persistence.LocalStore], it reads the keys from the store incrementally instead.
//
// The iteration ends after an error, which is [ErrElsewhere] if a partition was released in the
// meantime.
func (f *Flow[S]) All(ctx context.Context) iter.Seq2[Answer[S], error] {
	return publicAnswers[S](f.engine.All(ctx))
}

// Page returns the first n states whose keys sort bytewise after the given key, and the partitions
// that this member serves. Each state is read as by [Flow.Get]. Only the last page has fewer than n
// states. The error is [ErrElsewhere] if a partition was released in the meantime.
//
// The first call sorts the keys in memory. Later calls use that index, which takes 16 bytes per key, so
// their cost depends on the page's size. With a [persistence.LocalStore], a call reads
// only the page's range of keys, including recently deleted ones, and the keys that are being written.
//
// With several modules, all states of a key are on the same page, even if it then has more than n.
func (f *Flow[S]) Page(ctx context.Context, after string, n int) (states []Answer[S], partitions []int32, err error) {
	page, partitions := f.After(ctx, after, n)
	for a, err := range page {
		if err != nil {
			return nil, nil, err
		}
		states = append(states, a)
	}
	return states, partitions, nil
}

// After is like [Flow.Page], but returns an iterator that holds few states in memory at a time. Use
// it if states are large or the loop may stop early. The iteration ends after an error.
func (f *Flow[S]) After(ctx context.Context, key string, n int) (states iter.Seq2[Answer[S], error], partitions []int32) {
	page, partitions := f.engine.After(ctx, key, n)
	return publicAnswers[S](page), partitions
}
