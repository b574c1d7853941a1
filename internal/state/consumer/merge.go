package consumer

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/interleave"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// This file chooses the records that Poll returns from an ownership's buffers. An interleave.Merger orders them by time, and
// a flow's pacer can pause an input. For example, these records are buffered, and the pacer may pause orders:
//
//	orders     10:01   10:03   10:05
//	payments       10:02   10:04
//
//	the pause of orders   mode in the merger   the next Polls return
//	none                  Free                 10:01, 10:02, 10:03, 10:04, and 10:05 once payments is known to have no more
//	keeps the order       Passive              10:01, 10:02, 10:03, 10:04
//	allows overtaking     Stopped              10:02, 10:04
//
// The pacer does not stop any fetch itself. The merge takes no more records from an input while it still holds some, so
// the buffer of a paused input fills, and backpressure then pauses its fetches; see buffers.go.

// MergeWaitInfo mirrors the root package's type of the same name.
type MergeWaitInfo struct {
	Topic     string
	Partition int32
	// Reason is "log end" until the leader has reported where the log ends, "fetch" while records below that end are
	// being fetched, and "open transaction" while a transaction blocks them. MergeWait limits only the last.
	Reason   string
	Position int64 // the next offset to read
	End      int64 // the offset to reach; -1 if it is not known yet
	Waited   time.Duration

	Transaction string
}

var mergeReasons = [...]string{interleave.LogEnd: "log end", interleave.Fetch: "fetch", interleave.Transaction: "open transaction"}

// mergeLogInterval is the minimum time between two warnings of one kind about a partition's merge.
const mergeLogInterval = time.Minute

const (
	// longTransactionWait is the wait for an open transaction from which on the transaction is looked up and logged.
	longTransactionWait = 10 * time.Second
	// maxTransactionWait is the wait from which on the member is not ready. By then, a transaction with Kafka's default timeout has ended.
	maxTransactionWait = time.Minute
)

// blockingTransaction describes the transaction that blocks an input at an offset.
type blockingTransaction struct {
	offset      int64
	description string // empty until it has been looked up
}

// mergeState connects a partition's inputs, Health and Trace to an interleave.Merger.
type mergeState struct {
	// mu guards the fields up to polling. It is never held during I/O or while user code runs. The first Poll sets
	// inputs and logs, which do not change afterwards.
	mu     sync.Mutex
	merger *interleave.Merger // holds the records that were taken from the buffers but not yet polled; nil before the first Poll
	inputs []*InputPartition  // in tie order, as the merger numbers them
	logs   []*interleave.Log  // for each of inputs, runs the merger's queries at the leader
	gate   *barrier.Gate      // holds events back until their table has been read; nil without Config.Barrier

	readAheadEnds []int64 // for each of Inputs.All, the offset at which the merge stops it; nil except during Outstanding.ReadAhead

	waits       []interleave.Wait     // the inputs that the last step waited for
	blocking    []blockingTransaction // for each of inputs, the last transaction that has caused a long wait
	expired     int64                 // how often MergeWait has expired
	lastExpired MergeWaitInfo         // the last wait that has expired

	polling      sync.Mutex              // serializes take, and guards the fields below
	timeOf       func(*kgo.Record) int64 // the time by which a record is merged; set by MergeBy; nil for the record's timestamp
	expiryLogged time.Time               // when an expiry of MergeWait was last logged
	stallLogged  time.Time               // when a stalled merge was last logged

	blockingTime atomic.Int64 // the result of highestBlockingTime for the last step with records
}

// MayHaveOvertaken reports whether another input may still bring records that were written before those of the last Poll. Either
// the merge did not wait for that input, as after MergeWait, or the input is held up by a record with a timestamp above maxValid.
func (ins *Inputs) MayHaveOvertaken(maxValid int64) bool {
	return ins.merge.blockingTime.Load() > maxValid
}

// highestBlockingTime returns the highest time of a record that a step has left first in its input, with others waiting behind it.
// It returns math.MaxInt64 if the step did not wait for an input at all.
func (m *mergeState) highestBlockingTime(step interleave.Step) (highest int64) {
	if step.MayOvertake {
		return math.MaxInt64
	}

	for i, in := range m.inputs {
		if m.merger.Empty(i) {
			continue
		}
		if first, hasMore := m.merger.First(i); hasMore || in.hasUntakenRecords() {
			highest = max(highest, first)
		}
	}
	return highest
}

// take returns the next records, or the error that ended reading, or neither if nothing is buffered or all inputs are paused.
// It blocks while records wait for another input, until ctx ends or the partition is revoked.
func (ins *Inputs) take(ctx context.Context) ([]*kgo.Record, error) {
	if len(ins.All) == 1 && ins.pacer.Load() == nil {
		return ins.Primary.take()
	}
	ins.merge.polling.Lock()
	defer ins.merge.polling.Unlock()
	defer ins.Merging.Store(false)
	for {
		step, err := ins.mergeStep()
		for _, w := range step.Expired {
			ins.reportMergeExpiry(ins.merge.describe(w))
		}
		if len(step.Waits) == 0 {
			return step.Records, err
		}
		ins.Merging.Store(true)
		for _, q := range step.Queries {
			go ins.runMergeQuery(q)
		}
		ins.lookUpTransactions(step.Waits)
		if err := ins.MergeStall(); err != nil && time.Since(ins.merge.stallLogged) >= mergeLogInterval {
			ins.merge.stallLogged = time.Now()
			ins.log.WarnContext(repeats.Limited, "the merge of the inputs is stalled", "error", err)
		}
		var timer <-chan time.Time
		if !step.Wake.IsZero() {
			timer = time.After(time.Until(step.Wake))
		}
		select {
		case <-ins.wake:
		case <-timer:
		case <-ins.ctx.Done():
			return nil, nil
		case <-ctx.Done():
			return nil, nil
		}
	}
}

// mergeStep refills the merger and asks it for the next step. Draining an input resumes its fetching, so the merge
// never waits for an input that backpressure has paused.
func (ins *Inputs) mergeStep() (interleave.Step, error) {
	m := &ins.merge
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.merger == nil {
		m.merger = interleave.New(len(ins.All), ins.cfg.MergeWait)
		m.inputs = inTieOrder(ins.All, ins.cfg.TieOrder)
		for _, in := range m.inputs {
			m.logs = append(m.logs, in.Topic.MergeLog(ins.id))
			m.blocking = append(m.blocking, blockingTransaction{offset: interleave.Unknown})
		}
		m.gate = ins.openGate()
	}

	now := time.Now()
	for i, in := range m.inputs {
		m.merger.SetMode(i, interleave.Free) // until the pacer or the gate stops it again
		if m.merger.Empty(i) {
			records, position, err := ins.takeForMerge(in)
			if err != nil {
				return interleave.Step{}, err
			}
			times := m.timesOf(records)
			m.noteEvents(i, records)
			m.merger.Add(i, records, position, in.fetchedStable.Load(), now)
			if times != nil {
				m.merger.SetTimes(i, times)
			}
		}
	}

	ins.pauseReason.Store(ins.pacer.Load().apply(m, now))
	ins.waitsForTable.Store(m.applyGate(now))
	ins.stopAtReadAheadEnds()
	step := m.merger.Next(now)
	m.waits = step.Waits
	if len(step.Records) > 0 {
		ins.pauseReason.Store(nil)
		m.blockingTime.Store(m.highestBlockingTime(step))
	}

	needsRecords := func(w interleave.Wait) bool { return w.Reason != interleave.LogEnd }
	needsRows := m.gate != nil && m.gate.NeedsRows()
	isReadingAhead := m.readAheadEnds != nil
	if ins.pauseReason.Load() != nil || needsRows || isReadingAhead || slices.ContainsFunc(step.Waits, needsRecords) {
		// The buffered records wait for other records, so the Poller must not wait for the buffers to drain.
		ins.pauseDraining()
	}
	return step, nil
}

// takeForMerge drains an input's buffer. A single input gives only one batch, because its position does not matter.
func (ins *Inputs) takeForMerge(in *InputPartition) (records []*kgo.Record, position int64, err error) {
	if len(ins.All) > 1 {
		return in.takeAll()
	}
	records, err = in.take()
	return records, 0, err
}

// MergeBy makes the merge order the records by timeOf instead of by their timestamps.
func (ins *Inputs) MergeBy(timeOf func(*kgo.Record) int64) {
	ins.merge.polling.Lock()
	defer ins.merge.polling.Unlock()
	ins.merge.timeOf = timeOf
}

// timesOf returns the times by which to merge records, or nil for their timestamps. The caller holds mu, which is
// released while user code runs.
func (m *mergeState) timesOf(records []*kgo.Record) []int64 {
	if m.timeOf == nil || len(records) == 0 || len(m.inputs) == 1 {
		return nil
	}
	m.mu.Unlock()
	defer m.mu.Lock()
	times := make([]int64, len(records))
	for i, r := range records {
		times[i] = m.timeOf(r)
	}
	return times
}

// inTieOrder returns the inputs of the listed topics, followed by the others.
func inTieOrder(inputs []*InputPartition, names []string) []*InputPartition {
	rank := func(in *InputPartition) int {
		if i := slices.Index(names, in.Topic.Name); i >= 0 {
			return i
		}
		return len(names)
	}
	return slices.SortedStableFunc(slices.Values(inputs), func(a, b *InputPartition) int { return cmp.Compare(rank(a), rank(b)) })
}

// runMergeQuery runs a query and passes the result to the merger. It outlives the Poll that started
// it, so that Polls with short deadlines still make progress.
func (ins *Inputs) runMergeQuery(q interleave.Query) {
	answer := ins.merge.logs[q.Input].Run(ins.ctx, q)
	ins.merge.mu.Lock()
	ins.merge.merger.Answer(q, answer, time.Now())
	ins.merge.mu.Unlock()
	wait.Notify(ins.wake)
}

// describe must be called without mu.
func (m *mergeState) describe(w interleave.Wait) MergeWaitInfo {
	in := m.inputs[w.Input]
	info := MergeWaitInfo{Topic: in.Topic.Name, Partition: in.ID, Reason: mergeReasons[w.Reason], Position: w.Position, End: w.End, Waited: time.Since(w.Since)}

	m.mu.Lock()
	defer m.mu.Unlock()
	if blocking := m.blocking[w.Input]; w.Reason == interleave.Transaction && blocking.offset == w.Position {
		info.Transaction = blocking.description
	}
	return info
}

// lookUpTransactions starts to look up and log each transaction that has caused a long wait, once.
func (ins *Inputs) lookUpTransactions(waits []interleave.Wait) {
	m := &ins.merge
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, w := range waits {
		isLong := w.Reason == interleave.Transaction && time.Since(w.Since) >= longTransactionWait
		if isLong && m.blocking[w.Input].offset != w.Position {
			m.blocking[w.Input] = blockingTransaction{offset: w.Position}
			go ins.reportTransaction(w)
		}
	}
}

func (ins *Inputs) reportTransaction(w interleave.Wait) {
	m := &ins.merge
	log := m.logs[w.Input]
	description := diagnose.DescribeTransaction(ins.ctx, log.Client, log.Topic.Name, log.Partition, w.Position)
	if ins.ctx.Err() != nil {
		return
	}

	m.mu.Lock()
	if blocking := &m.blocking[w.Input]; blocking.offset == w.Position {
		blocking.description = description
	}
	m.mu.Unlock()
	ins.log.WarnContext(repeats.Limited, "the other inputs are waiting for an open transaction; shorten its producer's transactions, or set MergeWait if latency matters more than order",
		"input", log.Topic.Name, "transaction", description)
}

// reportMergeExpiry reports that the merge has stopped waiting for an input that an open transaction blocks.
// Every expiry is counted and passed to OnMergeExpiry, but at most one is logged per mergeLogInterval.
func (ins *Inputs) reportMergeExpiry(w MergeWaitInfo) {
	m := &ins.merge
	m.mu.Lock()
	m.expired++
	m.lastExpired = w
	times := m.expired
	m.mu.Unlock()
	if time.Since(m.expiryLogged) >= mergeLogInterval {
		m.expiryLogged = time.Now()
		ins.log.Warn("MergeWait expired: an open transaction blocks an input, and its records may be processed after newer events; remove MergeWait to keep their order",
			"input", w.Topic, "offset", w.Position, "merge_wait", ins.cfg.MergeWait, "times", times)
	}
	ins.cfg.OnMergeExpiry(w)
}

// mergeWaits returns what Poll is waiting for.
func (ins *Inputs) mergeWaits() []interleave.Wait {
	if !ins.Merging.Load() {
		return nil
	}
	ins.merge.mu.Lock()
	defer ins.merge.mu.Unlock()
	return ins.merge.waits
}

// MergeStatus returns the inputs that Poll is waiting for, how often MergeWait has expired, and its last expiry.
func (ins *Inputs) MergeStatus() (waits []MergeWaitInfo, expired int64, last MergeWaitInfo) {
	m := &ins.merge
	for _, w := range ins.mergeWaits() {
		waits = append(waits, m.describe(w))
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return waits, m.expired, m.lastExpired
}

// MergeStall returns an error if Poll is waiting for an input that has made no progress for inputGracePeriod. For an open transaction,
// that time is maxTransactionWait, and there is no error if MergeWait limits the wait.
func (ins *Inputs) MergeStall() error {
	for _, w := range ins.mergeWaits() {
		idle := time.Since(w.Progressed)
		isTransaction := w.Reason == interleave.Transaction && w.Err == nil
		switch {
		case isTransaction && idle >= maxTransactionWait && ins.cfg.MergeWait == interleave.NoLimit:
			return fmt.Errorf("persistence: merging the inputs: an open transaction has blocked %v for %v and holds up the other inputs (%s); end it, or set MergeWait",
				ins.merge.inputs[w.Input], idle.Round(time.Second), ins.merge.describe(w).Transaction)
		case !isTransaction && idle >= inputGracePeriod:
			return errdefs.WithCause(fmt.Errorf("persistence: merging the inputs: %v has been at offset %d for %v (waiting for: %s) and holds up the other inputs; check its leader and the network",
				ins.merge.inputs[w.Input], w.Position, idle.Round(time.Second), mergeReasons[w.Reason]), w.Err)
		}
	}
	return nil
}

// pacer lets a flow hold back an input that is too far ahead in event time. It is immutable.
type pacer struct {
	maxRecords int                                                  // the most records that one Poll returns
	pauseOf    func(topic string, now time.Time) ownerctx.PollPause // asked for each input in each mergeStep
}

// Pace limits each Poll to maxRecords, and makes it skip the inputs for which pauseOf returns a reason.
func (ins *Inputs) Pace(maxRecords int, pauseOf func(topic string, now time.Time) ownerctx.PollPause) {
	ins.pacer.Store(&pacer{maxRecords, pauseOf})
}

// apply asks the pacer which inputs to pause, and sets their modes in the merger. If a paused input has records, apply returns
// what that input waits for, and otherwise nil. p may be nil.
func (p *pacer) apply(m *mergeState, now time.Time) (reason *stall.Wait) {
	if p == nil {
		return nil
	}

	m.merger.SetMaxRecords(p.maxRecords)
	for i, in := range m.inputs {
		pause := p.pauseOf(in.Topic.Name, now)
		mode := interleave.Free
		switch {
		case pause.Wait == nil: // the input is not paused
		case pause.Overtake:
			mode = interleave.Stopped
		default:
			mode = interleave.Passive
		}
		m.merger.SetMode(i, mode)

		if pause.Wait != nil && !m.merger.Empty(i) {
			reason = pause.Wait
		}
	}
	return reason
}

// stopAtReadAheadEnds applies Outstanding.ReadAhead to the merger. The caller holds ins.merge.mu.
func (ins *Inputs) stopAtReadAheadEnds() {
	for input, end := range ins.merge.readAheadEnds {
		index := slices.Index(ins.merge.inputs, ins.All[input])
		if ins.merge.merger.Released(index) >= end {
			ins.merge.merger.SetMode(index, interleave.Stopped)
		}
	}
}
