package follow

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/wire"
)

const (
	maxPollWait  = time.Second // bounds how old Progress.AsOf gets on an idle partition
	minPollBytes = 64 << 10
	maxPollBytes = 8 << 20
)

// fetchLoop reads all partitions of one leader. Each round sends one fetch and applies its response.
type fetchLoop struct {
	f          *follower
	partitions []*partition
	maxWait    time.Duration
	maxBytes   int32
	bytes      int32 // per fetch; shrinks on a link that is too slow for the client's request timeout
	ahead      *poll // sent while the last response was applied
}

// poll is one fetch. Its results are valid once done is closed.
type poll struct {
	wants          []cursor.Want
	sent, received time.Time
	results        []cursor.Polled
	err            error
	done           chan struct{}
}

func newFetchLoop(f *follower, partitions []*partition) *fetchLoop {
	l := &fetchLoop{f: f, partitions: partitions, maxWait: maxPollWait, maxBytes: maxPollBytes}
	if wait, ok := f.Client.OptValue(kgo.FetchMaxWait).(time.Duration); ok {
		l.maxWait = min(l.maxWait, wait)
	}
	if bytes, _ := f.Client.OptValue(kgo.FetchMaxBytes).(int32); bytes > 0 {
		l.maxBytes = min(l.maxBytes, bytes)
	}
	l.bytes = l.maxBytes
	list := wire.NewLister(f.Client)
	for _, p := range partitions {
		p.list = list
	}
	return l
}

func (l *fetchLoop) run(ctx context.Context) {
	for ctx.Err() == nil {
		l.round(ctx)
	}
	if l.ahead != nil {
		<-l.ahead.done
	}
}

func (l *fetchLoop) round(ctx context.Context) {
	l.prepare(ctx)
	active, wants, wait := l.plan()
	if len(active) == 0 {
		sleep(ctx, wait)
		return
	}
	current := l.fetch(ctx, wants, wait)
	if current.err != nil {
		for _, p := range active {
			p.endAttempt(ctx, current.err)
		}
		return
	}
	l.readAhead(ctx, current)
	l.each(active, concurrency, func(i int, p *partition) {
		p.endAttempt(ctx, p.consume(ctx, current.results[i], current.sent, current.received))
	})
}

// prepare starts loads and validates interrupted copies. All run at once, so that their ListOffsets are merged.
func (l *fetchLoop) prepare(ctx context.Context) {
	var waiting []*partition
	for _, p := range l.partitions {
		if !p.prepared && !p.retryAt.After(time.Now()) {
			waiting = append(waiting, p)
		}
	}
	l.each(waiting, len(waiting), func(_ int, p *partition) {
		if err := p.prepare(ctx); err != nil {
			p.endAttempt(ctx, err)
		}
	})
}

// plan returns the partitions to fetch, and how long the broker may hold the request. A response is usable
// only once all of it has arrived, so a fetch for a takeover leaves out the partitions that may have a backlog.
func (l *fetchLoop) plan() (active []*partition, wants []cursor.Want, wait time.Duration) {
	wait = l.maxWait
	takeover := slices.ContainsFunc(l.partitions, (*partition).hasPriority)
	for _, p := range l.partitions {
		if pause := time.Until(p.retryAt); pause > 0 || !p.prepared {
			wait = min(wait, max(pause, 0)+time.Millisecond)
			continue
		}
		if takeover && p.urgent && !p.hasPriority() {
			continue
		}
		if p.urgent {
			wait = 0
		}
		active, wants = append(active, p), append(wants, cursor.Want{Cursor: p.cursor, Position: p.position()})
	}
	return active, wants, wait
}

// fetch returns the response for wants: the one requested ahead if it fits, or a new one.
func (l *fetchLoop) fetch(ctx context.Context, wants []cursor.Want, wait time.Duration) *poll {
	p := l.ahead
	if l.ahead = nil; p != nil {
		<-p.done
	}
	if p == nil || !slices.Equal(p.wants, wants) {
		p = l.send(ctx, wants, wait)
		<-p.done
	}
	if p.err != nil {
		l.bytes = min(max(l.bytes/4, minPollBytes), l.maxBytes)
	} else if p.received.Sub(p.sent) < 2*maxPollWait {
		l.bytes = min(l.bytes*2, l.maxBytes)
	}
	return p
}

// readAhead requests the rest of a backlog, unless a partition is about to leave the expected position.
func (l *fetchLoop) readAhead(ctx context.Context, current *poll) {
	wants, more := slices.Clone(current.wants), false
	for i, r := range current.results {
		if r.Err != nil || r.More && r.Next == wants[i].Position {
			return
		}
		wants[i].Position, more = r.Next, more || r.More
	}
	if more {
		l.ahead = l.send(ctx, wants, 0)
	}
}

func (l *fetchLoop) send(ctx context.Context, wants []cursor.Want, wait time.Duration) *poll {
	p, bytes := &poll{wants: wants, sent: time.Now(), done: make(chan struct{})}, l.bytes
	go func() {
		defer close(p.done)
		p.results, p.err = cursor.Poll(ctx, wants, wait, bytes)
		p.received = time.Now()
	}()
	return p
}

// each calls do for the partitions on up to limit goroutines, and waits.
func (l *fetchLoop) each(partitions []*partition, limit int, do func(int, *partition)) {
	queue := make(chan int, len(partitions))
	for i := range partitions {
		queue <- i
	}
	close(queue)
	var wg sync.WaitGroup
	for range min(limit, len(partitions)) {
		l.f.spawn(&wg, func() {
			for i := range queue {
				do(i, partitions[i])
			}
		})
	}
	wg.Wait()
}
