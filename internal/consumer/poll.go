package consumer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/wait"
)

// Poller polls the group consumer and dispatches the results to the ownerships. It performs all
// seeks itself, between polls, so that no record from the old position is delivered after a seek.
// Set all exported fields before calling Run.
type Poller struct {
	Client *kgo.Client
	Group  string
	Log    *slog.Logger
	Find   func(id int32) (*Inputs, error) // returns a partition's inputs or its refusal; neither if it is not assigned
	All    func() []*Inputs                // returns the inputs of all assigned partitions that are not refused
	Fail   func(error)                     // ends the module's Run with an error

	mu        sync.Mutex
	kept      time.Time // time of the first UNRELEASED_INSTANCE_ID since the last Start
	starting  []*Inputs
	interrupt context.CancelFunc
}

// Start interrupts the current poll, so that the next one includes the inputs of a new ownership. It
// does not block, and may be called from any goroutine.
func (l *Poller) Start(p *Inputs) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.starting = append(l.starting, p)
	l.kept = time.Time{}
	if l.interrupt != nil {
		l.interrupt()
	}
}

// Run polls until ctx ends or the client is closed.
func (l *Poller) Run(ctx context.Context) {
	for ctx.Err() == nil && l.Client.Context().Err() == nil { // polling a closed client would spin
		poll, cancel := context.WithCancel(ctx)
		l.mu.Lock()
		starting := l.starting
		l.starting, l.interrupt = nil, cancel
		l.mu.Unlock()
		l.begin(starting)
		fetches := l.Client.PollFetches(poll)
		cancel()
		l.dispatchAll(fetches)
	}
}

// startOwnerships starts fetching for the ownerships that are not already being released.
func (l *Poller) begin(starting []*Inputs) {
	var inputs []*InputPartition
	for _, p := range starting {
		if p.cfg.ReleaseReason() == nil {
			inputs = append(inputs, p.All...)
		}
	}
	l.fetch(inputs)
	for _, p := range starting { // a successor that has appeared meanwhile cannot rely on kgo's position
		if next, _ := l.Find(p.id); next != nil && next != p {
			for _, in := range next.All {
				in.unlocate()
			}
		}
	}
}

// seekAndResume starts fetching partitions at their resume positions. Each SetOffsets restarts all
// of kgo's fetches, so the seeks are combined into one call.
func (l *Poller) fetch(partitions []*InputPartition) {
	if len(partitions) == 0 {
		return
	}
	ids := make(map[string][]int32)
	moves := make(map[string]map[int32]kgo.EpochOffset)
	for _, p := range partitions {
		topic := p.Topic.Name
		ids[topic] = append(ids[topic], p.ID)
		if at, move := p.start(); move { // no poll runs between this and the seek
			if moves[topic] == nil {
				moves[topic] = make(map[int32]kgo.EpochOffset)
			}
			moves[topic][p.ID] = kgo.EpochOffset{Epoch: at.Epoch, Offset: at.Offset}
		}
	}
	if len(moves) > 0 {
		l.Client.SetOffsets(moves)
	}
	l.Client.ResumeFetchPartitions(ids)
}

// dispatchAll dispatches errors before records. After data loss kgo continues from another offset,
// and one poll may list records from there before the error.
func (l *Poller) dispatchAll(fetches kgo.Fetches) {
	for _, failed := range []bool{true, false} {
		fetches.EachPartition(func(f kgo.FetchTopicPartition) {
			if failed == (f.Err != nil) {
				l.dispatch(f)
			}
		})
	}
}

// wakeInterval bounds how long a lost wakeup in kgo delays fetching. See WakeFetchers.
const nudgeInterval = 250 * time.Millisecond

// WakeFetchers periodically wakes kgo's fetch loops until ctx ends.
//
// It works around a lost wakeup in franz-go v1.22.3, seen once in several thousand takeovers. A
// broker's fetch loop first loads the consumer session and then joins it. If SetOffsets or a
// rebalance replaces the session in between, the loop exits and misses the new session's wakeup, so
// nothing is fetched from that broker until the next one. Resuming an empty set of partitions wakes
// the loops, and sends no request if there is nothing to fetch.
func (l *Poller) WakeFetchers(ctx context.Context) {
	wait.Every(ctx, nudgeInterval, func() { l.Client.ResumeFetchPartitions(nil) })
}

// dispatch passes one partition's records or fetch error to its ownership.
func (l *Poller) dispatch(f kgo.FetchTopicPartition) {
	if f.Err != nil && l.dispatchCommon(f) {
		return
	}
	p, refused := l.Find(f.Partition)
	var in *InputPartition
	if p != nil {
		in, _ = p.InputOf(&kgo.Record{Topic: f.Topic, Partition: f.Partition})
	}
	switch {
	case refused != nil:
		// The handler polled before it refused the partition. Pausing on this goroutine cannot race with
		// seekAndResume.
		l.Client.PauseFetchPartitions(map[string][]int32{f.Topic: {f.Partition}})
	case in == nil:
		if f.Err != nil && !kerr.IsRetriable(f.Err) { // kgo reports retriable errors for every partition of the topic
			l.Log.Warn("fetch error for a partition that this member does not own", "topic", f.Topic, "partition", f.Partition, "error", f.Err)
		}
	case f.Err != nil && !in.isLocated() && (!kerr.IsRetriable(f.Err) || errdefs.IsAny(f.Err, kerr.UnknownTopicID, kerr.UnknownTopicOrPartition)):
		// kgo fetches the committed offset once, on assignment. If that fails, it does not consume the
		// partition until it rejoins the group. The other retriable errors come from metadata requests,
		// which kgo does retry.
		l.Fail(fmt.Errorf("persistence: fetching the committed offset of partition %d of %s: %w", p.id, f.Topic, f.Err))
	default:
		in.deliver(f)
	}
}

// handleGeneralError handles an error that is not specific to one partition, and reports whether
// f.Err was such an error.
func (l *Poller) dispatchCommon(f kgo.FetchTopicPartition) bool {
	_, session := errors.AsType[*kgo.ErrGroupSession](f.Err)
	switch {
	case errors.Is(f.Err, context.Canceled) || errors.Is(f.Err, kgo.ErrClientClosed):
	case session:
		l.groupError(f.Err)
	case f.Topic == "": // a whole request or response exceeded a size limit
		for _, p := range l.All() {
			for _, in := range p.All {
				in.deliver(f)
			}
		}
	case f.Partition < 0 && kerr.IsRetriable(f.Err): // if the error persists, the topic's partitions report it
	case f.Partition < 0: // kgo keeps using the topic's previous metadata
		l.Log.Warn("refreshing the topic's metadata failed; retrying", "topic", f.Topic, "error", f.Err)
	default:
		return false
	}
	return true
}

// instanceIDTimeout is how long to wait for another process to release the group instance ID. It
// exceeds the longest session that brokers allow by default under KIP-848
// (group.consumer.max.session.timeout.ms, 60 s). The holder can be this same process, if the
// response to its first heartbeat was lost.
const placePatience = 75 * time.Second

// handleGroupError handles the error that ended a group session. kgo rejoins by itself, so Fail is
// called only if rejoining cannot succeed.
func (l *Poller) groupError(err error) {
	if errors.Is(err, kerr.GroupAuthorizationFailed) {
		err = fmt.Errorf("%w (allow READ on the group)", err)
	}
	if errors.Is(err, kerr.UnreleasedInstanceID) {
		l.mu.Lock()
		since := l.kept
		if since.IsZero() {
			l.kept = time.Now()
		}
		l.mu.Unlock()
		switch {
		case since.IsZero():
			l.Log.Warn("the group instance ID is still held by another process; waiting for its session to expire", "group", l.Group, "error", err)
			return
		case time.Since(since) < placePatience:
			return
		}
	}
	if errdefs.IsNonRetriable(err) || errdefs.IsGroupFatal(err) {
		l.Fail(fmt.Errorf("persistence: group %s: %w", l.Group, err))
		return
	}
	l.Log.Warn("the group session failed; rejoining", "group", l.Group, "error", err)
}
