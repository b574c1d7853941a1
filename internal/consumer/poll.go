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

// Poller is the goroutine that polls the consumer. Whatever moves the consumer's
// position is done by it, between polls, so that no polled records are under way
// meanwhile.
type Poller struct {
	Client *kgo.Client
	Group  string
	Log    *slog.Logger
	Find   func(id int32) (*Inputs, error) // the partition's inputs, or why it is refused; neither if it is not assigned
	All    func() []*Inputs                // of all partitions that are assigned and not refused
	Fail   func(error)                     // ends Run

	mu        sync.Mutex
	kept      time.Time // since when the group keeps this member's place for another process
	starting  []*Inputs
	interrupt context.CancelFunc
}

// Start has the poller fetch for a partition from its next poll on.
func (l *Poller) Start(p *Inputs) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.starting = append(l.starting, p)
	l.kept = time.Time{}
	if l.interrupt != nil {
		l.interrupt()
	}
}

func (l *Poller) Run(ctx context.Context) {
	for ctx.Err() == nil && l.Client.Context().Err() == nil { // else kgo returns at once, each time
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

// begin has the client fetch for ownerships.
func (l *Poller) begin(starting []*Inputs) {
	var inputs []*InputPartition
	for _, p := range starting {
		if p.cfg.ReleaseReason() == nil {
			inputs = append(inputs, p.All...)
		}
	}
	l.fetch(inputs)
	for _, p := range starting { // one may have ended meanwhile
		if next, _ := l.Find(p.id); next != nil && next != p {
			for _, in := range next.All {
				in.unlocate()
			}
		}
	}
}

// fetch has the client fetch for partitions from where their ownerships begin. It begins all its
// fetches anew when it is moved, so what comes together is moved together.
func (l *Poller) fetch(partitions []*InputPartition) {
	if len(partitions) == 0 {
		return
	}
	ids := make(map[string][]int32)
	moves := make(map[string]map[int32]kgo.EpochOffset)
	for _, p := range partitions {
		topic := p.Topic.Name
		ids[topic] = append(ids[topic], p.ID)
		if at, move := p.start(); move { // nothing is polled before it is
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

// dispatchAll takes errors before records. After a loss kgo goes on from elsewhere, may
// have records from there already, and has them before the error.
func (l *Poller) dispatchAll(fetches kgo.Fetches) {
	for _, failed := range []bool{true, false} {
		fetches.EachPartition(func(f kgo.FetchTopicPartition) {
			if failed == (f.Err != nil) {
				l.dispatch(f)
			}
		})
	}
}

// nudgeInterval is how long a fetch that kgo has forgotten is missing.
const nudgeInterval = 250 * time.Millisecond

// WakeFetchers has kgo look again whether there is something to fetch. Its fetch loop
// of a broker reads the consumer's session first and joins it then. If the session is
// replaced in between, as SetOffsets and every rebalance do, the loop ends, and
// what the new session told it meanwhile is lost: nothing more is fetched from that
// broker, until something else tells it (franz-go v1.22.3; seen in one of some
// thousand takeovers). Resuming nothing tells it, and sends nothing where there is
// nothing to fetch.
func (l *Poller) WakeFetchers(ctx context.Context) {
	wait.Every(ctx, nudgeInterval, func() { l.Client.ResumeFetchPartitions(nil) })
}

// dispatch hands fetched records, and errors of fetches, to their owner.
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
		// Its handler has polled before it refused. This is the one goroutine that resumes.
		l.Client.PauseFetchPartitions(map[string][]int32{f.Topic: {f.Partition}})
	case in == nil:
		if f.Err != nil && !kerr.IsRetriable(f.Err) { // those are told of every partition of the topic
			l.Log.Warn("fetch error for a partition that this member does not own", "topic", f.Topic, "partition", f.Partition, "error", f.Err)
		}
	case f.Err != nil && !in.isLocated() && (!kerr.IsRetriable(f.Err) || errdefs.IsAny(f.Err, kerr.UnknownTopicID, kerr.UnknownTopicOrPartition)):
		// kgo asks for the committed offset once, when the partition is assigned, and
		// consumes none for which it got an error until it joins the group anew. Other errors
		// that may pass are of the metadata, which it asks for again.
		l.Fail(fmt.Errorf("persistence: fetching the committed offset of partition %d of %s: %w", p.id, f.Topic, f.Err))
	default:
		in.deliver(f)
	}
}

// dispatchCommon deals with an error that is not one partition's, and reports whether it
// is none.
func (l *Poller) dispatchCommon(f kgo.FetchTopicPartition) bool {
	_, session := errors.AsType[*kgo.ErrGroupSession](f.Err)
	switch {
	case errors.Is(f.Err, context.Canceled) || errors.Is(f.Err, kgo.ErrClientClosed):
	case session:
		l.groupError(f.Err)
	case f.Topic == "": // a request for a broker's partitions, whose size is over a limit
		for _, p := range l.All() {
			for _, in := range p.All {
				in.deliver(f)
			}
		}
	case f.Partition < 0 && kerr.IsRetriable(f.Err): // its partitions say so if it lasts
	case f.Partition < 0: // what is known of the topic stays in use
		l.Log.Warn("refreshing the topic's metadata failed; retrying", "topic", f.Topic, "error", f.Err)
	default:
		return false
	}
	return true
}

// placePatience is longer than a session that brokers allow by default under KIP-848 (group.consumer.max.session.timeout.ms,
// 60 s). The process before may be this very one, if the answer to its first request was lost.
const placePatience = 75 * time.Second

// groupError is what kgo says when the group session ended in an error. It joins
// again by itself, which helps unless nobody will ever let it in.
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
