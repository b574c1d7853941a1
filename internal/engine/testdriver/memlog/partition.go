package memlog

import (
	"context"
	"log/slog"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/commit/flowmeta"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// Partition is one ownership of a Log. The methods that [persistence.Partition] also has follow its
// documentation, except that offsets commit at once and the ownership is never revoked. The records
// that they take must belong to an input.
type Partition struct {
	noModule
	log         *Log
	now         *time.Time
	inputs      []consumer.Input
	metadata    *flowmeta.Fields
	next        int                          // index in log.events of the next event to deliver
	streamTimes map[string]pendingStreamTime // by topic
	written     []persistence.Snapshot       // committed since the last TakeWritten
}

// pendingStreamTime is a stream time that takes effect when the event at offset is committed.
type pendingStreamTime struct {
	offset     int64
	streamTime time.Time
}

// Open begins an ownership at the committed offsets. *now is the default timestamp of outputs to an
// input topic.
func (l *Log) Open(now *time.Time) *Partition {
	p := &Partition{log: l, now: now, streamTimes: make(map[string]pendingStreamTime)}
	for _, in := range l.inputs {
		p.inputs = append(p.inputs, consumer.Input{Topic: in.topic, Resume: in.committed})
	}

	// Events commit in the order of their delivery, so the committed ones are a prefix.
	for _, in := range l.inputs {
		p.next += int(in.committed)
	}

	p.metadata = p.inheritMetadata()
	l.metadata = p.metadata
	return p
}

// inheritMetadata returns the commit metadata of a new ownership. From the previous ownership, it inherits
// only since when the inputs have been quiet. It inherits no watermark, so no window counts as closed, and
// only the present grace period applies.
func (p *Partition) inheritMetadata() *flowmeta.Fields {
	fields := flowmeta.New(len(p.inputs), func() {})
	fields.SetGrace(format.Grace{})

	// A TestDriver takes each quiet input to be processed.
	if previous := p.log.metadata; previous != nil && p.Undelivered() == 0 {
		for i := range p.inputs {
			fields.SetQuietSince(i, previous.QuietSince(i))
		}
	}
	return fields
}

func (p *Partition) Metadata() *flowmeta.Fields { return p.metadata }

// Undelivered returns the number of events that Next has yet to return.
func (p *Partition) Undelivered() int { return len(p.log.events) - p.next }

// Next returns a copy of the next event, or nil if there is none.
func (p *Partition) Next() *kgo.Record {
	if p.Undelivered() == 0 {
		return nil
	}
	p.next++
	return cloneRecord(p.log.events[p.next-1])
}

// TakeWritten returns the snapshots committed since its last call. Their bytes must not be modified.
func (p *Partition) TakeWritten() (written []persistence.Snapshot) {
	written, p.written = p.written, nil
	return written
}

func (p *Partition) ID() int32                { return 0 }
func (p *Partition) Topic() string            { return p.inputs[0].Topic }
func (p *Partition) Inputs() []consumer.Input { return p.inputs }
func (p *Partition) Resume() int64            { return p.inputs[0].Resume }
func (p *Partition) Revoked() <-chan struct{} { return nil }
func (p *Partition) Logger() *slog.Logger     { return slog.New(slog.DiscardHandler) }

func (p *Partition) Recover(_ context.Context, each func(persistence.Snapshot) error, _ func()) (persistence.RecoveryInfo, error) {
	for _, s := range p.log.Snapshots() {
		if err := each(cloneSnapshot(s)); err != nil {
			return persistence.RecoveryInfo{}, err
		}
	}
	return persistence.RecoveryInfo{Topic: snapshotTopic}, nil
}

// Apply commits a batch, or nothing if it has an invalid record. Outputs to an input topic also become
// events, unless Log.CallerFeedsBack is set.
func (p *Partition) Apply(_ context.Context, b persistence.Batch) error {
	l := p.log
	if err := l.rules.check(b); err != nil {
		return &persistence.WriteError{Topic: p.Topic(), Err: err}
	}

	for _, s := range b.Snapshots {
		s = cloneSnapshot(s)
		s.LogOffset = l.nextSnapshot
		l.nextSnapshot++
		l.snapshots[string(s.Key)], p.written = s, append(p.written, s)
	}

	for _, r := range b.Outputs {
		r = cloneRecord(r)
		r.Topic = l.rules.topicOf(r)
		l.outputs = append(l.outputs, r)
		if in := l.input(r.Topic); in != nil && !l.CallerFeedsBack {
			l.appendEvent(in, r, *p.now)
		}
	}

	for _, r := range b.FurtherThrough {
		p.commitOffset(r)
	}
	if b.Through != nil {
		p.commitOffset(b.Through)
	}

	// In Kafka, snapshots hold the stream time too, so it survives Rewind.
	if len(b.Snapshots) > 0 {
		for i := range l.inputs {
			l.inputs[i].snapshotTime = l.inputs[i].streamTime
		}
	}
	return nil
}

func (p *Partition) Advance(r *kgo.Record) error {
	p.commitOffset(r)
	return nil
}

func (p *Partition) commitOffset(r *kgo.Record) {
	in := p.log.input(r.Topic)
	in.committed = max(in.committed, r.Offset+1)
	if d := p.streamTimes[r.Topic]; d.offset <= r.Offset && d.streamTime.After(in.streamTime) {
		in.streamTime = d.streamTime
	}
}

func (p *Partition) SetStreamTime(r *kgo.Record, t time.Time) error {
	p.streamTimes[r.Topic] = pendingStreamTime{r.Offset, t}
	return nil
}

func (p *Partition) StreamTime(topic string) time.Time { return p.log.input(topic).streamTime }

func (p *Partition) MaxSnapshotBytes() int { return p.log.rules.batchMaxBytes - topics.BatchOverhead }
