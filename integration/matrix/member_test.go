package matrix

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// memberSpec configures a member. A separate process receives it as JSON, and may have been built from an
// earlier release, so the field names must not change.
type memberSpec struct {
	Name           string
	Brokers        []string
	Input          string
	State          string
	Output         string
	Group          string
	Prefix         string
	Protocol       string
	Instance       string // "" without static membership
	SessionTimeout time.Duration
	// Pace is the interval between the writes of each partition's background writer. Zero disables the writers.
	Pace time.Duration
	// Flush is the number of concurrent writes that a handler makes when its partition is revoked.
	Flush int
	// Slow is how long each snapshot takes to recover.
	Slow time.Duration
	// Gap is how far the committed offset may be ahead of the last folded input, because of markers and aborted
	// records.
	Gap int64
	// Choices overrides the default handling of mismatches.
	Choices map[persistence.Mismatch]persistence.Choice `json:",omitempty"`
	// Sharing is the argument of SharedTransactions.
	Sharing persistence.Sharing
}

// Kinds of reports. Members built from earlier releases send the same strings, so the values must not change.
const (
	assigned            = "assigned"   // the user's OnPartitionsAssigned was called
	revoked             = "revoked"    // the user's OnPartitionsRevoked was called
	lost                = "lost"       // the user's OnPartitionsLost was called
	joined              = "joined"     // the member joined the group
	owned               = "owned"      // the handler has recovered
	recovering          = "recovering" // a takeover has finished, and its slow recovery begins
	recoveryInterrupted = "cut short"  // a revocation interrupted a recovery
	wrote               = "wrote"      // a write was acknowledged
	refused             = "refused"    // a write failed, and certainly did not commit
	unknown             = "unknown"    // a write failed with ErrUnknownOutcome
	flushed             = "flushed"    // N out of Of writes committed during a revocation
	survived            = "survived"   // an ownership continued after a fencing error
	fenced              = "fenced"     // a fencing error ended an ownership
	renewed             = "renewed"    // a producer was replaced
	mismatched          = "mismatched" // a takeover found a mismatch
	partitionRefused    = "shut out"   // a partition reached StageRefused
	violation           = "broken"     // the member saw a guarantee violated
)

// report is an event in a member. Like memberSpec, its JSON form must not change.
type report struct {
	What      string
	Partition int32
	Key       string    `json:",omitempty"`
	N, Of     int64     `json:",omitempty"`
	Error     string    `json:",omitempty"`
	At        time.Time // by the member's clock
}

// serve runs a member until ctx ends, in this process or a separate one. The member counts the inputs of each
// key, emits each input's offset, and runs a background writer on each partition. It passes events to
// onReport.
func serve(ctx context.Context, spec memberSpec, log *slog.Logger, kafka []kgo.Opt, onReport func(report)) error {
	s := &server{memberSpec: spec, onReport: onReport, old: make(map[int32]*persistence.Partition)}
	p, err := protocolOf(spec.Protocol)
	if err != nil {
		return err
	}
	kafka = slices.Concat(kafka, p.kafka, s.callbacks(), []kgo.Opt{kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.SessionTimeout(spec.SessionTimeout), kgo.RebalanceTimeout(max(spec.SessionTimeout, 5*time.Second)),
		kgo.MetadataMinAge(50 * time.Millisecond), kgo.MetadataMaxAge(2 * time.Second)})
	if spec.Instance != "" {
		kafka = append(kafka, kgo.InstanceID(spec.Instance))
	}
	w := kit.Env{Brokers: spec.Brokers, Input: spec.Input, State: spec.State, Group: spec.Group, Prefix: spec.Prefix}
	opts := w.Options(kafka, persistence.Logger(log), persistence.WithTrace(s.trace()), persistence.TransactionTimeout(30*time.Second),
		persistence.SharedTransactions(spec.Sharing))
	for m, choice := range spec.Choices {
		opts = append(opts, persistence.OnMismatch(m, choice))
	}
	m, err := persistence.New(opts...)
	if err != nil {
		return err
	}
	defer s.writers.Wait()
	defer m.Close(context.Background())
	watching, stop := context.WithCancel(ctx)
	defer stop()
	s.writers.Go(func() { s.watch(watching, m) })
	return m.Run(ctx, s.handle)
}

type server struct {
	memberSpec
	onReport func(report)
	writes   atomic.Int64
	writers  sync.WaitGroup

	mu  sync.Mutex
	old map[int32]*persistence.Partition // the last handle of each partition
}

func (s *server) report(r report) {
	r.At = time.Now()
	s.onReport(r)
}

// callbacks returns rebalance callbacks like those that a user would register.
func (s *server) callbacks() []kgo.Opt {
	callback := func(what string) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, ps map[string][]int32) {
			for _, id := range ps[s.Input] {
				s.report(report{What: what, Partition: id})
			}
		}
	}
	return []kgo.Opt{kgo.OnPartitionsAssigned(callback(assigned)), kgo.OnPartitionsRevoked(callback(revoked)), kgo.OnPartitionsLost(callback(lost))}
}

func (s *server) trace() persistence.Trace {
	return persistence.Trace{
		FenceSurvived: func(i persistence.FenceInfo) { s.report(report{What: survived, Partition: i.Partition}) },
		Fenced: func(i persistence.FenceInfo) {
			s.report(report{What: fenced, Partition: i.Partition, Error: fmt.Sprint(i.Err)})
		},
		ProducerRenewed: func(i persistence.RenewInfo) {
			s.report(report{What: renewed, Partition: i.Partition, Error: fmt.Sprint(i.Reason)})
		},
		Mismatch: func(i persistence.MismatchInfo) {
			s.report(report{What: mismatched, Partition: i.Partition, Key: i.Mismatch.String(), Error: i.Choice.String()})
		},
	}
}

// watch reports when the member has joined, and when the module refuses a partition.
func (s *server) watch(ctx context.Context, m *persistence.Module) {
	reported := make(map[int32]bool)
	const joinKey = -1
	for ctx.Err() == nil {
		health := m.Health()
		if health.Joined && !reported[joinKey] {
			reported[joinKey] = true
			s.report(report{What: joined})
		}
		for _, h := range health.Partitions {
			if h.Stage == persistence.StageRefused && !reported[h.Partition] {
				reported[h.Partition] = true
				s.report(report{What: partitionRefused, Partition: h.Partition, Error: fmt.Sprint(h.Err)})
			}
		}
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
		}
	}
}

// progressKey is the key whose value is the offset of the next input to fold.
const progressKey = "progress"

func (s *server) handle(ctx context.Context, p *persistence.Partition) error {
	s.mu.Lock()
	old := s.old[p.ID()]
	s.old[p.ID()] = p
	s.mu.Unlock()
	if old != nil {
		if s.writeOnce(ctx, old) {
			s.report(report{What: violation, Partition: p.ID(), Error: "a write with the handle of an earlier ownership was accepted"})
		}
	}
	counts, err := s.recover(ctx, p)
	if err != nil {
		if errors.Is(err, persistence.ErrRevoked) {
			s.report(report{What: recoveryInterrupted, Partition: p.ID()})
		}
		return err
	}
	if next := int64(counts[progressKey]); p.Resume() > next+s.Gap {
		s.report(report{What: violation, Partition: p.ID(), Error: fmt.Sprintf("the committed offset %d is ahead of the persisted state at %d", p.Resume(), next)})
	}
	s.report(report{What: owned, Partition: p.ID(), N: p.Resume()})

	if s.Pace > 0 {
		s.writers.Go(func() { s.write(ctx, p) })
	}
	return s.fold(ctx, p, counts)
}

func (s *server) recover(ctx context.Context, p *persistence.Partition) (map[string]int, error) {
	if s.Slow > 0 {
		s.report(report{What: recovering, Partition: p.ID()})
	}

	counts := make(map[string]int)
	_, err := p.Recover(ctx, func(x persistence.Snapshot) error {
		if s.Slow > 0 {
			time.Sleep(s.Slow)
		}
		if x.Value == nil { // a tombstone from a rebuild
			delete(counts, string(x.Key))
			return nil
		}
		if x.SourceOffset < 0 { // from a background writer
			return nil
		}
		n, err := strconv.Atoi(string(x.Value))
		counts[string(x.Key)] = n
		return err
	}, func() { clear(counts) })
	return counts, err
}

// fold commits inputs in batches of at most five, each with its counts, outputs and progress. It skips
// replayed inputs.
func (s *server) fold(ctx context.Context, p *persistence.Partition, counts map[string]int) error {
	for {
		events, err := p.Poll(ctx)
		if err != nil {
			if errors.Is(err, persistence.ErrRevoked) {
				s.flush(ctx, p)
			}
			return err
		}
		for batch := range slices.Chunk(events, 5) {
			last := batch[len(batch)-1]
			b := persistence.Batch{Through: last}
			changed := make(map[string]struct{})
			for _, e := range batch {
				if e.Offset < int64(counts[progressKey]) {
					continue
				}
				counts[string(e.Key)]++
				counts[progressKey] = int(e.Offset) + 1
				changed[string(e.Key)], changed[progressKey] = struct{}{}, struct{}{}
				n := strconv.AppendInt(nil, e.Offset, 10)
				b.Outputs = append(b.Outputs, &kgo.Record{Topic: s.Output, Partition: e.Partition, Key: n, Value: n}) // keyed, because the topic may be compacted
			}
			for _, key := range slices.Sorted(maps.Keys(changed)) {
				b.Snapshots = append(b.Snapshots, persistence.Snapshot{Key: []byte(key), Value: strconv.AppendInt(nil, int64(counts[key]), 10), SourceOffset: last.Offset})
			}
			if err := p.Apply(ctx, b); err != nil {
				return err
			}
		}
	}
}

// write writes unique keys until a write fails.
func (s *server) write(ctx context.Context, p *persistence.Partition) {
	for s.writeOnce(ctx, p) {
		select {
		case <-time.After(s.Pace):
		case <-ctx.Done(): // write once more, which must fail
		}
	}
}

// writeOnce writes a unique key, and reports whether the write committed.
func (s *server) writeOnce(ctx context.Context, p *persistence.Partition) bool {
	r := report{What: wrote, Partition: p.ID(), Key: fmt.Sprintf("%s/%d", s.Name, s.writes.Add(1))}
	err := p.Write(ctx, persistence.Snapshot{Key: []byte(r.Key), Value: []byte(s.Name), SourceOffset: -1})
	if err != nil {
		r.What, r.Error = refused, err.Error()
		if errors.Is(err, persistence.ErrUnknownOutcome) {
			r.What = unknown
		}
	}
	s.report(r)
	return err == nil
}

// flush makes the final writes of a handler whose partition is being revoked.
func (s *server) flush(ctx context.Context, p *persistence.Partition) {
	var committed atomic.Int64
	var all sync.WaitGroup
	for range s.Flush {
		all.Go(func() {
			if s.writeOnce(ctx, p) {
				committed.Add(1)
			}
		})
	}
	all.Wait()
	if s.Flush > 0 {
		s.report(report{What: flushed, Partition: p.ID(), N: committed.Load(), Of: int64(s.Flush)})
	}
}
