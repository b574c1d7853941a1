package chain

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// readBackTimeout limits a search for the announcements that an earlier owner has read. If it finds too few, the input's time
// waits until the senders repeat them.
const readBackTimeout = 2 * time.Second

// Receiver applies the watermark records of a partition's inputs to its clock. A commit stores only the lowest
// time of a link's sources, so after a takeover it reads the others from the records before the resume offset.
type Receiver struct {
	clock          *watermark.Clock
	p              partitionapi.Partition
	inputs         []consumer.Input
	committedTimes []int64 // each input's time at the takeover
	hasReadEarlier []bool  // by input; used only by Announce
	searched       []bool  // by input; used only by MayBeLink, like isLink
	isLink         []bool
}

// NewReceiver returns the receiver of one ownership. clock must still be at the committed times.
func NewReceiver(clock *watermark.Clock, p partitionapi.Partition, inputs []consumer.Input) *Receiver {
	n := len(inputs)
	committed := make([]int64, n)
	for i := range committed {
		committed[i] = clock.Time(i)
	}
	return &Receiver{clock: clock, p: p, inputs: inputs, committedTimes: committed, hasReadEarlier: make([]bool, n), searched: make([]bool, n), isLink: make([]bool, n)}
}

// Announce applies a watermark record, and ignores a purge's receipt. A time after latest counts only up to it, unless it is
// the end of time. The first call for an input may block for twice readBackTimeout. If failure.IsFatal holds for the error,
// neither this record nor a later one may be processed.
func (r *Receiver) Announce(input int, record *kgo.Record, latest time.Time) error {
	if format.IsPurgeReceipt(record) {
		return nil
	}
	w, err := format.WatermarkOf(record)
	if err != nil {
		return err
	}

	// The earlier announcements apply first. A record that ends several source partitions at once has no use for them.
	topic := r.inputs[input].Topic
	isFirst := !r.hasReadEarlier[input]
	if isFirst && len(format.Announcements(w, record)) == 1 {
		r.hasReadEarlier[input] = true
		for _, earlier := range r.findEarlierAnnouncements(input, w, link.IsFromLinks(record)) {
			if err := r.Announce(input, earlier, latest); err != nil {
				return err
			}
		}
	}

	// Several services may rekey to one topic, but a link can have only one sender.
	other := r.clock.CheckSender(input, w.Source, link.IsFromLinks(record))
	if other != "" {
		return failure.Fatal(fmt.Errorf("flow: %s has watermarks from two services, which read %s and %s; %s", topic, other, w.Source, oneSenderAdvice))
	}

	// A sender marks its first announcement if it has no committed time. That is right only for a new one.
	senderRanBefore := func() bool {
		return r.clock.Announced(input, w) > 0 || (isFirst && r.followsDeletedRecords(input, record))
	}
	if link.IsStart(record) && senderRanBefore() {
		return startedOverError(topic, w)
	}

	for _, w := range format.Announcements(w, record) {
		if w.Time != format.EndOfTime {
			w.Time = min(w.Time, latest.UnixMilli())
		}
		if err := r.clock.Announce(input, w); err != nil {
			return err
		}
	}
	return nil
}

// AnnounceEvent applies the announcement that an event from a link may have, up to latest.
func (r *Receiver) AnnounceEvent(input int, event *kgo.Record, latest time.Time) {
	if header := format.LastHeader(event.Headers, format.FlowAnnounced); header != nil {
		r.AnnounceHeader(input, header, latest)
	}
}

// AnnounceHeader applies the time in the header format.FlowAnnounced, up to latest. It ignores an invalid one.
func (r *Receiver) AnnounceHeader(input int, header []byte, latest time.Time) {
	if w, err := format.ParseWatermark(header); err == nil {
		w.Time = min(w.Time, latest.UnixMilli())
		r.clock.AnnounceFromEvent(input, w)
	}
}

const oneSenderAdvice = "a link can have only one sender, so give each service its own link; " +
	"to replace a sender or change its primary input, rebuild the sender, " +
	"delete the link's records and rebuild the downstream steps; " +
	"this also deletes the events that the receivers have not processed, " +
	"and the rebuild restores only the events that the sender's inputs still contain (see docs/flows/chains.md#links)"

// findEarlierAnnouncements returns the last watermark record before the resume offset of each partition of first's source. For a link,
// whose sender is checked, it stops at a record of another source. If that is the newest, it is returned, so that Announce fails.
func (r *Receiver) findEarlierAnnouncements(input int, first format.Watermark, fromLinks bool) (found []*kgo.Record) {
	// first has the time of its own partition. In a link, that partition's earlier record is needed to notice a sender that starts over.
	known := map[int]bool{}
	if !fromLinks {
		known[first.Partition] = true
		if first.Partitions == 1 {
			return nil
		}
	}

	_ = r.readBack(context.Background(), input, r.inputs[input].Resume, func(record *kgo.Record) bool { // after a failure, the input's time only waits
		switch w, err := format.WatermarkOf(record); {
		case err != nil:
			// It is an event, a receipt or malformed, and so says nothing about a partition's time.
		case w.Source != first.Source && fromLinks:
			if found == nil {
				found = append(found, record)
			}
			return false
		case w.Source == first.Source && !known[w.Partition]:
			known[w.Partition] = true
			found = append(found, &kgo.Record{Offset: record.Offset, Headers: cloneHeaders(record)})
		}
		return len(known) < first.Partitions
	})

	slices.Reverse(found)
	return found
}

// cloneHeaders copies a record's headers, which would keep its whole fetch in memory.
func cloneHeaders(r *kgo.Record) (headers []kgo.RecordHeader) {
	for _, h := range r.Headers {
		headers = append(headers, kgo.RecordHeader{Key: strings.Clone(h.Key), Value: slices.Clone(h.Value)})
	}
	return headers
}

// followsDeletedRecords reports whether an earlier owner has committed a time for an input, and all records before the
// given one are known to be gone.
func (r *Receiver) followsDeletedRecords(input int, record *kgo.Record) bool {
	if !r.p.HasEarlierCommit() || r.committedTimes[input] == 0 || r.inputs[input].Resume <= 0 {
		return false
	}

	gone := true
	err := r.readBack(context.Background(), input, record.Offset, func(*kgo.Record) bool {
		gone = false
		return false
	})
	return gone && err == nil
}

// MayBeLink reports whether an input that has had no watermark record in this ownership had one before, or a failed
// read leaves that unknown. It blocks, and may run concurrently with Announce, but not with itself.
func (r *Receiver) MayBeLink(ctx context.Context, input int) bool {
	if !r.searched[input] {
		err := r.readBack(ctx, input, r.inputs[input].Resume, func(record *kgo.Record) bool {
			r.isLink[input] = format.IsWatermarkRecord(record)
			return link.IsEvent(record) // only an event from a link leaves the question open
		})
		r.searched[input] = err == nil
	}
	return r.isLink[input] || !r.searched[input]
}

// readBack visits the records of an input before an offset, the newest first, while visit returns true.
func (r *Receiver) readBack(ctx context.Context, input int, before int64, visit func(*kgo.Record) bool) error {
	if before <= 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, readBackTimeout)
	defer cancel()
	return r.p.ReadBack(ctx, r.inputs[input].Topic, before-format.RecallOffsets, before, visit)
}
