package redrive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
)

// This file keeps a copy from replacing or hiding a record of a compacted topic, for jobs, flows and sinks alike.
//
// The invariant: a copy commits to a compacted topic only if its key has no newer record there, and only if no reader skips it.
//
// Kafka has no conditional write, so the guard checks twice. Before a transaction, it reads the topic and withholds outdated
// copies. After the copies are appended, and before they commit, it reads what has arrived since. If another producer has
// written one of their keys, the transaction aborts and the guard decides again. Any later record follows the copy in the log.

// errKeyWritten aborts a transaction whose copies must be checked again.
var errKeyWritten = errors.New("another producer has written the key of a replayed record")

// checkCopy returns the reason to withhold the copy of l, or nil.
func (t *target) checkCopy(l DeadLetter) error {
	if t.compacted == nil {
		return nil
	}

	conflict := t.compacted.conflictWith(l)
	switch {
	case conflict != "":
		return fmt.Errorf("topic %s is compacted, and key %.100q %s, so a replay could bring an old value back; "+
			"check the key's current value, and write a new record only if that value is wrong", t.compacted.name, l.Key, conflict)
	case len(l.stepGroups) > 0:
		// A step cannot tell whether it has read the original before compaction removed it.
		return fmt.Errorf("source %s is compacted, so a replay of key %.100q would replace the original with a copy that other streams skip; "+
			"write the record again from its producer, as a new event for all readers, or %s", t.compacted.name, l.Key, overwriteAdvice)
	}
	return nil
}

// compactionGuard keeps the transactions of a replay from replacing newer records in compacted topics. It is safe for concurrent use.
type compactionGuard struct {
	targets *targetSet
	topics  *topicCache

	topicsMu    sync.Mutex // lets one transaction at a time use the compacted topics
	topicsInUse sync.Map   // the []*compactedTopic of each dead-letter partition's current transaction
}

// commitSafe passes the letters that are safe to replay to apply, which must write their copies in one transaction of the given
// dead-letter partition. The other letters become failures in tally. It returns the argument and the error of the last apply.
func (g *compactionGuard) commitSafe(ctx context.Context, partition int32, letters []DeadLetter, tally *Tally, apply func([]DeadLetter) error) ([]DeadLetter, error) {
	topics := g.compactedTargetsOf(letters)
	if len(topics) == 0 {
		return letters, apply(letters)
	}

	g.topicsMu.Lock()
	defer g.topicsMu.Unlock()
	g.topicsInUse.Store(partition, topics)
	defer g.topicsInUse.Delete(partition)

	for {
		for _, topic := range topics {
			if err := topic.beginTransaction(ctx); err != nil {
				return nil, err
			}
		}

		var err error
		letters, err = g.filterSafe(letters, tally)
		if err != nil {
			return nil, err
		}

		err = apply(letters)
		if !errors.Is(err, errKeyWritten) {
			return letters, err
		}
	}
}

// compactedTargetsOf returns the distinct topics that the letters are replayed to and that may be compacted.
func (g *compactionGuard) compactedTargetsOf(letters []DeadLetter) (topics []*compactedTopic) {
	for _, l := range letters {
		topic := g.targets.targetOf(l).compacted
		if topic != nil && !slices.Contains(topics, topic) {
			topics = append(topics, topic)
		}
	}
	return topics
}

// filterSafe returns the letters that are safe to replay, and adds the others to tally. It fails instead if it is unknown whether
// the target is compacted, because the progress must not pass an ordinary event.
func (g *compactionGuard) filterSafe(letters []DeadLetter, tally *Tally) (safe []DeadLetter, _ error) {
	for _, l := range letters {
		to := g.targets.targetOf(l)
		if reason := to.checkCopy(l); reason != nil {
			if err := g.topics.checkPolicyKnown(to.compacted.name); err != nil {
				return nil, err
			}
			tally.addFailure(l, reason)
			continue
		}

		safe = append(safe, l)
		if to.compacted != nil {
			to.compacted.expectCopy(l)
		}
	}
	return safe, nil
}

// checkProduced fails with errKeyWritten if another producer has written a key of the open transaction.
func (g *compactionGuard) checkProduced(ctx context.Context, partition int32) error {
	topics, hasCompactedTopics := g.topicsInUse.Load(partition)
	if !hasCompactedTopics {
		return nil
	}

	for _, topic := range topics.([]*compactedTopic) {
		if err := topic.checkAppended(ctx); err != nil {
			return err
		}
	}
	return nil
}
