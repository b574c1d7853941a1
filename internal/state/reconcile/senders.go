package reconcile

import (
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file decides whether a partition of a job's step has sent events that its state topic does not account for, as after a
// restore from an old backup. The partition would send those again.
//
// Each transaction ends with a position record, which has a timestamp no earlier than the transaction's records in the links.
// So a partition's state is behind if a link has a later record of that partition.

const (
	// clockTolerance is how far the timestamps in a link may be out of order, and ahead of the senders' clocks if a broker sets
	// them. The comparison with a position has no such allowance, because that would accept a state that is slightly too old.
	clockTolerance = time.Minute
	// comparedRecords is how many records are read from the last position back. An earlier position has a later time if
	// its owner's clock was ahead.
	comparedRecords = 16
	// unknownSender stands for the partition of an event whose producer is shared, has expired, or has only copied it.
	unknownSender = -1
	// logAppendTime is the timestamp type of a record that has the broker's time.
	logAppendTime = 1
)

// farFuture stands for a time of writing that is not known. No record is later.
var farFuture = time.UnixMilli(format.EndOfTime)

// Sender is what the state topic and the group say about one partition of a step that writes links.
type Sender struct {
	Partition    int32
	Commit       wire.Commit // of the primary input
	HasNoState   bool        // see PositionRules
	IsFromBackup bool        // the state topic was replaced, or its position was not written by a step

	hasRecords       bool
	visited          int // the records from the last one with the position's key back
	position         format.Metadata
	hasPosition      bool
	committable      int64     // the primary input's offset in the last position
	written          time.Time // when the last position was written
	hasTimeHeader    bool      // written is from a header, which every copy keeps
	eventTimeReached int64     // no announcement up to the last position has exceeded this event time
}

// AddStored reads the next record of the state partition, the newest first. It reports whether it needs more.
//
// The newest position record, which ends a transaction, says where the partition resumes. Older records are read
// only for their times: an earlier position has a later time if its owner's clock was ahead.
func (s *Sender) AddStored(r *kgo.Record) bool {
	s.hasRecords = true
	if s.visited == 0 && !format.IsPosition(r.Key) {
		return true // a backup can end within a transaction
	}
	s.visited++

	written, hasTimeHeader := format.PositionTime(r)
	if s.visited == 1 {
		s.position, s.hasPosition = format.ParseMetadata(format.PositionOf(r))
		_, _, s.committable = format.SplitHeaders(r.Headers)
		s.hasTimeHeader = hasTimeHeader
		s.IsFromBackup = s.IsFromBackup || !r.Attrs.IsTransactional()

		var inputs format.InputSummary
		inputs.Add(r.Headers)
		s.eventTimeReached = slices.Max(append(slices.Collect(maps.Values(inputs.StreamTimes)), highestEventTime(s.position)))
	}
	if format.IsPosition(r.Key) && hasTimeHeader == s.hasTimeHeader {
		s.written = later(s.written, written)
	}
	return s.visited < comparedRecords
}

// highestEventTime returns the highest event time that a commit records.
func highestEventTime(commit format.Metadata) int64 {
	reached := max(commit.StreamTime, commit.Watermark)
	if commit.Grace != nil {
		reached = max(reached, commit.Grace.Closed)
	}
	return reached
}

// lacksPositions reports whether the partition's last owner stored records, but no positions.
func (s *Sender) lacksPositions() bool { return s.hasRecords && !s.hasPosition }

// commitIsLater reports whether the group has a commit of another transaction than the last one in the state topic.
func (s *Sender) commitIsLater() bool {
	commit, byLibrary := format.ParseMetadata(s.Commit.Metadata)
	addsOnlyMarker := commit.Transaction == "" && commit.End == s.position.End+1 // a refresh after a shared transaction
	return byLibrary && commit.End != s.position.End && !addsOnlyMarker
}

// HasLostLog reports whether the state partition is known not to be the log that the step wrote.
func (s *Sender) HasLostLog() bool { return s.IsFromBackup || s.commitIsLater() }

// CanBeChecked reports whether there is a transaction, or the lack of any, to compare the links with.
func (s *Sender) CanBeChecked() bool {
	switch {
	case s.HasNoState && s.commitIsLater():
		return true
	case s.HasNoState: // OffsetAhead decides about an offset that a tool has set ahead of an original position
		return s.hasPosition && (s.IsFromBackup || s.Commit.Offset <= s.committable)
	case s.hasRecords:
		return s.hasPosition
	default:
		return s.HasLostLog()
	}
}

// resumePoint describes the transaction after which a partition resumes.
type resumePoint struct {
	written          time.Time
	mayBeTooLate     bool // the transaction may be older than written
	eventTimeReached int64
}

func (s *Sender) resumePoint() resumePoint {
	if s.HasNoState && s.commitIsLater() { // the offset is all that the step needs
		commit, _ := format.ParseMetadata(s.Commit.Metadata)
		return resumePoint{written: farFuture, mayBeTooLate: true, eventTimeReached: highestEventTime(commit)}
	}

	mayHaveTimeOfCopy := s.IsFromBackup && !s.hasTimeHeader
	return resumePoint{written: s.written, mayBeTooLate: mayHaveTimeOfCopy, eventTimeReached: s.eventTimeReached}
}

// SentRecords summarizes the newest records in the links of one step.
type SentRecords struct {
	readBackTo time.Time       // earlier records do not matter
	producers  map[int64]int32 // the partition of each producer ID that is not shared

	events        map[int32]time.Time // when the newest event was written, by partition or unknownSender
	announcements map[int32]announcement
	purgedBefore  time.Time // earlier records may have been deleted
	isEmptied     bool      // a partition has lost all its records, which retention can cause, but no purge by the job
}

type announcement struct {
	written   time.Time
	eventTime int64
}

// NewSentRecords returns an empty summary for checking the given senders. producers has the partition of each known producer ID.
//
// The links must be read back to the oldest transaction from which a
// sender resumes, less a tolerance for clocks. If the time of one of those transactions is uncertain, the links
// are read in full.
func NewSentRecords(senders []Sender, producers map[int64]int32) *SentRecords {
	readBackTo := farFuture
	for _, s := range senders {
		resume := s.resumePoint()
		if resume.mayBeTooLate {
			readBackTo = time.Time{}
		} else if resume.written.Before(readBackTo) {
			readBackTo = resume.written
		}
	}

	return &SentRecords{
		readBackTo:    readBackTo.Add(-clockTolerance),
		producers:     producers,
		events:        make(map[int32]time.Time),
		announcements: make(map[int32]announcement),
	}
}

// Add reads the next record of a link's partition, the newest first. It reports whether it needs more.
func (l *SentRecords) Add(r *kgo.Record) bool {
	written := earliestWriteTime(r)
	receipt, isReceipt := format.PurgeReceiptOf(r)
	switch {
	case isReceipt:
		l.addEvent(receipt)
	case format.IsWatermarkRecord(r):
		l.addAnnouncement(r, written)
	case !isRedriven(r):
		l.addEvent(ReceiptFor(r))
	}
	return !written.Before(l.readBackTo)
}

// ReceiptFor returns all that SentRecords needs to know of an event.
func ReceiptFor(event *kgo.Record) format.Receipt {
	return format.Receipt{Producer: event.ProducerID, Written: earliestWriteTime(event)}
}

func (l *SentRecords) addEvent(event format.Receipt) {
	sender, isKnown := l.producers[event.Producer]
	if !isKnown {
		sender = unknownSender
	}
	l.events[sender] = later(l.events[sender], event.Written)
}

// addAnnouncement remembers a watermark record if it is the newest one of its sending partition. written is when
// the record was written. A malformed record is ignored.
func (l *SentRecords) addAnnouncement(r *kgo.Record, written time.Time) {
	w, err := format.WatermarkOf(r)
	if err != nil {
		return
	}
	_, hasKnownProducer := l.producers[r.ProducerID]
	if w.Time == 0 && !hasKnownProducer { // fencectl reset-time announces that time in the sender's name
		return
	}

	sender := int32(w.Partition)
	newest := l.announcements[sender]
	breaksTie := written.Equal(newest.written) && w.Time > newest.eventTime
	if written.After(newest.written) || breaksTie {
		l.announcements[sender] = announcement{written, w.Time}
	}
}

// AddPurge notes that the records before the last one given to Add were deleted. oldest is that record, or nil if the
// partition has none left.
func (l *SentRecords) AddPurge(oldest *kgo.Record) {
	if oldest == nil {
		l.isEmptied = true
		l.purgedBefore = farFuture
		return
	}

	written := earliestWriteTime(oldest)
	if receipt, isReceipt := format.PurgeReceiptOf(oldest); isReceipt {
		written = receipt.Written
	}
	l.purgedBefore = later(l.purgedBefore, written)
}

// WouldRepeat reports whether a partition may have sent events after the transaction from which it resumes. all has each
// partition of the step, and must have been read after the links, because other members may be running.
func (l *SentRecords) WouldRepeat(s Sender, all []Sender) bool {
	resume := s.resumePoint()
	announced := l.announcements[s.Partition]
	hasAnnouncedSince := announced.written.After(resume.written)

	// An event time that the partition had not reached shows that the time of writing is wrong. Any event may then be later.
	announcedMore := announced.eventTime > resume.eventTimeReached && announced.eventTime < format.EndOfTime
	if resume.mayBeTooLate && announcedMore && !hasAnnouncedSince {
		resume.written = time.Time{}
		hasAnnouncedSince = true
	}

	if l.events[s.Partition].After(resume.written) {
		return true
	}

	// Other events count against the partition only if it has run on, or if no partition accounts for them.
	unattributed := l.events[unknownSender]
	mayHaveSent := unattributed.After(resume.written) || l.purgedBefore.After(resume.written)
	hasContinued := hasAnnouncedSince || s.commitIsLater()
	isUnaccounted := s.IsFromBackup && (l.isEmptied || unattributed.After(lastWriteTime(all)))
	return mayHaveSent && (hasContinued || isUnaccounted)
}

// lastWriteTime returns the time of the last transaction from which any of the partitions resumes.
func lastWriteTime(all []Sender) (last time.Time) {
	for _, s := range all {
		if s.lacksPositions() {
			return farFuture
		}
		last = later(last, s.resumePoint().written)
	}
	return last
}

// earliestWriteTime returns a lower bound of the time at which a record of a link was written, by its sender's clock.
func earliestWriteTime(r *kgo.Record) time.Time {
	if r.Attrs.TimestampType() == logAppendTime {
		return r.Timestamp.Add(-clockTolerance)
	}
	return r.Timestamp
}

// isRedriven reports whether an event is a replayed dead letter or late record, which no step has sent.
func isRedriven(r *kgo.Record) bool {
	forReaders := format.LastHeader(r.Headers, format.StreamRedrive) != nil
	return forReaders || format.RedrivenOffset(format.LastHeader(r.Headers, format.FlowOrder)) != format.Unknown
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
