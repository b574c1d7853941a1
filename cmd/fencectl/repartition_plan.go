package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wire"
)

// Plan is what is to be moved, and what is in the way. It is made by reading: all
// snapshots, and of each input partition what the group has not committed and the last
// events before.
type Plan struct {
	input, snapshots    kadm.TopicDetail
	partitioner         func(key []byte, n int) int32
	maxMessageBytes     int       // bytes at once, by the snapshot topic; 0: this client may not know it
	counts              []int     // partitions that the input had before each growth whose states have not moved yet, and now
	From, To            int       // the first two: more than one growth is made up for one after the other
	expandedBy          time.Time // when there were new partitions at the latest, by their events
	latestTimestamp     time.Time // of the events that were looked at
	partitions          []inputPartition
	moves               map[string]snapshotRef // by key
	Held                bool                   // a run before this one was not through
	Problems            []string
	HasBacklog          bool // one of the faults, which the service can mend
	DrainUnsafe         bool // but not here: old partitions have events of keys that are new to them
	hasMisplacedRecords bool // nor here: events are where no partitioner that is known puts them
}

// inputPartition holds the offsets of one input partition at planning time.
type inputPartition struct {
	committed  wire.Commit // the group's last commit; Offset is -1 if there is none
	held       bool
	start, end int64
	scanFrom   int64            // first offset that checkRecords reads
	tombstones map[string]int64 // source offset of each deleted key whose records may be redelivered
}

// resumeOffset returns the offset at which the service resumes consuming.
func (l *inputPartition) resumeOffset() int64 {
	if l.committed.Offset < 0 {
		return l.start
	}
	return l.committed.Offset
}

// streamTime returns the committed stream time in milliseconds, or 0.
func (l *inputPartition) streamTime() int64 {
	meta, _ := format.ParseMetadata(l.committed.Metadata)
	return meta.StreamTime
}

// streamTimeAfterMove returns the latest stream time of a partition and of all partitions that its
// keys can come from, so that stream time does not go backwards for any key.
func (v *Plan) streamTimeAfterMove(partition int) int64 {
	latest := v.partitions[partition].streamTime()
	for source := range v.From {
		if v.To%v.From != 0 || source == partition%v.From {
			latest = max(latest, v.partitions[source].streamTime())
		}
	}
	return latest
}

// snapshotRef locates the latest snapshot of a key that must move.
type snapshotRef struct {
	partition     int32
	offset        int64 // offset in the snapshot partition
	sourceOffset  int64 // last input offset folded into the snapshot, or -1
	size          int
	timestamp     time.Time
	requiredLimit int // result of movedSize if it exceeds max.message.bytes, otherwise 0
}

// SampleSize is the number of recent offsets per input partition that are sampled to check how keys
// are partitioned.
const SampleSize = 1000

// MetadataMaxAge is how long producers can take to discover new partitions. It is the default of
// metadata.max.age.ms.
const MetadataMaxAge = 5 * time.Minute

// newPartition returns the key's partition after the expansion.
func (v *Plan) newPartition(key string) int32 { return v.partitioner([]byte(key), v.To) }

// oldPartition returns the key's partition before the expansion.
func (v *Plan) oldPartition(key string) int32 { return v.partitioner([]byte(key), v.From) }

// countBefore returns the partition count before the expansion that added the partition, or From for
// an old partition. Each hold records this value, so that a later run can rebuild counts from the
// holds.
func (v *Plan) countBefore(partition int32) int {
	n := v.From
	for _, count := range v.counts {
		if count <= int(partition) {
			n = count
		}
	}
	return n
}

func (v *Plan) addProblem(format string, args ...any) {
	v.Problems = append(v.Problems, fmt.Sprintf(format, args...))
}

// Done reports whether the repartition is already complete. It is meaningful only if there are no
// Problems.
func (v *Plan) Done() bool {
	return len(v.moves) == 0 && !v.Held && len(v.snapshots.Partitions) == len(v.partitions)
}

// buildPlan runs the checks in stages, and stops after the first stage that finds a problem.
func (s *session) buildPlan(ctx context.Context) (*Plan, error) {
	v := &Plan{partitioner: partitioners[s.partitionerName()], moves: make(map[string]snapshotRef), expandedBy: time.Now()}
	var err error
	if v.input, err = s.Topic(ctx, s.input); err != nil {
		return nil, err
	}
	if v.snapshots, err = s.Topic(ctx, s.snapshots); err != nil {
		return nil, err
	}
	settings, _ := s.TopicConfig(ctx, s.snapshots)
	v.maxMessageBytes, _ = strconv.Atoi(settings["max.message.bytes"])
	v.From, v.To = len(v.snapshots.Partitions), len(v.input.Partitions)
	if v.From > v.To {
		v.addProblem("topic %s has %d partitions but %s only %d, and Kafka cannot remove partitions; use another snapshot topic", s.snapshots, v.From, s.input, v.To)
		return v, nil
	}
	if err := s.loadOffsets(ctx, v); err != nil || len(v.Problems) > 0 {
		return v, err
	}
	if err := s.checkConsistency(ctx, v); err != nil || len(v.Problems) > 0 {
		return v, err
	}
	for id := range v.snapshots.Partitions {
		if err := s.scanSnapshots(ctx, v, id); err != nil {
			return nil, err
		}
	}
	s.checkSizes(v)
	if len(v.Problems) > 0 || v.Done() {
		return v, nil
	}
	if err := s.surveyTargets(ctx, v); err != nil || len(v.Problems) > 0 {
		return v, err
	}
	for id := range v.To {
		if err := s.checkRecords(ctx, v, int32(id)); err != nil {
			return nil, err
		}
	}
	v.HasBacklog = v.HasBacklog && !v.hasMisplacedRecords
	switch {
	case len(v.Problems) > 0 || s.repartition.settled:
	case time.Since(v.expandedBy) < MetadataMaxAge:
		v.addProblem("no record in the new partitions of %s is older than %v, so producers may have stale metadata. Retry later, or pass --settled if the partitions are older than that or all producers were stopped or restarted since they were added",
			s.input, MetadataMaxAge)
	case time.Since(v.latestTimestamp) > MetadataMaxAge: // timestamps may not reflect arrival times
		v.addProblem("the latest record of %s has timestamp %s, too old to show whether producers have discovered the new partitions (the topic is idle, or records carry old timestamps). Pass --settled if the partitions are older than %v or all producers were stopped or restarted since they were added",
			s.input, FormatTime(v.latestTimestamp), MetadataMaxAge)
	}
	return v, nil
}

func (s *session) partitionerName() string {
	if s.repartition.partitioner == "" {
		return "murmur2"
	}
	return s.repartition.partitioner
}

// loadOffsets loads the committed offset and log range of each input partition, and determines the
// partition counts to move from and to.
func (s *session) loadOffsets(ctx context.Context, v *Plan) error {
	v.partitions = make([]inputPartition, v.To)
	hasOffsets := false
	counts := []int{len(v.snapshots.Partitions), s.repartition.from}
	for id := range v.partitions {
		input := &v.partitions[id]
		var err error
		input.committed, err = wire.StableOffset(ctx, s.cl, s.group, wire.Topic{Name: s.input, ID: v.input.ID}, int32(id))
		if errors.Is(err, kerr.GroupIDNotFound) {
			input.committed.Offset, err = -1, nil
		}
		if err != nil {
			return fmt.Errorf("fetching the offset of group %s for partition %d of %s: %w", s.group, id, s.input, err)
		}
		if input.start, input.end, err = s.OffsetRange(ctx, s.input, int32(id)); err != nil {
			return err
		}
		if meta, _ := format.ParseMetadata(input.committed.Metadata); len(meta.Secondary) > 0 || meta.Primary != "" {
			v.addProblem("cannot repartition a service with several inputs: copy each input to a new topic with the desired partition count, partitioned by key, and start the service from scratch on those topics")
			return nil
		}
		var n int
		if n, input.held = format.HeldFrom(input.committed.Metadata); input.held {
			v.Held, counts = true, append(counts, n)
		}
		hasOffsets = hasOffsets || input.committed.Offset >= 0
		input.scanFrom = max(input.start, min(input.resumeOffset(), input.end-SampleSize))
		input.tombstones = make(map[string]int64)
		if input.committed.Offset < 0 && input.start > 0 {
			s.note("partition %d of %s: records below offset %d were deleted before the group processed them", id, s.input, input.start)
		}
	}
	if !hasOffsets {
		v.addProblem("group %s has no offsets for topic %s: check --group; a service that has never run only needs a snapshot topic with %d partitions", s.group, s.input, v.To)
	}
	slices.Sort(counts)
	v.counts = append(slices.Compact(slices.DeleteFunc(counts, func(n int) bool { return n == 0 || n >= len(v.partitions) })), len(v.partitions))
	v.From, v.To = v.counts[0], v.counts[min(1, len(v.counts)-1)]
	if v.To < len(v.partitions) {
		s.note("%s was expanded more than once, to %d partitions: the first move is from %d to %d", s.input, len(v.partitions), v.From, v.To)
	}
	return nil
}

// checkConsistency adds a problem for each mismatch between offsets and snapshots. The move rewrites
// the commit metadata, which could hide a mismatch from later takeovers.
func (s *session) checkConsistency(ctx context.Context, v *Plan) error {
	for id := range v.From {
		if v.partitions[id].held {
			continue
		}
		found, err := s.inspect(ctx, int32(id))
		if err != nil {
			return err
		}
		for _, m := range found.Mismatches {
			v.addProblem("partition %d of %s is inconsistent with its snapshots (%v); fix that first, as advised by fencectl verify", id, s.input, m)
		}
	}
	return nil
}

// scanSnapshots reads a snapshot partition and adds the keys that must leave it to the plan. It adds
// a problem if the keys do not fit the partitioner or the input's record keys.
func (s *session) scanSnapshots(ctx context.Context, v *Plan, partition int32) error {
	input := &v.partitions[partition]
	leaving := make(map[string]snapshotRef) // keys that belong in another partition
	recent, err := s.recentKeys(ctx, v, partition)
	if err != nil {
		return err
	}
	snapshots, keysMatch := 0, len(recent) == 0
	err = s.ReadStable(ctx, v.snapshots, partition, 0, func(r *kgo.Record) bool {
		if len(r.Key) == 0 {
			return true
		}
		key := string(r.Key)
		_, source, _ := format.SplitHeaders(r.Headers)
		snapshots, keysMatch = snapshots+1, keysMatch || recent[key]
		delete(input.tombstones, key)
		if r.Value == nil && source >= input.resumeOffset() {
			input.tombstones[key] = source // also needed for a key that moves back to this partition
		}
		if v.newPartition(key) == partition {
			return true
		}
		if r.Value != nil {
			moved := snapshotRef{partition: partition, offset: r.Offset, sourceOffset: source, size: recordSize(r), timestamp: r.Timestamp}
			if moved.size > v.maxMessageBytes/2 && v.maxMessageBytes > 0 { // compress only the few snapshots near the limit
				if n := v.movedSize(r); n > v.maxMessageBytes {
					moved.requiredLimit = n
				}
			}
			leaving[key] = moved
			return true
		}
		delete(leaving, key)
		return true
	})
	if err != nil {
		return err
	}
	if snapshots > 0 && !keysMatch {
		v.addProblem("the last processed records of partition %d of %s have %d keys, and none of them has a snapshot. If state is keyed by record key, let the service process one more record that changes state, and retry. %s",
			partition, s.input, len(recent), s.otherwise())
	}
	// With one partition, any key fits any partitioner, so only input records can reveal custom state
	// keys.
	if v.From == 1 && partition == 0 && len(recent) == 0 && len(leaving) > 0 && s.repartition.partitioner == "" {
		v.addProblem("%s had one partition and retains no processed record with a key, so it is unknown whether state is keyed by record key. If it is, confirm by naming the producers' partitioner, such as --partitioner %s. %s",
			s.input, s.partitionerName(), s.otherwise())
	}
	misplaced, example := 0, ""
	for key, snapshot := range leaving {
		if v.oldPartition(key) == partition {
			v.moves[key] = snapshot
			continue
		}
		misplaced++
		example = key
	}
	switch {
	case misplaced == 0:
	case v.From == v.To:
		v.addProblem("partition %d of %s has state for %d keys that belong in other partitions, such as %s, although both topics have %d partitions. If partitions were added, pass the previous count with --from; otherwise the producers do not use --partitioner %s, or state is not keyed by record key",
			partition, s.snapshots, misplaced, s.keyFormat.format([]byte(example)), v.To, s.partitionerName())
	default:
		v.addProblem("partition %d of %s has state for %d keys that --partitioner %s puts elsewhere, both with %d partitions and with %d, such as %s: pass the producers' partitioner. %s",
			partition, s.snapshots, misplaced, s.partitionerName(), v.From, v.To, s.keyFormat.format([]byte(example)), s.otherwise())
	}
	return nil
}

// recentKeys returns the record keys in the SampleSize offsets before the group's committed offset.
func (s *session) recentKeys(ctx context.Context, v *Plan, partition int32) (map[string]bool, error) {
	input := &v.partitions[partition]
	keys := make(map[string]bool)
	err := s.ReadStable(ctx, v.input, partition, input.resumeOffset()-SampleSize, func(r *kgo.Record) bool {
		if r.Offset < input.resumeOffset() && len(r.Key) > 0 {
			keys[string(r.Key)] = true
		}
		return r.Offset < input.resumeOffset()
	})
	return keys, err
}

// FallbackAdvice tells the operator how to repartition the input topic when state cannot be moved.
func (s *session) otherwise() string {
	return fmt.Sprintf("State cannot be moved with a custom partitioner or custom state keys (flow.Spec.Key). "+
		"As a fallback, if %s still has all records, copy them in order to a new topic with enough partitions, keyed by state key, and start the service on it with a new group and snapshot topic; all outputs are then produced again",
		s.input)
}

func recordSize(r *kgo.Record) int {
	n := len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		n += len(h.Key) + len(h.Value)
	}
	return n
}

// movedSize returns an upper bound on the size of a batch that holds only the moved snapshot. This
// can exceed its current size: the service may use better compression, and the last snapshot of a
// transaction gets extra headers.
func (v *Plan) movedSize(r *kgo.Record) int {
	user, _, _ := format.SplitHeaders(r.Headers)
	moved := kmsg.Record{Length: math.MaxInt32, Key: r.Key, Value: r.Value}
	headers := format.AppendCommittable(format.NewHeaders(1).Of(user, math.MaxInt64), math.MaxInt64, format.TopicID(v.input.ID))
	for _, h := range format.AppendStreamTime(headers, format.Primary, v.streamTimeAfterMove(int(v.newPartition(string(r.Key))))) {
		moved.Headers = append(moved.Headers, kmsg.Header{Key: h.Key, Value: h.Value})
	}
	raw := moved.AppendTo(nil)
	size := len(raw)
	if snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression()); err == nil { // the codec that NewMover configures
		compressed, _ := snappy.Compress(new(bytes.Buffer), raw)
		size = min(size, len(compressed))
	}
	return BatchOverhead + size
}

// checkSizes adds a problem if a moved snapshot would exceed max.message.bytes. Finding that out
// during the move would leave the partitions held.
func (s *session) checkSizes(v *Plan) {
	largest := ""
	for key, snapshot := range v.moves {
		if snapshot.requiredLimit > v.moves[largest].requiredLimit {
			largest = key
		}
	}
	if n := v.moves[largest].requiredLimit; n > 0 {
		v.addProblem("the snapshot of key %s needs up to %d bytes when moved, but the limit of topic %s is %d: raise its max.message.bytes to %d or more, and retry",
			s.keyFormat.format([]byte(largest)), n, s.snapshots, v.maxMessageBytes, n)
	}
}

// checkTargets adds a problem if the service has already processed moving keys in their new
// partitions, starting from empty state.
func (s *session) surveyTargets(ctx context.Context, v *Plan) error {
	targets := make(map[int32]bool)
	for key := range v.moves {
		targets[v.newPartition(key)] = true
	}
	for id := range targets {
		if input := v.partitions[id]; int(id) >= v.From && !input.held && input.committed.Offset > 0 && input.committed.Offset != input.start {
			v.addProblem("partition %d of %s was processed up to offset %d before state was moved there, so its keys restarted with empty state. %s", id, s.input, input.committed.Offset, s.restore())
		}
		if _, exists := v.snapshots.Partitions[id]; !exists {
			continue
		}
		conflicts := make(map[string]string) // moving key to the kind of record that it has here
		err := s.ReadStable(ctx, v.snapshots, id, 0, func(r *kgo.Record) bool {
			old, moves := v.moves[string(r.Key)]
			switch {
			case !moves || old.partition == id:
			case r.Value != nil:
				conflicts[string(r.Key)] = "a snapshot"
			case int(id) < v.From && isDeletedSince(r, old):
				conflicts[string(r.Key)] = "a tombstone"
			default:
				delete(conflicts, string(r.Key))
			}
			return true
		})
		if err != nil {
			return err
		}
		for key, kind := range conflicts {
			v.addProblem("key %s has a snapshot in partition %d of %s and %s in %d, where it restarted with empty state. %s", s.keyFormat.format([]byte(key)), v.moves[key].partition, s.snapshots, kind, id, s.restore())
			break
		}
	}
	return nil
}

// isDeletedSince reports whether the service wrote the tombstone no earlier than the snapshot,
// meaning that it processed the key without its state. Tombstones without a source offset do not
// count: a move leaves those when it relocates a snapshot for the second time.
func isDeletedSince(tombstone *kgo.Record, snapshot snapshotRef) bool {
	_, source, _ := format.SplitHeaders(tombstone.Headers)
	return source >= 0 && !tombstone.Timestamp.Before(snapshot.timestamp)
}

func (s *session) restore() string {
	return "Two states of a key cannot be merged: restore the snapshots and group offsets from a backup taken before partitions were added, or copy the input to a new topic and reprocess it from scratch"
}

// checkRecords reads the recent and the unprocessed records of an input partition. It adds a problem
// for unprocessed records of keys that leave the partition or never belonged in it, and for signs of
// a producer with stale metadata.
func (s *session) checkRecords(ctx context.Context, v *Plan, partition int32) error {
	input := &v.partitions[partition]
	isNew, scanFrom := int(partition) >= v.From, input.scanFrom
	if !isNew && !s.repartition.settled {
		recent, err := wire.ListOffset(ctx, s.cl, s.input, partition, time.Now().Add(-MetadataMaxAge).UnixMilli(), false)
		if err != nil {
			return ReadError(s.input, partition, err)
		}
		if recent >= 0 {
			scanFrom = min(scanFrom, recent)
		}
	}
	var misplaced, backlog, awaitingState int
	var firstMisplaced, firstBacklog *kgo.Record
	var lastStaleWrite time.Time
	err := s.ReadStable(ctx, v.input, partition, scanFrom, func(r *kgo.Record) bool {
		if isNew && r.Timestamp.Before(v.expandedBy) {
			v.expandedBy = r.Timestamp
		}
		if r.Timestamp.After(v.latestTimestamp) {
			v.latestTimestamp = r.Timestamp
		}
		if len(r.Key) == 0 {
			return true // a record without a key has no state
		}
		key := string(r.Key)
		belongsNow := v.newPartition(key) == partition || v.partitioner(r.Key, len(v.partitions)) == partition // after this expansion or the last one
		belongedBefore := v.oldPartition(key) == partition && !isNew
		unprocessed := r.Offset >= input.resumeOffset() && !v.isFolded(partition, key, r.Offset) // the service has yet to fold this record
		switch {
		case belongsNow:
			if unprocessed && !belongedBefore && !isNew {
				awaitingState++
			}
		case belongedBefore:
			if r.Timestamp.After(lastStaleWrite) {
				lastStaleWrite = r.Timestamp
			}
			if unprocessed {
				if backlog++; backlog == 1 {
					firstBacklog = r
				}
			}
		case unprocessed: // processed records may predate an earlier expansion
			if misplaced++; misplaced == 1 {
				firstMisplaced = r
			}
		}
		return true
	})
	if err != nil {
		return err
	}
	describe := func(r *kgo.Record) string {
		return fmt.Sprintf("offset %d with key %s", r.Offset, s.keyFormat.format(r.Key))
	}
	if misplaced > 0 {
		v.hasMisplacedRecords = true
		v.addProblem("partition %d of %s has %d records whose keys --partitioner %s puts elsewhere, such as %s. If partitions were added more than once, pass the intermediate count with --from; otherwise pass the producers' partitioner. %s", partition, s.input, misplaced, s.partitionerName(), describe(firstMisplaced), s.otherwise())
	}
	if backlog > 0 {
		v.HasBacklog = true
		v.addProblem("partition %d of %s has %d unprocessed records whose keys now belong in other partitions, the first at %s", partition, s.input, backlog, describe(firstBacklog))
	}
	v.DrainUnsafe = v.DrainUnsafe || awaitingState > 0
	if backlog == 0 && misplaced == 0 && !s.repartition.settled && time.Since(lastStaleWrite) < MetadataMaxAge {
		v.addProblem("partition %d of %s received a record at %s whose key now belongs in another partition: a producer may have stale metadata. Retry in %v, or pass --settled if all producers were stopped or restarted since the partitions were added",
			partition, s.input, FormatTime(lastStaleWrite), (MetadataMaxAge - time.Since(lastStaleWrite)).Round(time.Second))
	}
	return nil
}

// isFolded reports whether the record at offset is already covered by the key's moving snapshot or
// tombstone in that partition.
func (v *Plan) isFolded(partition int32, key string, offset int64) bool {
	if snapshot, ok := v.moves[key]; ok && snapshot.partition == partition {
		return offset <= snapshot.sourceOffset
	}
	source, ok := v.partitions[partition].tombstones[key]
	return ok && offset <= source
}

// ReadStable is like ReadCommittedFrom, but reads up to the current high watermark. It first blocks
// until all transactions below that offset have ended, or ctx is done.
func (s *session) ReadStable(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, visit func(*kgo.Record) (more bool)) error {
	start, end, err := s.OffsetRange(ctx, t.Topic, partition)
	if err != nil {
		return err
	}
	for stable := int64(-1); stable < end; {
		if stable, err = wire.ListOffset(ctx, s.cl, t.Topic, partition, wire.LogEnd, true); err != nil {
			return ReadError(t.Topic, partition, err)
		}
		if stable >= end {
			break
		}
		select {
		case <-time.After(5 * time.Millisecond):
		case <-ctx.Done():
			return ReadError(t.Topic, partition, fmt.Errorf("waiting for the open transaction at offset %d (see `fencectl transactions --snapshots %s`): %w", stable, t.Topic, context.Cause(ctx)))
		}
	}
	cur := cursor.New(s.cl, wire.Topic{Name: t.Topic, ID: t.ID}, partition, fetchBytes)
	defer cur.ReadAhead(ctx)()
	return s.readRange(ctx, cur, t.Topic, partition, max(start, from), end, visit)
}
