// Package linklag estimates the lag of a job's link in events, from its first unfinished records and its receiver's ledger. It does no I/O.
package linklag

import (
	"math/bits"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// These limit the records that are counted exactly.
const (
	maxBytes   = 512 << 10
	maxOffsets = 2048
)

// Estimate counts the offsets that a range would have without packs, apart from the events that the ledger marks as processed.
// Without packs and a ledger, that is the length of the range.
type Estimate struct {
	ledger         ledger.Link
	from, next, to int64 // the offsets before next are counted

	bytes       int
	unprocessed int64
	packs       int64 // the counted records with several events
	extraEvents int64 // the counted events, beyond one for each record
}

func New(link ledger.Link, from, to int64) *Estimate {
	return &Estimate{ledger: link, from: from, next: from, to: to}
}

// Add counts the unprocessed events of the next record, and reports whether more records are wanted. A damaged pack counts as one
// event; its receiver reports it.
func (e *Estimate) Add(r *kgo.Record) (more bool) {
	events := 1
	if pack.Is(r) {
		if p, err := pack.Parse(r); err == nil {
			events = p.Len()
		}
	}

	e.unprocessed += e.unprocessedOffsets(e.next, r.Offset) // transaction markers and aborted records
	for i := range events {
		if isProcessed := e.ledger.IsSettled(r.Offset, i); !isProcessed {
			e.unprocessed++
		}
	}
	if events > 1 {
		e.packs++
	}
	e.extraEvents += int64(events - 1)
	e.bytes += len(r.Value)
	e.next = r.Offset + 1
	return !e.hasFullSample()
}

func (e *Estimate) hasFullSample() bool { return e.bytes >= maxBytes || e.next-e.from >= maxOffsets }

// IsExtrapolated reports whether Add has declined further records before the end of the range.
func (e *Estimate) IsExtrapolated() bool { return e.hasFullSample() && e.next < e.to }

// Lag returns the result. If Add has declined further records, it assumes that they are like the counted ones.
func (e *Estimate) Lag() int64 {
	rest := e.unprocessedOffsets(e.next, e.to)
	if !e.hasFullSample() {
		return e.unprocessed + rest
	}

	rest += rest * e.extraEvents / (e.next - e.from)
	for _, span := range e.ledger.Unsettled {
		isUncounted := span.From >= e.next && span.From < e.to
		isPartlyProcessed := len(span.Settled) > 0
		if isUncounted && isPartlyProcessed {
			rest += e.unprocessedInPack(span.Settled)
		}
	}
	return e.unprocessed + rest
}

// unprocessedInPack estimates the events that are left in a partly processed pack. The ledger has a bit for each event, but
// in whole bytes, and an unused bit looks like an unprocessed event. The counted packs suggest how many bits are in use.
func (e *Estimate) unprocessedInPack(settled []byte) int64 {
	var processed int64
	for _, b := range settled {
		processed += int64(bits.OnesCount8(b))
	}

	maxEvents := 8 * int64(len(settled))
	minEvents := max(maxEvents-7, processed+1)
	usualEvents := 1 + e.extraEvents/max(e.packs, 1)
	return min(max(usualEvents, minEvents), maxEvents) - processed
}

// unprocessedOffsets counts the offsets in a range that have no processed event: those beyond the ledger, and those of
// its wholly unprocessed spans.
func (e *Estimate) unprocessedOffsets(from, to int64) int64 {
	if from >= to {
		return 0
	}

	n := max(to-max(from, e.ledger.End), 0)
	for _, span := range e.ledger.Unsettled {
		if span.Settled == nil {
			n += max(min(to, span.To)-max(from, span.From), 0)
		}
	}
	return n
}
