package chain

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/producer"
)

// Sender announces the time of one partition of a flow or transform to its links. It is nil without links. Only
// the goroutine that builds or commits the current transaction may use it, except for Due.
type Sender struct {
	Announcer          *link.Announcer
	wakeup             *time.Timer
	targetCount        int
	unthrottled        bool // see StopThrottling
	unannouncedOutputs int  // committed since the last announcement to all targets
}

// outputsPerAnnouncement is the number of outputs, for each of the source's partitions, after which an announcement is sent before its
// interval has passed. In a backlog, it bounds the events that a receiver gets ahead of their time.
const outputsPerAnnouncement = 250

// NewSender returns the sender of a partition, or nil if there are no targets.
func NewSender(targets []link.Target, partition int32) *Sender {
	if len(targets) == 0 {
		return nil
	}
	return &Sender{Announcer: link.NewAnnouncer(targets, partition), wakeup: time.NewTimer(link.RepeatInterval), targetCount: len(targets)}
}

// Due signals that Next may have a record although nothing else has happened.
func (s *Sender) Due() <-chan time.Time {
	if s == nil {
		return nil
	}
	return s.wakeup.C
}

// StopThrottling makes Next announce each advance at once.
func (s *Sender) StopThrottling() {
	if s != nil {
		s.unthrottled = true
	}
}

// Next returns the watermark records to write at the end of a transaction, and schedules Due for the next
// announcement. outputs is the number of the transaction's other outputs. placement may be nil.
//
// Announcements are normally at least link.MinInterval apart. That interval is waived after enough outputs (see
// outputsPerAnnouncement), so that in a backlog the receivers do not get too many events ahead of their time.
func (s *Sender) Next(progress *Progress, outputs int, placement *placement.Locator, now time.Time) []*kgo.Record {
	partitions := PartitionCount(placement)
	interval := link.MinInterval(partitions)
	s.unannouncedOutputs += outputs
	if s.unthrottled || s.unannouncedOutputs >= outputsPerAnnouncement*partitions {
		interval = 0
	}

	records, wait := s.Announcer.Next(progress, partitions, now, interval)
	s.wakeup.Reset(max(wait, time.Millisecond))
	for _, r := range records {
		if s.Announcer.IsOnlyForPartitionZero(r.Topic) {
			producer.Pin(r, 0)
		} else {
			producer.Broadcast(r)
		}
	}

	// An announcement to one link must not use up the outputs that count toward another, whose time is withheld.
	hasUsedOutputs := interval == 0 && len(records) > 0
	if hasUsedOutputs || len(records) == s.targetCount {
		s.unannouncedOutputs = 0
	}
	return records
}

// MayAnnounce reports whether Next would return a record after a transaction without outputs. It accepts a nil receiver.
func (s *Sender) MayAnnounce(progress *Progress, placement *placement.Locator, now time.Time) bool {
	if s == nil {
		return false
	}

	partitions := PartitionCount(placement)
	records, _ := s.Announcer.Next(progress, partitions, now, link.MinInterval(partitions))
	s.Announcer.Withdraw()
	return len(records) > 0
}

// PartitionCount returns the number of the sender's partitions. placement may be nil.
func PartitionCount(placement *placement.Locator) int {
	if placement == nil {
		return 1
	}
	return max(placement.Partitions(), 1)
}

// Progress is the link.Progress of a sender after one transaction.
type Progress struct {
	Partition partitionapi.Partition
	Through   []*kgo.Record // the last record of each input that the transaction moves, with the input's time as its timestamp
	Watermark int64         // a time that all inputs have reached then, although their offsets may not have; or 0
	Timers    func() int64  // nil for a transform
	Idle      time.Duration // the result of IdleTimeout
}

// IdleTimeout returns the timeout by which all inputs follow the wall clock, or 0 unless they are idle.
func (s *Progress) IdleTimeout() time.Duration { return s.Idle }

// InputTime returns the time that an input has once the transaction commits.
func (s *Progress) InputTime(topic string) int64 {
	at := max(s.Partition.StreamTime(topic).UnixMilli(), s.Watermark, 0)
	for _, r := range s.Through {
		if r.Topic == topic {
			at = max(at, r.Timestamp.UnixMilli())
		}
	}
	return at
}

func (s *Progress) EarliestTimer() int64 {
	if s.Timers == nil {
		return timer.Never
	}
	return s.Timers()
}
