package redrive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/format"
)

// targetSet has the topics that records are replayed to. NewPlan fills it. Replay changes only the compactedTopic of a
// target, which has its own lock.
type targetSet struct {
	cfg    *Config
	client *cluster.Client
	topics *topicCache
	byName map[string]*target
}

// target has the limits of a topic that records are replayed to, and statistics about those
// records.
type target struct {
	partitions       int                  // 0 if the topic does not exist
	retention        time.Duration        // 0 if unlimited, unknown or irrelevant because of Config.UseCurrentTime
	maxMessageBytes  int                  // max.message.bytes, or 0 if unknown
	firstByPartition map[int32]DeadLetter // first dead letter for each partition, for error messages
	expired          int                  // number of records older than the retention
	misplaced        map[string]int       // per partitioner, the number of records that it would place in another partition
	compacted        *compactedTopic      // nil unless replays must be checked for newer records
	isLink           bool
}

// destination returns the partition that l is replayed to: the one that the configured partitioner
// chooses, or else the original partition number.
func (c *Config) destination(l DeadLetter, to *target) TopicPartition {
	destination := TopicPartition{c.topicFor(l), l.Original.Partition}
	isPlacedByKey := partitioner.ByName[c.Partitioner] != nil && !l.isFromLink() && len(l.Key) > 0
	if l.usesRedriveTopic() {
		destination.Partition = 0 // its only partition
	} else if isPlacedByKey && to.partitions > 0 {
		destination.Partition = partitioner.ByName[c.Partitioner](l.Key, to.partitions)
	}
	return destination
}

func (c *Config) topicFor(l DeadLetter) string {
	if l.usesRedriveTopic() {
		return format.RedriveTopic(l.job)
	}
	return cmp.Or(c.TargetTopic, l.Original.Topic)
}

// targetOf returns the target topic of a letter that the plan has seen.
func (s *targetSet) targetOf(l DeadLetter) *target { return s.byName[s.cfg.topicFor(l)] }

// targetFor returns the target topic of l, and describes the topic on first use.
func (s *targetSet) targetFor(ctx context.Context, l DeadLetter) (*target, error) {
	name := s.cfg.topicFor(l)
	if known := s.byName[name]; known != nil {
		return known, nil
	}
	t, err := s.client.Topic(ctx, name)
	if err != nil && !errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil, err
	}
	to := &target{partitions: len(t.Partitions), isLink: l.isFromLink(), firstByPartition: make(map[int32]DeadLetter), misplaced: make(map[string]int)}
	if to.partitions > 0 {
		settings, err := s.topics.settingsOf(ctx, name)
		if err != nil {
			return nil, err
		}
		to.maxMessageBytes, _ = strconv.Atoi(settings["max.message.bytes"])
		if !s.cfg.UseCurrentTime && !l.usesRedriveTopic() {
			to.retention = retention(settings)
		}
	}
	if l.usesRedriveTopic() {
		to.partitions = 1 // Replay creates the topic if it is missing
	}
	s.byName[name] = to
	return to, nil
}

// retention returns how long a topic retains records, measured from the producer's timestamp. It
// returns 0 if that is unknown or unlimited, or if the broker overwrites timestamps.
func retention(config map[string]string) time.Duration {
	ms, err := strconv.ParseInt(config["retention.ms"], 10, 64)
	isUnlimited := ms < 0 || ms > int64(100*365*24*time.Hour/time.Millisecond)
	expiresByTimestamp := strings.Contains(config["cleanup.policy"], "delete") && config["message.timestamp.type"] != "LogAppendTime"
	if err != nil || isUnlimited || !expiresByTimestamp {
		return 0
	}
	return time.Duration(ms) * time.Millisecond
}

// checkSize returns an error if the record exceeds the topic's max.message.bytes even after
// compression.
func (t *target) checkSize(r *kgo.Record) error {
	raw := slices.Concat(r.Key, r.Value)
	for _, h := range r.Headers {
		raw = append(append(raw, h.Key...), h.Value...)
	}
	if t.maxMessageBytes == 0 || cluster.BatchOverhead+len(raw) <= t.maxMessageBytes {
		return nil
	}
	snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression()) // kgo's default, which Replay uses
	if err != nil {
		return err
	}
	compressed, _ := snappy.Compress(new(bytes.Buffer), raw)
	if size := cluster.BatchOverhead + len(compressed); size > t.maxMessageBytes {
		return fmt.Errorf("%w: %d bytes, but the topic's max.message.bytes is %d", kerr.MessageTooLarge, size, t.maxMessageBytes)
	}
	return nil
}

// add includes a planned record in the statistics that checkTargets uses.
func (t *target) add(l DeadLetter, to TopicPartition) {
	if _, ok := t.firstByPartition[to.Partition]; !ok {
		t.firstByPartition[to.Partition] = l
	}
	if t.retention > 0 && l.OriginalTime.UnixMilli() >= 0 && time.Since(l.OriginalTime) > t.retention { // a negative value means no timestamp
		t.expired++
	}
	for name, partitionFor := range partitioner.ByName {
		if len(l.Key) > 0 && t.partitions > 0 && partitionFor(l.Key, t.partitions) != to.Partition {
			t.misplaced[name]++
		}
	}
}

// checkTargets returns the problems that block the replay: missing topics or partitions, records
// older than the retention, and keys that now belong in other partitions. Such keys block it only if
// no partitioner is configured, and either one is detected or their state may have moved.
func (s *targetSet) checkTargets(ctx context.Context) (problems []error) {
	for _, name := range slices.Sorted(maps.Keys(s.byName)) {
		t := s.byName[name]
		for _, id := range slices.Sorted(maps.Keys(t.firstByPartition)) {
			switch l := t.firstByPartition[id]; {
			case t.partitions == 0:
				problems = append(problems, fmt.Errorf("dead letter %d of partition %d of %s goes to topic %s, which does not exist: create it, or choose another topic with --to",
					l.Offset, l.Partition, l.Topic, name))
			case int(id) >= t.partitions:
				problems = append(problems, fmt.Errorf("dead letter %d of partition %d of %s goes to partition %d of topic %s, which has only partitions 0 to %d: partition by key with --partitioner, add partitions, or choose another topic with --to",
					l.Offset, l.Partition, l.Topic, id, name, t.partitions-1))
			}
		}
		if t.expired > 0 {
			problems = append(problems, fmt.Errorf("%d records are older than the retention of topic %s (retention.ms: %v) and could be deleted before they are consumed: pass --now to use the current time, or raise retention.ms", t.expired, name, t.retention))
		}
		if s.cfg.Partitioner != "" || t.partitions < 2 || t.isLink { // the keys of a link never move
			continue
		}

		fitting, isCertain := s.detectPartitioner(ctx, name, t.partitions)
		detected := cmp.Or(fitting...)
		moving := slices.DeleteFunc(fitting, func(candidate string) bool { return t.misplaced[candidate] == 0 })
		switch n := t.misplaced[cmp.Or(detected, partitioner.Default)]; {
		case n > 0 && isCertain:
			problems = append(problems, fmt.Errorf("%d records came from partitions of topic %s where their keys no longer belong, so the service would process them with empty state. Pass --partitioner %s to partition by key, or --partitioner %s to keep the original partitions",
				n, name, detected, partitioner.Original))
		case n > 0 && detected != "" && s.mayHaveMovedState(ctx, name):
			problems = append(problems, fmt.Errorf("%d records came from partitions of topic %s where %s does not put their keys, and the last partition has too few keys to show the producers' partitioner. "+
				"If partitions were added, the service would process the records with empty state. Name the producers' partitioner, such as --partitioner %[3]s, or pass --partitioner %s if no partitions were added",
				n, name, detected, partitioner.Original))
		case n > 0:
			s.client.Note("%d records go back to partitions of topic %s where their keys do not belong according to murmur2 (Java, franz-go); if partitions were added, pass --partitioner",
				n, name)
		case len(moving) > 0 && s.mayHaveMovedState(ctx, name): // a refusal would stop most replays to small topics that have never grown
			s.client.Note("WARNING: the last partition of topic %s has too few keys to show the producers' partitioner, so the records keep their partitions, which is right for %s. "+
				"If the producers use %s and partitions were added since the failures, the service processes some records with empty state; name the partitioner with --partitioner",
				name, detected, strings.Join(moving, " or "))
		}
	}
	return problems
}

// mayHaveMovedState reports whether a topic has a reader whose state a repartition can move. A failed lookup rules nothing out.
func (s *targetSet) mayHaveMovedState(ctx context.Context, topic string) bool {
	readers, err := s.topics.readersOf(ctx, topic)
	return err != nil || slices.ContainsFunc(readers, func(r reader) bool { return r.hasState })
}

// sampleSize is the number of offsets that detectPartitioner reads.
const sampleSize = 1000

// MinSampleKeys is the number of distinct keys needed to detect a partitioner. Fewer could all fit
// the wrong one by chance.
const MinSampleKeys = 10

// detectPartitioner returns the names of the partitioners that fit the latest keys in a topic's last
// partition. Only that partition is certain to have been written entirely under the current
// partition count. The result is empty if no known partitioner fits, or the partition cannot be read.
// With too few keys, as immediately after an expansion, the result is not certain. The default comes first.
func (s *targetSet) detectPartitioner(ctx context.Context, topic string, partitions int) (fitting []string, isCertain bool) {
	last := int32(partitions - 1)
	seen := make(map[string]bool)
	err := s.client.ReadTail(ctx, topic, last, sampleSize, func(r *kgo.Record) {
		if len(r.Key) > 0 && !r.Attrs.IsControl() {
			seen[string(r.Key)] = true
		}
	})
	if err != nil {
		return nil, false
	}
	keys := slices.Collect(maps.Keys(seen))
	candidates := append([]string{partitioner.Default}, slices.Sorted(maps.Keys(partitioner.ByName))...)
	for _, name := range candidates {
		partitionFor := partitioner.ByName[name]
		fits := !slices.ContainsFunc(keys, func(key string) bool { return partitionFor([]byte(key), partitions) != last })
		if fits && !slices.Contains(fitting, name) {
			fitting = append(fitting, name)
		}
	}
	return fitting, len(fitting) > 0 && len(keys) >= MinSampleKeys
}

// readKeysIfCompacted reads the keys of a target that may be compacted, unless that is done or Config.Overwrite is set.
func (s *targetSet) readKeysIfCompacted(ctx context.Context, l DeadLetter, to *target) error {
	isJobsOwnTopic := l.usesRedriveTopic() || l.isFromLink()
	if s.cfg.Overwrite || isJobsOwnTopic || to.partitions == 0 || to.compacted != nil {
		return nil
	}

	topic := s.cfg.topicFor(l)
	mayBeCompacted, err := s.topics.mayBeCompacted(ctx, topic)
	if err != nil || !mayBeCompacted {
		return err
	}

	// The plan must not wait for an open transaction, because only Replay aborts the transaction of a killed run.
	to.compacted = newCompactedTopic(s.client, topic)
	if err := to.compacted.readCommitted(ctx); err != nil {
		return fmt.Errorf("looking for newer records in a topic that may be compacted, which needs Read and DescribeConfigs: %w", err)
	}
	return nil
}
