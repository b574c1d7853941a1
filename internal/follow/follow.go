// Package follow keeps a copy of a compacted topic equal to the topic.
//
// Run watches the topic's metadata and runs one fetch loop for each leader (leader.go). A partition (partition.go) passes
// every response through Check (checkpoint.go) before it delivers records. A kgo consumer cannot do this job: it hides
// offset gaps, batch headers and the responses for idle partitions.
package follow

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Sink holds the copy. Calls for one partition are sequential, calls for different partitions concurrent.
type Sink interface {
	// Apply receives committed records in order. They are valid until it returns. Its error ends Run.
	Apply(partition int32, records []*kgo.Record) error
	// Trim drops the rows below an offset. If it returns false, the partition is discarded instead.
	Trim(partition int32, logStart int64) bool
	// Discard invalidates all rows of a partition. A load follows.
	Discard(partition int32)
	// Loaded ends a load.
	Loaded(partition int32)
	// Progress is called for a new partition, and after every response or error.
	Progress(partition int32, p Progress)
	// Ready is called once, when no partition is loading for the first time.
	Ready()
}

// Progress is the state of a partition. Its Checkpoint covers exactly the records applied so far.
type Progress struct {
	Checkpoint
	End     int64     // the last high watermark seen
	AsOf    time.Time // the copy has every record committed before this time; zero until first known
	Err     error     // the error of the last attempt, or nil
	Removed bool      // the topic was recreated without this partition
}

// Config configures Run. Only Resume and History are optional.
type Config struct {
	Client       *kgo.Client // must not fetch for anything else
	Topic        string
	Sink         Sink
	Logger       *slog.Logger
	StallTimeout time.Duration        // how long to retry without progress before Sink.Ready
	Resume       map[int32]Checkpoint // copies that the sink already has; they are loaded only if Check discards them
	History      map[int32]string     // the current values of Checkpoint.History
}

// StalledError means that a partition's load made no progress for Config.StallTimeout.
type StalledError struct {
	Partition, LeaderEpoch int32
	Position, Target       int64
	Since                  time.Time
	Cause                  error // nil if the leader answered
}

func (e *StalledError) Error() string {
	return fmt.Sprintf("loading partition %d stalled at offset %d of %d (last error: %v)", e.Partition, e.Position, e.Target, e.Cause)
}

// ErrGoexit means that the sink ended the goroutine that called it.
var ErrGoexit = errors.New("a callback called runtime.Goexit")

const (
	metadataInterval = 5 * time.Second
	requestTimeout   = 10 * time.Second // for requests that return no records
	staleAfter       = 10 * time.Second // a copy that is further behind is logged
	warnInterval     = time.Minute
	concurrency      = 8 // partitions of one leader that are decoded at a time
)

type follower struct {
	Config
	ctx     context.Context
	fail    context.CancelCauseFunc
	refresh chan struct{} // requests a metadata refresh

	// These change only while no fetch loop runs.
	layout     layout
	partitions []*partition

	listed   atomic.Pointer[time.Time] // when the set of partitions was last confirmed
	settings atomic.Pointer[settings]
	loading  atomic.Int32 // number of partitions that are loading
	ready    atomic.Bool
	missing  atomic.Bool // the last metadata response did not know the topic
}

// Run follows the topic until ctx ends, and returns the cause. Before Sink.Ready, it fails on errors that retrying cannot
// fix and after StallTimeout. From then on it retries all broker errors and reports them as Progress.
func Run(ctx context.Context, cfg Config) error {
	f := &follower{Config: cfg, refresh: make(chan struct{}, 1)}
	f.ctx, f.fail = context.WithCancelCause(ctx)
	defer f.fail(nil)
	f.listed.Store(new(time.Time))
	var wg sync.WaitGroup
	f.spawn(&wg, func() { f.fail(f.run(f.ctx)) })
	wg.Wait()
	return context.Cause(f.ctx)
}

func (f *follower) run(ctx context.Context) error {
	next, err := f.connect(ctx)
	for err == nil {
		f.adopt(next)
		stop := f.startLoops(ctx)
		next = f.awaitChange(ctx)
		stop()
		err = context.Cause(ctx)
	}
	return err
}

// adopt makes the partitions match a layout.
func (f *follower) adopt(next layout) {
	recreated := next.Identity != f.layout.Identity || len(next.leaders) < len(f.partitions)
	f.layout = next
	if recreated {
		for _, p := range f.partitions {
			p.discard("the topic was recreated")
		}
	}
	count := len(next.leaders)
	for id := range f.Resume {
		count = max(count, int(id)+1)
	}
	for id := len(f.partitions); id < count; id++ {
		f.partitions = append(f.partitions, newPartition(f, int32(id)))
	}
	for _, p := range f.partitions[len(next.leaders):] {
		p.remove()
	}
	f.partitions, f.Resume = f.partitions[:len(next.leaders)], nil
	for id, p := range f.partitions {
		p.assign(next.leaders[id])
	}
	f.listed.Store(&next.requested)
	f.checkReady()
}

func (f *follower) checkReady() {
	if f.loading.Load() == 0 && f.ctx.Err() == nil && !f.ready.Swap(true) {
		f.Sink.Ready()
	}
}

func (f *follower) startLoops(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	byLeader := make(map[int32][]*partition)
	for _, p := range f.partitions {
		byLeader[p.leader.id] = append(byLeader[p.leader.id], p)
	}
	var wg sync.WaitGroup
	for _, partitions := range byLeader {
		f.spawn(&wg, func() { newFetchLoop(f, partitions).run(ctx) })
	}
	wg.Go(func() { f.logStaleness(ctx) })
	return func() { cancel(); wg.Wait() }
}

// awaitChange refreshes the metadata until it differs from the layout in use, or ctx ends.
func (f *follower) awaitChange(ctx context.Context) layout {
	var pause time.Duration
	var warned time.Time
	for sleep(ctx, pause) {
		select {
		case <-f.refresh:
			pause = backoff(pause, metadataInterval)
		case <-time.After(metadataInterval):
			pause = 0
		case <-ctx.Done():
		}
		next, err := f.describe(ctx)
		f.missing.Store(errors.Is(err, kerr.UnknownTopicOrPartition))
		if err != nil {
			if ctx.Err() == nil && due(&warned) {
				f.Logger.Warn("cannot refresh the table's metadata; retrying", "error", err)
			}
			continue
		}
		next = f.layout.merge(next, func(id int) bool { return f.partitions[id].published.Load().stuck() })
		if next.Identity != f.layout.Identity || !slices.Equal(next.leaders, f.layout.leaders) {
			return next
		}
		f.listed.Store(&next.requested)
		_, _ = f.readSettings(ctx, time.Minute) // a partition that needs them reports the error
	}
	return layout{}
}

// logStaleness warns while partitions are stale. It has its own goroutine, since the fetch loops may
// be blocked in a request or in the sink.
func (f *follower) logStaleness(ctx context.Context) {
	var warned time.Time
	for sleep(ctx, 2*time.Second) {
		var stale []int32
		var cause error
		for _, p := range f.partitions {
			if s := p.published.Load(); s.stale() {
				if stale = append(stale, p.id); s.err != nil {
					cause = s.err
				}
			}
		}
		if len(stale) > 0 && due(&warned) {
			f.Logger.Warn("the table is stale; check brokers, open transactions and slow callbacks", "partitions", stale, "error", cause)
		} else if len(stale) == 0 && !warned.IsZero() {
			warned = time.Time{}
			f.Logger.Info("the table is being updated again")
		}
	}
}

// spawn starts a goroutine that may call the sink.
func (f *follower) spawn(wg *sync.WaitGroup, run func()) {
	wg.Go(func() {
		returned := false
		defer func() {
			if v := recover(); v != nil {
				panic(v) // not to be reported as ErrGoexit
			}
			if !returned {
				f.fail(ErrGoexit)
			}
		}()
		run()
		returned = true
	})
}

// due limits a warning to one per warnInterval.
func due(last *time.Time) bool {
	if time.Since(*last) < warnInterval {
		return false
	}
	*last = time.Now()
	return true
}

func backoff(last, limit time.Duration) time.Duration {
	return min(max(2*last, 20*time.Millisecond), limit)
}

func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
