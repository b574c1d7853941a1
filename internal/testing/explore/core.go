package explore

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// core is a service on the core API that counts the events of each key and emits each count. Every record
// names the write that it belongs to, so that the logs can be compared with the results that the library
// returned.
type core struct {
	*runner
	events int
	random *rand.Rand

	// Guarded by runner.mu.
	acked   map[partitionKey]int64 // the source offsets of the newest acknowledged snapshots
	writes  []*write
	owners  []owner
	scratch map[int32]int // the number of writes of each partition, with Stores.Scratch
}

// partitionKey identifies a key within a partition.
type partitionKey struct {
	partition int32
	key       string
}

// write is one batch.
type write struct {
	owner     int // ownerships are numbered in the order in which they recovered
	partition int32
	size      int // records that must be in the logs if it succeeds
	done      bool
	isAtomic  bool // under an atomic loop, success means only that all records or none commit later
	err       error
}

// owner describes an ownership at its start.
type owner struct {
	name      string
	partition int32
	resume    int64
	counts    map[string]count
}

// count is the state of a key.
type count struct {
	n      int
	source int64
}

// Formats of the values of snapshots and outputs. Both end with the number of the write and of its ownership.
const (
	snapshotText = "%d %d of write %d of %d"
	outputText   = "%d of write %d of %d"
)

func (s *core) options() []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.RecordPartitioner(kgo.ManualPartitioner())), persistence.MaxOutstandingRecords(max(s.Outstanding, 1))}
}

func (s *core) event(int32) *kgo.Record {
	s.events++
	return &kgo.Record{Key: fmt.Append(nil, "k", s.random.IntN(s.Keys)), Value: fmt.Append(nil, s.events)}
}

func (s *core) serve(ctx context.Context, m *persistence.Module, l *member) error {
	if l.writeMode.usesModuleRecover() {
		return s.runLoop(ctx, m, l)
	}
	return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error { return s.handle(ctx, p, l) })
}

func (s *core) drainTime() time.Duration { return 0 }

// counter holds the counts of one ownership, and writes them.
type counter struct {
	s        *core
	p        *persistence.Partition
	apply    func(context.Context, persistence.Batch) error
	number   int  // of the ownership
	isAtomic bool // the member calls an atomic loop
	mu       sync.Mutex
	counts   map[string]count
	dirty    map[string][]int // counts that have not been emitted yet
	last     *kgo.Record
	// replays has the keys whose next write repeats an event, so that an atomic loop must leave it out.
	replays map[string]bool
}

// recoverCounter reads an ownership's state with read, and checks that it has every acknowledged write.
func (s *core) recoverCounter(p *persistence.Partition, l *member, read func(each func(persistence.Snapshot) error, forget func()) error) (*counter, error) {
	g := &counter{s: s, p: p, apply: p.Apply, counts: make(map[string]count), dirty: make(map[string][]int), replays: make(map[string]bool)}
	g.isAtomic = l.processing != nil
	s.mu.Lock()
	acked := maps.Clone(s.acked)
	s.mu.Unlock()
	err := read(func(snapshot persistence.Snapshot) (err error) {
		if !isScratch(snapshot.Key) {
			g.counts[string(snapshot.Key)], err = parseCount(snapshot)
		}
		return err
	}, func() { clear(g.counts) })
	if err != nil {
		return nil, err
	}
	l.handles.Store(p.ID(), p)

	s.mu.Lock()
	g.number = len(s.owners)
	s.owners = append(s.owners, owner{l.name, p.ID(), p.Resume(), maps.Clone(g.counts)})
	s.logLocked("member %s owns partition %d from offset %d, as ownership %d, with %v", l.name, p.ID(), p.Resume(), g.number, g.counts)
	s.mu.Unlock()
	for at, source := range acked {
		if c, ok := g.counts[at.key]; at.partition == p.ID() && (!ok || c.source < source) {
			s.reportFault("LOST: member %s recovered %s of partition %d as %+v, but event %d was acknowledged", l.name, at.key, p.ID(), c, source)
		}
	}
	return g, nil
}

// checkClosed checks that the handles of revoked or lost partitions refuse a write. The services stop writing in time,
// so their own writes would not show a handle that stays open.
func (s *runner) checkClosed(l *member, partitions []int32) {
	for _, id := range partitions {
		handle, ok := l.handles.LoadAndDelete(id)
		if !ok {
			continue
		}

		output := &kgo.Record{Topic: s.topic("out"), Partition: id, Value: []byte("from a closed handle")}
		err := handle.(*persistence.Partition).Apply(s.w.Ctx, persistence.Batch{Outputs: []*kgo.Record{output}})
		if err == nil {
			s.reportFault("CLOSED: member %s has released partition %d, and its handle can still write", l.name, id)
		}
	}
}

func parseCount(snapshot persistence.Snapshot) (c count, err error) {
	_, err = fmt.Sscanf(string(snapshot.Value), "%d %d", &c.n, &c.source)
	return c, err
}

func (s *core) handle(ctx context.Context, p *persistence.Partition, l *member) error {
	g, err := s.recoverCounter(p, l, func(each func(persistence.Snapshot) error, forget func()) error {
		_, err := p.Recover(ctx, each, forget)
		return err
	})
	if err != nil {
		return err
	}
	for polls := 1; ; polls++ {
		events, err := g.poll(ctx)
		s.waitWhileStalled(context.Background(), l)
		if errors.Is(err, persistence.ErrRevoked) || errors.Is(err, persistence.ErrClosed) {
			if refused := g.flush(ctx); refused != nil { // allowed only while faults are injected
				s.noteRejected(l, p.ID(), refused)
			}
		}
		if err != nil {
			return err
		}
		g.fold(events)
		if slices.ContainsFunc(events, func(*kgo.Record) bool { return s.shouldFail(l) }) {
			return errors.New("injected failure")
		}
		if l.writeMode != Lazy {
			err = g.persist(ctx, l.writeMode)
		} else if len(events) == 0 || polls%s.LazyPolls == 0 {
			err = g.flush(ctx)
		}
		if err != nil {
			return err
		}
	}
}

// poll returns no events if none arrive within 20 seconds.
func (g *counter) poll(ctx context.Context) ([]*kgo.Record, error) {
	wait, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	events, err := g.p.Poll(wait)
	if err != nil && wait.Err() != nil && ctx.Err() == nil && !errors.Is(err, persistence.ErrRevoked) && !errors.Is(err, persistence.ErrClosed) {
		return nil, nil
	}
	return events, err
}

// waitWhileStalled blocks while a step has stalled the member's handlers, or until ctx ends.
func (s *runner) waitWhileStalled(ctx context.Context, l *member) {
	for {
		s.mu.Lock()
		left := time.Until(l.stalledUntil)
		s.mu.Unlock()
		if left <= 0 || s.isHealed() || ctx.Err() != nil {
			return
		}
		time.Sleep(min(left, time.Second))
	}
}

func (g *counter) fold(events []*kgo.Record) {
	for _, e := range events {
		key := string(e.Key)
		c, ok := g.counts[key]
		g.last = e
		if ok && e.Offset <= c.source {
			continue // a replay
		}
		c = count{c.n + 1, e.Offset}
		g.counts[key] = c
		g.dirty[key] = append(g.dirty[key], c.n)
	}
}

func (g *counter) persist(ctx context.Context, mode WriteMode) error {
	if g.last == nil {
		return nil
	}
	keys := slices.Sorted(maps.Keys(g.dirty))
	switch mode {
	case OneBatch:
		return g.flush(ctx)
	case OffsetLater:
		if err := g.write(ctx, keys, nil); err != nil {
			return err
		}
	case BatchPerKey:
		var all sync.WaitGroup
		errs := make([]error, len(keys))
		for i, key := range keys {
			all.Go(func() { errs[i] = g.write(ctx, []string{key}, nil) })
		}
		all.Wait()
		if err := errors.Join(errs...); err != nil {
			return err
		}
	}
	last := g.last
	g.last = nil
	return g.p.Advance(last)
}

// flush writes all changes and the offset in one batch.
func (g *counter) flush(ctx context.Context) error {
	if g.last == nil {
		return nil
	}
	last := g.last
	g.last = nil
	return g.write(ctx, slices.Sorted(maps.Keys(g.dirty)), last)
}

func (g *counter) write(ctx context.Context, keys []string, through *kgo.Record) error {
	if len(keys) == 0 && through == nil {
		return nil
	}
	s, b := g.s, persistence.Batch{Through: through}
	w := &write{owner: g.number, partition: g.p.ID(), isAtomic: g.isAtomic}
	writesScratch := s.Stores.Scratch && !g.isAtomic // ProcessAtomically refuses concurrent calls that share the scratch keys
	s.mu.Lock()
	number := len(s.writes)
	s.writes = append(s.writes, w)
	if writesScratch && len(keys) > 0 {
		s.scratch[w.partition]++
		b.Snapshots = scratchSnapshots(s.scratch[w.partition])
	}
	scratch := len(b.Snapshots)
	s.mu.Unlock()
	isReplay := false
	g.mu.Lock()
	for _, key := range keys {
		isReplay = isReplay || g.replays[key]
		c := g.counts[key]
		b.Snapshots = append(b.Snapshots, persistence.Snapshot{Key: []byte(key), SourceOffset: c.source, Value: fmt.Appendf(nil, snapshotText, c.n, c.source, number, g.number)})
		for _, n := range g.dirty[key] {
			b.Outputs = append(b.Outputs, &kgo.Record{Topic: s.topic("out"), Partition: g.p.ID(), Key: []byte(key), Value: fmt.Appendf(nil, outputText, n, number, g.number)})
		}
		delete(g.dirty, key)
	}
	g.mu.Unlock()
	if !isReplay {
		w.size = len(b.Snapshots) - scratch + len(b.Outputs)
	}
	err := g.apply(ctx, b)
	s.mu.Lock()
	defer s.mu.Unlock()
	w.err, w.done = err, true
	if err != nil {
		s.logLocked("write %d of ownership %d: %v", number, g.number, err)
		return err
	}
	if g.isAtomic {
		return nil // nothing is acknowledged yet
	}
	for _, snapshot := range b.Snapshots[scratch:] {
		at := partitionKey{g.p.ID(), string(snapshot.Key)}
		s.acked[at] = max(s.acked[at], snapshot.SourceOffset)
	}
	return nil
}
