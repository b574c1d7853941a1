// Package validate checks the records of a write before it is queued. Writes share a transaction, so a record that a broker rejects
// makes the other writes start over. And if the write's caller does not wait for the commit, the rejection stops the module.
package validate

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// Validator checks the writes of one ownership. It is safe for concurrent use.
type Validator struct {
	Topics       *topics.Set
	DefaultTopic string // kgo.DefaultProduceTopic
	Stateless    bool

	// AppendLastHeaders appends the headers that only the last snapshot of a transaction has.
	AppendLastHeaders func([]kgo.RecordHeader) []kgo.RecordHeader
	// RefusedError returns the public error for a write's invalid records.
	RefusedError func([]commit.RefusedRecord) error
}

// Rules says what is special about a write.
type Rules struct {
	// IsSubmitted says that the caller does not wait for the commit, so the records are also checked against max.message.bytes.
	IsSubmitted bool
	// HasCollections allows the header that marks the kind of a collection's records.
	HasCollections bool
	// CheckOrigin may refuse the snapshot with the given index. It may be nil.
	CheckOrigin func(i int) error
}

var (
	ErrNoKey   = errors.New("no key; a compacted topic requires a key")
	errNoTopic = errors.New("no topic; set Record.Topic or kgo.DefaultProduceTopic")
)

// Write returns the approximate size of a write, or an error that lists all its invalid records. It sets an output's empty topic to
// the default. It may wait for a lookup of a topic's limit, but only for a submitted write with a large record.
func (v *Validator) Write(snapshots commit.SnapshotList, outputs []*kgo.Record, rules Rules) (size int, err error) {
	count := snapshots.Len()
	if count > 0 && v.Stateless {
		return 0, errdefs.ErrStateless
	}

	var refused []commit.RefusedRecord
	topic := v.Topics.Snapshot.Name
	limit := 0
	if count > 0 {
		limit = v.Topics.Limits.Snapshots(rules.IsSubmitted)
	}

	for i := range count {
		s := snapshots.At(i)
		n := topics.RecordSize(s.Key, s.Value, s.Headers)
		size += n + commit.MaxHeaderOverhead

		err := checkSnapshot(&s, i, &rules)
		switch {
		case err != nil:
		case n > limit:
			err = v.Topics.Limits.TooLarge(topic, n, limit)
		case rules.IsSubmitted && n > topics.SmallRecord:
			err = v.checkBrokerLimit(&s, i == count-1)
		}
		if err != nil {
			refused = appendRefused(refused, commit.RefusedRecord{Snapshot: i, Output: -1, Topic: topic, Key: s.Key, Err: err})
		}
	}

	for i, r := range outputs {
		if r == nil {
			refused = appendRefused(refused, commit.RefusedRecord{Snapshot: -1, Output: i, Err: topics.ErrNilRecord})
			continue
		}

		n := topics.RecordSize(r.Key, r.Value, r.Headers)
		size += n
		if err := v.checkOutput(r, n, rules.IsSubmitted); err != nil {
			refused = appendRefused(refused, commit.RefusedRecord{Snapshot: -1, Output: i, Topic: r.Topic, Key: r.Key, Err: err})
		}
	}

	if len(refused) > 0 {
		return 0, v.RefusedError(refused)
	}
	return size, nil
}

// checkSnapshot checks all but the size of a write's i-th snapshot.
func checkSnapshot(s *commit.Snapshot, i int, rules *Rules) error {
	if len(s.Key) == 0 {
		return ErrNoKey
	}
	if rules.CheckOrigin != nil {
		if err := rules.CheckOrigin(i); err != nil {
			return err
		}
	}

	for _, h := range s.Headers {
		isKind := h.Key == format.KindHeader && (s.Rebuild || rules.HasCollections) // a rebuild deletes collections too
		if format.Reserved(h.Key) && !isKind {
			return fmt.Errorf("header %q is reserved for the library; use another name", h.Key)
		}
	}
	return nil
}

// checkBrokerLimit returns an error if a snapshot, with the library's headers, is sure to exceed max.message.bytes when its
// write commits by itself. isLast is true for the last snapshot of the write.
func (v *Validator) checkBrokerLimit(s *commit.Snapshot, isLast bool) error {
	limits := v.Topics.BrokerLimits
	r := kgo.Record{Topic: v.Topics.Snapshot.Name, Key: s.Key, Value: s.Value, Headers: s.Headers}
	if !limits.MayReject(&r, v.maxAddedBytes()) {
		return nil // saves building the headers
	}

	r.Headers = format.NewHeaders(1).WithSource(s.Headers, s.SourceOffset)
	if isLast {
		r.Headers = v.AppendLastHeaders(r.Headers)
	}
	return limits.Check(&r)
}

// maxAddedBytes returns an upper bound of what the library's headers add to the last snapshot of a transaction.
func (v *Validator) maxAddedBytes() int {
	n := commit.MaxHeaderOverhead + format.MaxTicksHeaderBytes + format.MaxPartitionsHeaderBytes
	for _, in := range v.Topics.Inputs()[1:] {
		n += commit.MaxHeaderOverhead + 3*len(in.Name) // three headers contain the name: offset, topic ID and stream time
	}
	return n
}

// checkOutput checks an output of the given topics.RecordSize.
func (v *Validator) checkOutput(r *kgo.Record, size int, isSubmitted bool) error {
	if r.Topic == "" {
		r.Topic = v.DefaultTopic
	}

	switch {
	case r.Topic == "":
		return errNoTopic
	case !topics.IsName(r.Topic):
		return fmt.Errorf("invalid topic name %.64q (%d bytes): %s", r.Topic, len(r.Topic), topics.NameRule)
	case r.Topic == v.Topics.Snapshot.Name:
		return fmt.Errorf("outputs cannot be written to the snapshot topic %s; use Snapshots for the states in a Batch, and another topic for any other record", r.Topic)
	}

	if err := v.Topics.Limits.CheckOutput(r, size); err != nil || !isSubmitted || size <= topics.SmallRecord {
		return err
	}
	return v.Topics.BrokerLimits.Check(new(*r)) // with this copy, no caller has to allocate its records on the heap
}

// appendRefused appends r, with the size and the limit that its error has.
func appendRefused(refused []commit.RefusedRecord, r commit.RefusedRecord) []commit.RefusedRecord {
	if sizeErr, ok := errors.AsType[*topics.SizeError](r.Err); ok {
		r.Size = sizeErr.Size
		r.Limit = sizeErr.Limit
	}
	r.Key = bytes.Clone(r.Key) // the caller may reuse its buffer before it formats the error
	return append(refused, r)
}
