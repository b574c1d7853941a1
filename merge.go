package persistence

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/interleave"
	"github.com/kafkafence/persistence/internal/wait"
)

// MergeHealth is the state of the timestamp merge of a partition with several inputs.
type MergeHealth struct {
	Waits       []MergeWaitInfo // the inputs that Poll is waiting for; short waits are normal
	Expired     int64           // how often MergeWait has expired during this ownership
	LastExpired *MergeWaitInfo  // the latest of those waits, or nil
}

// MergeWaitInfo describes an input partition that holds up the events of the other inputs.
type MergeWaitInfo struct {
	Topic     string
	Partition int32
	// Reason is "log end" until the leader has reported where the log ends, "fetch" while records below that end are
	// being fetched, and "open transaction" while a transaction blocks them. MergeWait limits only the last.
	Reason   string
	Position int64 // the next offset to read
	End      int64 // the offset to reach; -1 if it is not known yet
	Waited   time.Duration
}

var mergeReasons = [...]string{interleave.LogEnd: "log end", interleave.Fetch: "fetch", interleave.Transaction: "open transaction"}

// mergeLogInterval is the minimum time between two warnings of one kind about a partition's merge.
const mergeLogInterval = time.Minute

// merge connects a partition's inputs, Health and Trace to an interleave.Merger.
type merge struct {
	mu     sync.Mutex         // never held during I/O or while user code runs
	merger *interleave.Merger // nil before the first Poll
	inputs []*inputPartition  // in tie order, as the merger numbers them
	logs   []*interleave.Log  // one for each of inputs

	waits       []interleave.Wait // of the last step
	expired     int64
	lastExpired MergeWaitInfo

	polling      sync.Mutex // serializes take, and guards the fields below
	expiryLogged time.Time
	stallLogged  time.Time
}

// take returns the next events, or the error that ended the reading; neither if there is nothing yet. It blocks while
// events wait for another input, until ctx ends or the partition is revoked.
func (p *Partition) take(ctx context.Context) ([]*kgo.Record, error) {
	if len(p.inputs) == 1 {
		return p.input.take()
	}
	p.merge.polling.Lock()
	defer p.merge.polling.Unlock()
	defer p.merging.Store(false)
	for {
		step, err := p.mergeStep()
		for _, w := range step.Expired {
			p.reportMergeExpiry(p.merge.describe(w))
		}
		if len(step.Waits) == 0 {
			return step.Records, err
		}
		p.merging.Store(true)
		for _, q := range step.Queries {
			go p.runMergeQuery(q)
		}
		if err := p.mergeStall(); err != nil && time.Since(p.merge.stallLogged) >= mergeLogInterval {
			p.merge.stallLogged = time.Now()
			p.log.Warn("the merge of the inputs is stalled", "error", err)
		}
		var timer <-chan time.Time
		if !step.Wake.IsZero() {
			timer = time.After(time.Until(step.Wake))
		}
		select {
		case <-p.wake:
		case <-timer:
		case <-p.takeoverCtx.Done():
			return nil, nil
		case <-ctx.Done():
			return nil, nil
		}
	}
}

// mergeStep refills the merger and asks it for the next step. Draining an input resumes its fetching, so the merge
// never waits for an input that backpressure has paused.
func (p *Partition) mergeStep() (interleave.Step, error) {
	m := &p.merge
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.merger == nil {
		m.merger, m.inputs = interleave.New(len(p.inputs), p.m.cfg.mergeWait), inTieOrder(p.inputs, p.m.cfg.tieOrder)
		for _, in := range m.inputs {
			m.logs = append(m.logs, in.topic.MergeLog(p.id))
		}
	}
	now := time.Now()
	for i, in := range m.inputs {
		if m.merger.Empty(i) {
			records, position, err := in.takeAll()
			if err != nil {
				return interleave.Step{}, err
			}
			m.merger.Add(i, records, position, now)
		}
	}
	step := m.merger.Next(now)
	m.waits = step.Waits
	return step, nil
}

// inTieOrder returns the inputs of the listed topics, followed by the others.
func inTieOrder(inputs []*inputPartition, names []string) []*inputPartition {
	rank := func(in *inputPartition) int {
		if i := slices.Index(names, in.topic.Name); i >= 0 {
			return i
		}
		return len(names)
	}
	return slices.SortedStableFunc(slices.Values(inputs), func(a, b *inputPartition) int { return cmp.Compare(rank(a), rank(b)) })
}

// runMergeQuery outlives the Poll that started it, so that Polls with short deadlines still make progress.
func (p *Partition) runMergeQuery(q interleave.Query) {
	answer := p.merge.logs[q.Input].Run(p.takeoverCtx, q)
	p.merge.mu.Lock()
	p.merge.merger.Answer(q, answer, time.Now())
	p.merge.mu.Unlock()
	wait.Poke(p.wake)
}

func (m *merge) describe(w interleave.Wait) MergeWaitInfo {
	in := m.inputs[w.Input]
	return MergeWaitInfo{Topic: in.topic.Name, Partition: in.id, Reason: mergeReasons[w.Reason], Position: w.Position, End: w.End, Waited: time.Since(w.Since)}
}

func (p *Partition) reportMergeExpiry(w MergeWaitInfo) {
	m := &p.merge
	m.mu.Lock()
	m.expired++
	m.lastExpired = w
	times := m.expired
	m.mu.Unlock()
	if time.Since(m.expiryLogged) >= mergeLogInterval {
		m.expiryLogged = time.Now()
		p.log.Warn("MergeWait expired: an open transaction blocks an input, and its records may be processed after newer events; raise MergeWait above the duration of the producer's transactions",
			"input", w.Topic, "offset", w.Position, "merge_wait", p.m.cfg.mergeWait, "times", times)
	}
	p.m.cfg.trace.MergeWaitExpired(w)
}

// mergeWaits returns what Poll is waiting for.
func (p *Partition) mergeWaits() []interleave.Wait {
	if !p.merging.Load() {
		return nil
	}
	p.merge.mu.Lock()
	defer p.merge.mu.Unlock()
	return p.merge.waits
}

// mergeHealth returns nil for a partition with one input.
func (p *Partition) mergeHealth() *MergeHealth {
	if len(p.inputs) == 1 {
		return nil
	}
	m, h := &p.merge, new(MergeHealth)
	for _, w := range p.mergeWaits() {
		h.Waits = append(h.Waits, m.describe(w))
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.expired > 0 {
		h.Expired, h.LastExpired = m.expired, new(m.lastExpired)
	}
	return h
}

// mergeStall returns an error if Poll is waiting for an input that has made no progress for inputPatience, unless
// MergeWait limits that wait.
func (p *Partition) mergeStall() error {
	for _, w := range p.mergeWaits() {
		if idle := time.Since(w.Progressed); idle >= inputPatience && (w.Reason != interleave.Transaction || w.Err != nil) {
			return errdefs.Join(fmt.Errorf("persistence: merging the inputs: %v has been at offset %d for %v (waiting for: %s) and holds up the other inputs; check its leader and the network",
				p.merge.inputs[w.Input], w.Position, idle.Round(time.Second), mergeReasons[w.Reason]), w.Err)
		}
	}
	return nil
}

// backlog is how many records wait for the handler, and since when there are some.
func (p *Partition) backlog() (records int, since time.Time) {
	for _, in := range p.inputs {
		n, from := in.backlog()
		if n > 0 && (records == 0 || from.Before(since)) {
			since = from
		}
		records += n
	}
	p.merge.mu.Lock()
	defer p.merge.mu.Unlock()
	if p.merge.merger != nil {
		records += p.merge.merger.Buffered()
	}
	return records, since
}
