package redrive

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
)

// This file looks for the copies and receipts that earlier runs have written for the records in a duplicateIndex.

// partitionReader reads committed records. The plan must not wait for an open transaction, because only Replay aborts the transaction
// of a killed run. Replay must wait, because a committed copy can follow an open transaction.
type partitionReader func(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, visit func(*kgo.Record) (more bool)) error

// search is how far a topic has been read.
type search struct {
	starts, next map[int32]int64 // the log start offset and the first unread offset of each partition
	isCurrent    bool            // it covers the replays of all letters below duplicateIndex.progress
	isDenied     bool
}

// foundCopy is a record with the header format.FlowOriginal.
type foundCopy struct {
	topic     string
	timestamp int64
	content   content
}

// search adds the new copies and receipts in a topic to the index. It reads all partitions, because a run can use any partitioner.
func (p *Plan) search(ctx context.Context, topic string, read partitionReader) (*search, error) {
	x := p.duplicates
	if x.searches[topic] == nil {
		x.searches[topic] = &search{starts: make(map[int32]int64), next: make(map[int32]int64)}
	}
	s := x.searches[topic]
	if s.isCurrent {
		return s, nil
	}

	t, err := p.client.Topic(kadm.WithAuthorizedOps(ctx), topic) // bypasses the cache
	for id := int32(0); err == nil && int(id) < len(t.Partitions); id++ {
		err = read(ctx, t, id, s.next[id], func(r *kgo.Record) (more bool) {
			x.addEvidence(r)
			s.next[id] = r.Offset + 1
			return true
		})
		if err == nil {
			s.starts[id], _, err = p.client.OffsetRange(ctx, topic, id)
		}
	}

	s.isDenied = errdefs.IsDenied(err)
	if err != nil && !s.isDenied && !errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil, fmt.Errorf("looking for earlier replays of a record that has several dead letters: %w", err)
	}
	s.isCurrent = true
	return s, nil
}

func (x *duplicateIndex) addEvidence(r *kgo.Record) {
	record, isReceipt := x.jobLetters[string(format.LastHeader(r.Headers, format.StreamLetter))]
	if isReceipt {
		x.replayed.add(record, parseAddress(r).addressees()...)
	}

	topic, partition, offset := format.ParseOriginal(format.LastHeader(r.Headers, format.FlowOriginal))
	original := position{TopicPartition{topic, partition}, offset}
	if x.letters[original] != nil {
		x.copies[original] = append(x.copies[original], foundCopy{r.Topic, r.Timestamp.UnixMilli(), contentOf(r)})
	}
}

// checkReceipts indexes the receipts of l's job. It returns the reason to withhold l, or nil.
func (p *Plan) checkReceipts(ctx context.Context, l DeadLetter, read partitionReader) (reason, err error) {
	topic := format.RedriveTopic(l.job)
	s, err := p.search(ctx, topic, read)
	if err != nil {
		return nil, err
	}

	isPassed, _ := p.duplicates.otherLetters(l)
	if isPassed && (s.isDenied || s.starts[0] > 0) {
		return p.mayBeReplayed("the oldest records of topic %s are deleted or may not be read", topic), nil
	}
	return nil, nil
}

// checkEarlierCopies returns the reason to leave out a letter that no job has written, or nil.
func (p *Plan) checkEarlierCopies(ctx context.Context, l DeadLetter, read partitionReader) (reason, err error) {
	x := p.duplicates
	isPassed, isIgnored := x.otherLetters(l)
	if !isIgnored { // the run handles all letters of the record, so it need not read the target
		return nil, nil
	}

	topic := p.cfg.topicFor(l)
	s, err := p.search(ctx, topic, read)
	if err != nil {
		return nil, err
	}
	isCopied, mayBeCopied := x.findCopy(l, topic)
	if isCopied {
		return errDuplicate, nil
	}
	if !isPassed { // with these filters, the group has replayed no letter of the record
		return nil, nil
	}

	// A copy follows its original, so it outlasts the original in that partition. There, the compactionGuard finds a replaced copy too.
	to := p.cfg.destination(l, p.targetOf(l))
	firstPossible, isGuarded := int64(0), false
	if to == l.Original {
		firstPossible, isGuarded = l.OriginalOffset+1, !p.cfg.Overwrite
	}
	mayBeCompacted, err := p.mayBeCompacted(ctx, topic)
	switch {
	case err != nil:
		return nil, err
	case mayBeCopied:
		return p.mayBeReplayed("topic %s has a copy with another timestamp", topic), nil
	case s.isDenied:
		return p.mayBeReplayed("topic %s may not be read", topic), nil
	case s.starts[to.Partition] > firstPossible:
		return p.mayBeReplayed("the oldest records of topic %s are deleted", topic), nil
	case mayBeCompacted && !isGuarded:
		return p.mayBeReplayed("topic %s may be compacted", topic), nil
	}
	return p.checkOtherInputs(ctx, l, read)
}

// checkOtherInputs returns the reason to withhold l if a run with another target has replayed it to a service that reads this target.
// The letter is no certain duplicate, because it may be that of another service.
func (p *Plan) checkOtherInputs(ctx context.Context, l DeadLetter, read partitionReader) (reason, err error) {
	readers, err := p.readersOf(ctx, p.cfg.topicFor(l))
	if err != nil {
		return nil, err
	}

	for _, r := range readers {
		if !r.isService {
			continue
		}
		for _, input := range slices.Sorted(maps.Keys(r.committed)) {
			s, err := p.search(ctx, input, read)
			if err != nil {
				return nil, err
			}
			if s.isDenied {
				return p.mayBeReplayed("topic %s, an input of group %s, may not be read", input, r.group), nil
			}
			if _, mayBeCopied := p.duplicates.findCopy(l, input); mayBeCopied {
				return p.mayBeReplayed("group %s has a copy in another input, topic %s", r.group, input), nil
			}
		}
	}
	return nil, nil
}

// findCopy reports whether a searched topic certainly has a copy of l's record, and whether it possibly has one.
func (x *duplicateIndex) findCopy(l DeadLetter, topic string) (isCopied, mayBeCopied bool) {
	record := l.recordID()

	// --now and LogAppendTime replace a copy's timestamp, which matters only if a recreated topic has had several records at the position.
	isPositionReused := slices.ContainsFunc(x.letters[record.position], func(other letterRef) bool { return other.timestamp != record.timestamp })
	for _, c := range x.copies[record.position] {
		if c.topic == topic && c.content == record.content {
			mayBeCopied = true
			isCopied = isCopied || c.timestamp == record.timestamp || !isPositionReused
		}
	}
	return isCopied, mayBeCopied
}

// mayBeReplayed returns the reason to withhold a letter whose record may have a copy, or nil with Config.AllowDuplicates.
func (p *Plan) mayBeReplayed(format string, args ...any) error {
	if p.cfg.AllowDuplicates {
		return nil
	}
	return fmt.Errorf("an earlier run may have replayed another dead letter of the record, and %s; if the event is still missing, pass --allow-duplicates; "+
		"if the progress has passed this dead letter, also pass an unused --group and --match, and check with --dry-run that no other record matches",
		fmt.Sprintf(format, args...))
}
