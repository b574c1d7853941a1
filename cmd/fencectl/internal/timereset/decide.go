package timereset

import (
	"maps"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/commitfields"
	"github.com/kafkafence/persistence/internal/format"
)

// This file decides what a reset writes. It does no I/O. Times are Unix milliseconds, and those above limit are in the future.

// NoTime is the time of an input after a reset, until its next event. With 0, its step would seem to have been rebuilt.
const NoTime = 1

// lowestResetTime returns how far a partition goes back: not behind a valid watermark, so that its closed windows stay closed.
func lowestResetTime(watermark, limit int64) int64 {
	if watermark > limit {
		return NoTime
	}
	return max(watermark, NoTime)
}

// resetMetadata returns a commit's metadata without times in the future. watermark is that of the partition's primary
// input.
func resetMetadata(metadata string, watermark, limit int64) string {
	m, _ := format.ParseMetadata(metadata)
	if m.Watermark > limit {
		metadata = commitfields.Remove(metadata, format.ResetWithWatermark)
		if m.Grace != nil { // without the time up to which windows have closed
			metadata += ";grace=" + format.Grace{Period: m.Grace.Period}.String()
		}
	}

	streamTime := m.StreamTime
	if streamTime > limit {
		streamTime = lowestResetTime(watermark, limit)
	}
	if max(m.StreamTime, m.Jump) > limit {
		metadata = commitfields.Remove(metadata, format.ResetWithStreamTime) + ";time=" + strconv.FormatInt(streamTime, 10)
	}
	return metadata
}

// linkTail collects the end of a link's partition: the records that its receiver has yet to process, and those that it
// searches for earlier announcements.
type linkTail struct {
	committed, limit int64

	lastAnnouncements     map[int]*kgo.Record            // the last announcement of each sending partition
	announcedBeforeCommit map[int]int64                  // the last time that each has announced before the committed offset
	pending               []*kgo.Record                  // corrected copies of the records from that offset on, with their offsets
	corrected             bool                           // pending differs from the log
	originalTimes         map[*kgo.Record]format.Rekeyed // of the events in pending, before the correction
	indexInPack           map[eventID]int                // the index of each event in its pack, if that has one from the future
	valid                 validTime
}

func newLinkTail(committed, limit int64) *linkTail {
	return &linkTail{committed: committed, limit: limit, lastAnnouncements: make(map[int]*kgo.Record), announcedBeforeCommit: make(map[int]int64),
		originalTimes: make(map[*kgo.Record]format.Rekeyed), indexInPack: make(map[eventID]int)}
}

// add notes the times of the next record, or of the next event of a pack. If the receiver has not committed it, add also keeps a
// corrected copy.
func (t *linkTail) add(r *kgo.Record) {
	w, err := format.WatermarkOf(r)
	announces := err == nil
	if announces {
		t.lastAnnouncements[w.Partition] = r
		if w.Time == 0 { // as after an earlier reset
			t.valid.jumped = false
		}
	}
	times, err := format.ParseRekeyed(format.RekeyedHeader(r))
	isEvent := err == nil && !announces
	if isEvent {
		t.valid.add(times.EventTime, t.limit)
	}
	switch {
	case r.Offset >= t.committed:
		copied, changed := withoutTimesAbove(r, t.limit)
		t.pending = append(t.pending, copied)
		t.corrected = t.corrected || changed
		if isEvent {
			t.originalTimes[copied] = times
		}
	case announces:
		t.announcedBeforeCommit[w.Partition] = w.Time
	}
}

// hasFutureTime reports whether the receiver would learn a time in the future from the link.
func (t *linkTail) hasFutureTime() bool {
	return t.corrected || anyAbove(t.announcedBeforeCommit, t.limit)
}

// zeroAnnouncements returns an announcement of time 0 for each sending partition. A receiver that resumes after them recalls no
// earlier one.
func (t *linkTail) zeroAnnouncements() (records []*kgo.Record) {
	for _, partition := range slices.Sorted(maps.Keys(t.lastAnnouncements)) {
		r, _ := withoutTimesAbove(t.lastAnnouncements[partition], 0)
		r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == format.FlowStart })
		records = append(records, r)
	}
	return records
}

// withoutTimesAbove copies a link's record, and removes what it says about a sender's time above limit. An event keeps its
// event time, which moves no clock.
func withoutTimesAbove(r *kgo.Record, limit int64) (copied *kgo.Record, changed bool) {
	copied = &kgo.Record{Topic: r.Topic, Partition: r.Partition, Offset: r.Offset, Key: r.Key, Value: r.Value, Headers: slices.Clone(r.Headers)}
	for i, h := range r.Headers {
		switch h.Key {
		case format.FlowWatermark, format.FlowAnnounced:
			if w, err := format.ParseWatermark(h.Value); err == nil && w.Time > limit {
				w.Time = 0
				copied.Headers[i].Value = w.Bytes()
				changed = true
			}
		case format.FlowRekeyed:
			if times, err := format.ParseRekeyed(h.Value); err == nil && times.SourceTime > max(limit, times.EventTime) {
				times.SourceTime = times.EventTime
				copied.Headers[i].Value = times.Bytes()
				changed = true
			}
		}
	}
	return copied, changed
}

// withoutCheckpoint copies a record of a state topic.
func withoutCheckpoint(r *kgo.Record) *kgo.Record {
	headers := slices.DeleteFunc(slices.Clone(r.Headers), func(h kgo.RecordHeader) bool {
		return h.Key == format.CommittableOffset || h.Key == format.InputID || h.Key == format.StreamTime
	})
	return &kgo.Record{Topic: r.Topic, Partition: r.Partition, Key: r.Key, Value: r.Value, Headers: headers}
}

// checkpoint returns a copy of a state topic's last record that has the positions and times of the inputs, of which the
// primary one is first. The step resumes from there if its offsets expire.
func checkpoint(last *kgo.Record, inputs []*input) *kgo.Record {
	headers := withoutCheckpoint(last).Headers
	for i, in := range inputs {
		m, _ := format.ParseMetadata(in.commit.Metadata)
		if i == 0 {
			if format.PositionOf(last) != "" {
				written, _ := format.PositionTime(last)
				headers = format.PositionHeaders(m, written)
			}
			headers = format.AppendCommittable(headers, in.commit.Offset, m.Input)
			headers = format.AppendStreamTime(headers, format.Primary, m.StreamTime)
			continue
		}
		headers = format.AppendInput(headers, in.topic.Topic, in.commit.Offset)
		headers = format.AppendInputID(headers, in.topic.Topic, m.Input)
		headers = format.AppendStreamTime(headers, in.topic.Topic, m.StreamTime)
	}
	return &kgo.Record{Topic: last.Topic, Partition: last.Partition, Key: last.Key, Value: last.Value, Headers: headers}
}
