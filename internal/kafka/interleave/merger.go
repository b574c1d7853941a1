// Package interleave merges one partition of several topics in timestamp order.
//
// A consumer delivers records topic by topic, and never says that a topic has no more. So when one input has records
// and another has none, the high watermark of the empty input is looked up after the records have arrived: everything
// that was written before them is below it. The records are released when the empty input has been read up to there,
// or has a record to compare them with.
//
// If an open transaction blocks the empty input, its first record serves for the comparison, although it has not committed. So a backlog that is
// older than the transaction does not wait, and neither do the records that have piled up behind the previous one. Only the wait for an
// open transaction can have a time limit.
//
// Merger is a state machine without I/O, goroutines or a clock. Its caller runs the queries that it returns, with Log.
package interleave

import (
	"cmp"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

type QueryKind int

const (
	// QueryEnd asks for Answer.End.
	QueryEnd QueryKind = iota
	// QueryBounds asks for Answer.End and Answer.Stable, and may ask for Answer.OpenedAt.
	QueryBounds
	// QueryScan asks for Answer.Next. The consumer skips aborted and compacted records without reporting its position,
	// so a range that holds nothing else would be awaited forever.
	QueryScan
)

// Query is a request for the leader of an input. Each must be answered once, with Merger.Answer.
type Query struct {
	Input    int
	Kind     QueryKind
	From, To int64 // the range of offsets to scan

	NeedsOpenedAt bool

	arrivals int
	issued   time.Time
}

type Answer struct {
	End    int64 // high watermark
	Stable int64 // last stable offset
	Next   int64 // no committed record lies between Query.From and this offset; valid even with Err
	Epoch  int32 // the leader epoch to commit with Next; negative if the scan has passed no offset
	Err    error

	OpenedAt time.Time // the timestamp of the record at Query.From, if an open transaction begins there; otherwise zero
}

// Wait describes an input that holds up the others.
type Wait struct {
	Input      int
	Reason     Reason
	Position   int64     // next offset to read
	End        int64     // offset to reach, or Unknown
	Since      time.Time // when the wait began
	Progressed time.Time // when Position last advanced, or Since
	Err        error     // of the last lookup or scan
}

// Mode says when the records of an input are released.
type Mode int

const (
	// Free releases records as soon as their order is settled.
	Free Mode = iota
	// Passive releases only the records that precede one of a Free input. It delays records, but keeps their order.
	Passive
	// Stopped releases nothing. The other inputs are merged as if this one did not exist.
	Stopped
)

// Step is the result of Merger.Next. It has Records or Waits; neither if no Free input has records.
type Step struct {
	Records []*kgo.Record // the next records, in order; the caller owns them
	Expired []Wait        // the open transactions that Records stopped waiting for
	// MayOvertake says that Records did not wait for an input, which may therefore still deliver records that were written earlier.
	MayOvertake bool

	Waits   []Wait
	Queries []Query   // to start now
	Wake    time.Time // when to call Next again if nothing happens; zero: never
}

// Merger merges the inputs of one partition. It is not safe for concurrent use.
type Merger struct {
	transactionWait time.Duration
	maxRecords      int
	inputs          []input
	arrivals        int // number of calls of Add with records that were not known to exist
}

type input struct {
	progress
	mode    Mode
	records []*kgo.Record
	times   []int64   // one for each of records, or nil to use their timestamps
	arrival int       // value of Merger.arrivals when the records were first known to exist
	end     int64     // the input's last stable offset at that arrival
	since   time.Time // when this input began to hold up the others; zero if it does not
}

// New returns a Merger for inputs numbered from 0. The lower number wins a timestamp tie. limit bounds the wait for an
// open transaction; 0 disables all waiting.
func New(inputs int, limit time.Duration) *Merger {
	m := &Merger{transactionWait: limit, maxRecords: math.MaxInt, inputs: make([]input, inputs)}
	for i := range m.inputs {
		m.inputs[i].scanDelay = minScanDelay
	}
	return m
}

// SetMaxRecords limits the records of each later Step to n, which must be positive.
func (m *Merger) SetMaxRecords(n int) { m.maxRecords = n }

// SetMode sets the mode of an input, which is Free at first.
func (m *Merger) SetMode(input int, mode Mode) { m.inputs[input].mode = mode }

func (m *Merger) Empty(input int) bool { return len(m.inputs[input].records) == 0 }

// Released returns the offset below which all records of an input have been released.
func (m *Merger) Released(input int) int64 {
	if m.Empty(input) {
		return m.inputs[input].position
	}
	return m.inputs[input].records[0].Offset
}

// First returns the time of the next record of an input that is not Empty, and whether the input has further records.
func (m *Merger) First(input int) (time int64, hasMore bool) {
	in := &m.inputs[input]
	return in.firstTime(), len(in.records) > 1
}

// Buffered returns the number of records that were added and not yet released.
func (m *Merger) Buffered() (n int) {
	for i := range m.inputs {
		n += len(m.inputs[i].records)
	}
	return n
}

// Add gives an Empty input its next records, if any, and takes ownership of the slice. position is the offset up to
// which the input has been read, including these records. end is a last stable offset that the input has had, or 0.
func (m *Merger) Add(input int, records []*kgo.Record, position, end int64, now time.Time) {
	in := &m.inputs[input]
	in.advance(position, now)
	if len(records) == 0 {
		return
	}

	// The rest of a backlog had committed before its first records arrived, so it waits for no later transaction than those.
	if records[len(records)-1].Offset >= in.end {
		m.arrivals++
		in.arrival, in.end = m.arrivals, end
	}
	in.records, in.times, in.since = records, nil, time.Time{}
}

// SetTimes replaces the timestamps of the records that Add has just given an input, for the purpose of merging. It
// takes ownership of times, which has Unix milliseconds for each record.
func (m *Merger) SetTimes(input int, times []int64) { m.inputs[input].times = times }

func (in *input) firstTime() int64 {
	if in.times != nil {
		return in.times[len(in.times)-len(in.records)]
	}
	return in.records[0].Timestamp.UnixMilli()
}

// Answer records the result of a query. A failed query is repeated by a later Step.
func (m *Merger) Answer(q Query, a Answer, now time.Time) {
	m.inputs[q.Input].apply(q, a, m.transactionWait, now)
}

// Next releases the records whose order is settled, or says what they wait for.
func (m *Merger) Next(now time.Time) (s Step) {
	// Nothing is released, and no input holds up another, unless an input in mode Free has records.
	newest, hasFreeRecords := 0, false
	for i := range m.inputs {
		if in := &m.inputs[i]; m.hasRecordsToMerge(i) {
			newest, hasFreeRecords = max(newest, in.arrival), hasFreeRecords || in.mode == Free
		}
	}
	for i := range m.inputs {
		if in := &m.inputs[i]; !hasFreeRecords || in.mode == Stopped {
			in.since = time.Time{}
		}
	}
	if !hasFreeRecords {
		return s
	}

	// An input without buffered records may still deliver an earlier record, so it can hold up the others.
	var expired []Wait
	var until time.Time // the records from this time on must wait for a transaction
	mayOvertake := false
	for i := range m.inputs {
		if m.hasRecordsToMerge(i) {
			continue
		}
		if m.transactionWait == 0 || m.inputs[i].mode == Stopped {
			mayOvertake = true
			continue
		}
		in := &m.inputs[i]
		if !in.openedAt.IsZero() && m.firstToMerge().records[0].Timestamp.Before(in.openedAt) {
			until, in.since = earliest(until, in.openedAt), time.Time{}
			continue
		}

		if in.since.IsZero() {
			in.since, in.progressed = now, now
		}
		d := decide(in.progress, newest, now)
		mayOvertake = mayOvertake || d.reason == Transaction
		switch {
		case d.wait:
			s.Waits = append(s.Waits, m.describe(i, d.reason))
			m.schedule(&s, i, d, now)
		case d.reason == Transaction && !in.target.reported:
			expired = append(expired, m.describe(i, d.reason))
		default:
			in.since = time.Time{}
		}
	}
	if len(s.Waits) > 0 {
		return s
	}

	// An expired wait for a transaction is reported once, together with the records that it has held up.
	for _, w := range expired {
		in := &m.inputs[w.Input]
		in.target.reported, in.since = true, time.Time{}
	}
	return Step{Records: m.release(until), Expired: expired, MayOvertake: mayOvertake}
}

// firstToMerge returns the input with the earliest record, or nil if none has records to merge.
func (m *Merger) firstToMerge() (first *input) {
	for i := range m.inputs {
		if in := &m.inputs[i]; m.hasRecordsToMerge(i) && (first == nil || in.firstTime() < first.firstTime()) {
			first = in
		}
	}
	return first
}

func (m *Merger) hasRecordsToMerge(input int) bool {
	return !m.Empty(input) && m.inputs[input].mode != Stopped
}

func (m *Merger) describe(input int, why Reason) Wait {
	in := &m.inputs[input]
	w := Wait{Input: input, Reason: why, Position: in.position, End: in.target.end, Since: in.since, Progressed: in.progressed, Err: cmp.Or(in.lookupErr, in.scanErr)}
	if why == LogEnd {
		w.End = Unknown
	}
	return w
}

// schedule adds the queries of a decision that are due to a step, and sets Wake for the others.
func (m *Merger) schedule(s *Step, input int, d decision, now time.Time) {
	in := &m.inputs[input]
	start := func(kind QueryKind, at time.Time, inFlight *bool) {
		if at.IsZero() || at.After(now) {
			s.Wake = earliest(s.Wake, at)
			return
		}
		*inFlight = true
		s.Queries = append(s.Queries, Query{
			Input: input, Kind: kind, From: in.position, To: min(in.target.end, in.target.stable),
			NeedsOpenedAt: in.openedAt.IsZero(), arrivals: m.arrivals, issued: now,
		})
	}
	if d.reason == LogEnd {
		start(QueryEnd, d.lookup, &in.lookingUp)
		return
	}
	start(QueryBounds, d.lookup, &in.lookingUp)
	start(QueryScan, d.scan, &in.scanning)
}

// release merges the buffered records until one input runs out, since its next record may precede the rest, or
// until it has maxRecords. It also stops at a record whose timestamp has reached until, unless that is zero.
func (m *Merger) release(until time.Time) []*kgo.Record {
	if only := m.firstToMerge(); until.IsZero() && len(only.records) == m.Buffered() && len(only.records) <= m.maxRecords {
		all := only.records
		only.records = nil
		return all
	}

	merged := make([]*kgo.Record, 0, min(m.Buffered(), m.maxRecords))
	for len(merged) < m.maxRecords {
		first := m.firstToMerge()
		if !until.IsZero() && !first.records[0].Timestamp.Before(until) {
			break
		}

		merged = append(merged, first.records[0])
		first.records[0] = nil
		first.records = first.records[1:]
		if len(first.records) == 0 {
			first.records = nil
			break
		}
	}
	return merged
}
