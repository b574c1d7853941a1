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

// survey is what is to be moved, and what is in the way. It is made by reading: all
// snapshots, and of each input partition what the group has not committed and the last
// events before.
type survey struct {
	input, state kadm.TopicDetail
	place        func(key []byte, n int) int32
	takes        int       // bytes at once, by the snapshot topic; 0: this client may not know it
	counts       []int     // partitions that the input had before each growth whose states have not moved yet, and now
	from, to     int       // the first two: more than one growth is made up for one after the other
	grown        time.Time // when there were new partitions at the latest, by their events
	newest       time.Time // of the events that were looked at
	logs         []inputLog
	moves        map[string]movedState // by key
	held         bool                  // a run before this one was not through
	faults       []string
	unfolded     bool // one of the faults, which the service can mend
	mixed        bool // but not here: old partitions have events of keys that are new to them
	strange      bool // nor here: events are where no partitioner that is known puts them
}

// inputPartition holds the offsets of one input partition at planning time.
type inputLog struct {
	committed  wire.Commit // the group's last commit; Offset is -1 if there is none
	held       bool
	start, end int64
	look       int64            // first offset that checkRecords reads
	tombstones map[string]int64 // source offset of each deleted key whose records may be redelivered
}

// resumeOffset returns the offset at which the service resumes consuming.
func (l *inputLog) resume() int64 {
	if l.committed.Offset < 0 {
		return l.start
	}
	return l.committed.Offset
}

// streamTime returns the committed stream time in milliseconds, or 0.
func (l *inputLog) streamTime() int64 {
	meta, _ := format.ParseMetadata(l.committed.Metadata)
	return meta.StreamTime
}

// streamTimeAfterMove returns the latest stream time of a partition and of all partitions that its
// keys can come from, so that stream time does not go backwards for any key.
func (v *survey) streamTimeAfterMove(partition int) int64 {
	latest := v.logs[partition].streamTime()
	for source := range v.from {
		if v.to%v.from != 0 || source == partition%v.from {
			latest = max(latest, v.logs[source].streamTime())
		}
	}
	return latest
}

// snapshotRef locates the latest snapshot of a key that must move.
type movedState struct {
	partition int32
	offset    int64 // offset in the snapshot partition
	source    int64 // last input offset folded into the snapshot, or -1
	size      int
	at        time.Time
	tooLarge  int // result of movedSize if it exceeds max.message.bytes, otherwise 0
}

// SampleSize is the number of recent offsets per input partition that are sampled to check how keys
// are partitioned.
const lookBack = 1000

// MetadataMaxAge is how long producers can take to discover new partitions. It is the default of
// metadata.max.age.ms.
const settling = 5 * time.Minute

// newPartition returns the key's partition after the expansion.
func (v *survey) home(key string) int32 { return v.place([]byte(key), v.to) }

// oldPartition returns the key's partition before the expansion.
func (v *survey) left(key string) int32 { return v.place([]byte(key), v.from) }

// countBefore returns the partition count before the expansion that added the partition, or From for
// an old partition. Each hold records this value, so that a later run can rebuild counts from the
// holds.
func (v *survey) had(partition int32) int {
	n := v.from
	for _, count := range v.counts {
		if count <= int(partition) {
			n = count
		}
	}
	return n
}

func (v *survey) fault(format string, args ...any) {
	v.faults = append(v.faults, fmt.Sprintf(format, args...))
}

// Done reports whether the repartition is already complete. It is meaningful only if there are no
// Problems.
func (v *survey) done() bool {
	return len(v.moves) == 0 && !v.held && len(v.state.Partitions) == len(v.logs)
}

// buildPlan runs the checks in stages, and stops after the first stage that finds a problem.
func (s *session) survey(ctx context.Context) (*survey, error) {
	v := &survey{place: partitioners[s.partitionerName()], moves: make(map[string]movedState), grown: time.Now()}
	var err error
	if v.input, err = s.topic(ctx, s.input); err != nil {
		return nil, err
	}
	if v.state, err = s.topic(ctx, s.snapshots); err != nil {
		return nil, err
	}
	settings, _ := s.topicSettings(ctx, s.snapshots)
	v.takes, _ = strconv.Atoi(settings["max.message.bytes"])
	v.from, v.to = len(v.state.Partitions), len(v.input.Partitions)
	if v.from > v.to {
		v.fault("topic %s has %d partitions but %s only %d, and Kafka cannot remove partitions; use another snapshot topic", s.snapshots, v.from, s.input, v.to)
		return v, nil
	}
	if err := s.lookUpInput(ctx, v); err != nil || len(v.faults) > 0 {
		return v, err
	}
	if err := s.checkAgreement(ctx, v); err != nil || len(v.faults) > 0 {
		return v, err
	}
	for id := range v.state.Partitions {
		if err := s.surveyStates(ctx, v, id); err != nil {
			return nil, err
		}
	}
	s.checkSizes(v)
	if len(v.faults) > 0 || v.done() {
		return v, nil
	}
	if err := s.surveyTargets(ctx, v); err != nil || len(v.faults) > 0 {
		return v, err
	}
	for id := range v.to {
		if err := s.surveyEvents(ctx, v, int32(id)); err != nil {
			return nil, err
		}
	}
	v.unfolded = v.unfolded && !v.strange
	switch {
	case len(v.faults) > 0 || s.repartition.settled:
	case time.Since(v.grown) < settling:
		v.fault("no record in the new partitions of %s is older than %v, so producers may have stale metadata. Retry later, or pass --settled if the partitions are older than that or all producers were stopped or restarted since they were added",
			s.input, settling)
	case time.Since(v.newest) > settling: // timestamps may not reflect arrival times
		v.fault("the latest record of %s has timestamp %s, too old to show whether producers have discovered the new partitions (the topic is idle, or records carry old timestamps). Pass --settled if the partitions are older than %v or all producers were stopped or restarted since they were added",
			s.input, instant(v.newest), settling)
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
func (s *session) lookUpInput(ctx context.Context, v *survey) error {
	v.logs = make([]inputLog, v.to)
	known := false
	counts := []int{len(v.state.Partitions), s.repartition.from}
	for id := range v.logs {
		l := &v.logs[id]
		var err error
		l.committed, err = wire.StableOffset(ctx, s.cl, s.group, wire.Topic{Name: s.input, ID: v.input.ID}, int32(id))
		if errors.Is(err, kerr.GroupIDNotFound) {
			l.committed.Offset, err = -1, nil
		}
		if err != nil {
			return fmt.Errorf("fetching the offset of group %s for partition %d of %s: %w", s.group, id, s.input, err)
		}
		if l.start, l.end, err = s.span(ctx, s.input, int32(id)); err != nil {
			return err
		}
		if meta, _ := format.ParseMetadata(l.committed.Metadata); len(meta.Secondary) > 0 || meta.Primary != "" {
			v.fault("cannot repartition a service with several inputs: copy each input to a new topic with the desired partition count, partitioned by key, and start the service from scratch on those topics")
			return nil
		}
		var n int
		if n, l.held = format.HeldFrom(l.committed.Metadata); l.held {
			v.held, counts = true, append(counts, n)
		}
		known = known || l.committed.Offset >= 0
		l.look = max(l.start, min(l.resume(), l.end-lookBack))
		l.tombstones = make(map[string]int64)
		if l.committed.Offset < 0 && l.start > 0 {
			s.note("partition %d of %s: records below offset %d were deleted before the group processed them", id, s.input, l.start)
		}
	}
	if !known {
		v.fault("group %s has no offsets for topic %s: check --group; a service that has never run only needs a snapshot topic with %d partitions", s.group, s.input, v.to)
	}
	slices.Sort(counts)
	v.counts = append(slices.Compact(slices.DeleteFunc(counts, func(n int) bool { return n == 0 || n >= len(v.logs) })), len(v.logs))
	v.from, v.to = v.counts[0], v.counts[min(1, len(v.counts)-1)]
	if v.to < len(v.logs) {
		s.note("%s was expanded more than once, to %d partitions: the first move is from %d to %d", s.input, len(v.logs), v.from, v.to)
	}
	return nil
}

// checkConsistency adds a problem for each mismatch between offsets and snapshots. The move rewrites
// the commit metadata, which could hide a mismatch from later takeovers.
func (s *session) checkAgreement(ctx context.Context, v *survey) error {
	for id := range v.from {
		if v.logs[id].held {
			continue
		}
		found, err := s.inspect(ctx, int32(id))
		if err != nil {
			return err
		}
		for _, m := range found.Mismatches {
			v.fault("partition %d of %s is inconsistent with its snapshots (%v); fix that first, as advised by fencectl verify", id, s.input, m)
		}
	}
	return nil
}

// scanSnapshots reads a snapshot partition and adds the keys that must leave it to the plan. It adds
// a problem if the keys do not fit the partitioner or the input's record keys.
func (s *session) surveyStates(ctx context.Context, v *survey, partition int32) error {
	l := &v.logs[partition]
	away := make(map[string]movedState) // keys that belong in another partition
	recent, err := s.recentKeys(ctx, v, partition)
	if err != nil {
		return err
	}
	states, known := 0, len(recent) == 0
	err = s.readSettled(ctx, v.state, partition, 0, func(r *kgo.Record) bool {
		if len(r.Key) == 0 {
			return true
		}
		key := string(r.Key)
		_, source, _ := format.SplitHeaders(r.Headers)
		states, known = states+1, known || recent[key]
		delete(l.tombstones, key)
		if r.Value == nil && source >= l.resume() {
			l.tombstones[key] = source // also needed for a key that moves back to this partition
		}
		if v.home(key) == partition {
			return true
		}
		if r.Value != nil {
			moved := movedState{partition: partition, offset: r.Offset, source: source, size: recordSize(r), at: r.Timestamp}
			if moved.size > v.takes/2 && v.takes > 0 { // compress only the few snapshots near the limit
				if n := v.movedSize(r); n > v.takes {
					moved.tooLarge = n
				}
			}
			away[key] = moved
			return true
		}
		delete(away, key)
		return true
	})
	if err != nil {
		return err
	}
	if states > 0 && !known {
		v.fault("the last processed records of partition %d of %s have %d keys, and none of them has a snapshot. If state is keyed by record key, let the service process one more record that changes state, and retry. %s",
			partition, s.input, len(recent), s.otherwise())
	}
	// With one partition, any key fits any partitioner, so only input records can reveal custom state
	// keys.
	if v.from == 1 && partition == 0 && len(recent) == 0 && len(away) > 0 && s.repartition.partitioner == "" {
		v.fault("%s had one partition and retains no processed record with a key, so it is unknown whether state is keyed by record key. If it is, confirm by naming the producers' partitioner, such as --partitioner %s. %s",
			s.input, s.partitionerName(), s.otherwise())
	}
	misfits, example := 0, ""
	for key, state := range away {
		if v.left(key) == partition {
			v.moves[key] = state
			continue
		}
		misfits++
		example = key
	}
	switch {
	case misfits == 0:
	case v.from == v.to:
		v.fault("partition %d of %s has state for %d keys that belong in other partitions, such as %s, although both topics have %d partitions. If partitions were added, pass the previous count with --from; otherwise the producers do not use --partitioner %s, or state is not keyed by record key",
			partition, s.snapshots, misfits, s.keyFormat.show([]byte(example)), v.to, s.partitionerName())
	default:
		v.fault("partition %d of %s has state for %d keys that --partitioner %s puts elsewhere, both with %d partitions and with %d, such as %s: pass the producers' partitioner. %s",
			partition, s.snapshots, misfits, s.partitionerName(), v.from, v.to, s.keyFormat.show([]byte(example)), s.otherwise())
	}
	return nil
}

// recentKeys returns the record keys in the SampleSize offsets before the group's committed offset.
func (s *session) recentKeys(ctx context.Context, v *survey, partition int32) (map[string]bool, error) {
	l := &v.logs[partition]
	keys := make(map[string]bool)
	err := s.readSettled(ctx, v.input, partition, l.resume()-lookBack, func(r *kgo.Record) bool {
		if r.Offset < l.resume() && len(r.Key) > 0 {
			keys[string(r.Key)] = true
		}
		return r.Offset < l.resume()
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
func (v *survey) movedSize(r *kgo.Record) int {
	user, _, _ := format.SplitHeaders(r.Headers)
	moved := kmsg.Record{Length: math.MaxInt32, Key: r.Key, Value: r.Value}
	headers := format.AppendCommittable(format.NewHeaders(1).Of(user, math.MaxInt64), math.MaxInt64, format.TopicID(v.input.ID))
	for _, h := range format.AppendStreamTime(headers, format.Primary, v.streamTimeAfterMove(int(v.home(string(r.Key))))) {
		moved.Headers = append(moved.Headers, kmsg.Header{Key: h.Key, Value: h.Value})
	}
	raw := moved.AppendTo(nil)
	size := len(raw)
	if snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression()); err == nil { // the codec that NewMover configures
		packed, _ := snappy.Compress(new(bytes.Buffer), raw)
		size = min(size, len(packed))
	}
	return batchOf + size
}

// checkSizes adds a problem if a moved snapshot would exceed max.message.bytes. Finding that out
// during the move would leave the partitions held.
func (s *session) checkSizes(v *survey) {
	largest := ""
	for key, state := range v.moves {
		if state.tooLarge > v.moves[largest].tooLarge {
			largest = key
		}
	}
	if n := v.moves[largest].tooLarge; n > 0 {
		v.fault("the snapshot of key %s needs up to %d bytes when moved, but the limit of topic %s is %d: raise its max.message.bytes to %d or more, and retry",
			s.keyFormat.show([]byte(largest)), n, s.snapshots, v.takes, n)
	}
}

// checkTargets adds a problem if the service has already processed moving keys in their new
// partitions, starting from empty state.
func (s *session) surveyTargets(ctx context.Context, v *survey) error {
	targets := make(map[int32]bool)
	for key := range v.moves {
		targets[v.home(key)] = true
	}
	for id := range targets {
		if l := v.logs[id]; int(id) >= v.from && !l.held && l.committed.Offset > 0 && l.committed.Offset != l.start {
			v.fault("partition %d of %s was processed up to offset %d before state was moved there, so its keys restarted with empty state. %s", id, s.input, l.committed.Offset, s.restore())
		}
		if _, exists := v.state.Partitions[id]; !exists {
			continue
		}
		anew := make(map[string]string) // moving key to the kind of record that it has here
		err := s.readSettled(ctx, v.state, id, 0, func(r *kgo.Record) bool {
			old, moves := v.moves[string(r.Key)]
			switch {
			case !moves || old.partition == id:
			case r.Value != nil:
				anew[string(r.Key)] = "a snapshot"
			case int(id) < v.from && isDeletedSince(r, old):
				anew[string(r.Key)] = "a tombstone"
			default:
				delete(anew, string(r.Key))
			}
			return true
		})
		if err != nil {
			return err
		}
		for key, what := range anew {
			v.fault("key %s has a snapshot in partition %d of %s and %s in %d, where it restarted with empty state. %s", s.keyFormat.show([]byte(key)), v.moves[key].partition, s.snapshots, what, id, s.restore())
			break
		}
	}
	return nil
}

// isDeletedSince reports whether the service wrote the tombstone no earlier than the snapshot,
// meaning that it processed the key without its state. Tombstones without a source offset do not
// count: a move leaves those when it relocates a snapshot for the second time.
func isDeletedSince(tombstone *kgo.Record, state movedState) bool {
	_, source, _ := format.SplitHeaders(tombstone.Headers)
	return source >= 0 && !tombstone.Timestamp.Before(state.at)
}

func (s *session) restore() string {
	return "Two states of a key cannot be merged: restore the snapshots and group offsets from a backup taken before partitions were added, or copy the input to a new topic and reprocess it from scratch"
}

// checkRecords reads the recent and the unprocessed records of an input partition. It adds a problem
// for unprocessed records of keys that leave the partition or never belonged in it, and for signs of
// a producer with stale metadata.
func (s *session) surveyEvents(ctx context.Context, v *survey, partition int32) error {
	l := &v.logs[partition]
	isNew, look := int(partition) >= v.from, l.look
	if !isNew && !s.repartition.settled {
		recent, err := wire.ListOffset(ctx, s.cl, s.input, partition, time.Now().Add(-settling).UnixMilli(), false)
		if err != nil {
			return readError(s.input, partition, err)
		}
		if recent >= 0 {
			look = min(look, recent)
		}
	}
	var strange, unfolded, arrived int
	var example, late *kgo.Record
	var latest time.Time
	err := s.readSettled(ctx, v.input, partition, look, func(r *kgo.Record) bool {
		if isNew && r.Timestamp.Before(v.grown) {
			v.grown = r.Timestamp
		}
		if r.Timestamp.After(v.newest) {
			v.newest = r.Timestamp
		}
		if len(r.Key) == 0 {
			return true // a record without a key has no state
		}
		key := string(r.Key)
		home := v.home(key) == partition || v.place(r.Key, len(v.logs)) == partition // after this expansion or the last one
		left := v.left(key) == partition && !isNew
		next := r.Offset >= l.resume() && !v.folded(partition, key, r.Offset) // the service has yet to fold this record
		switch {
		case home:
			if next && !left && !isNew {
				arrived++
			}
		case left:
			if r.Timestamp.After(latest) {
				latest = r.Timestamp
			}
			if next {
				if unfolded++; unfolded == 1 {
					late = r
				}
			}
		case next: // processed records may predate an earlier expansion
			if strange++; strange == 1 {
				example = r
			}
		}
		return true
	})
	if err != nil {
		return err
	}
	show := func(r *kgo.Record) string {
		return fmt.Sprintf("offset %d with key %s", r.Offset, s.keyFormat.show(r.Key))
	}
	if strange > 0 {
		v.strange = true
		v.fault("partition %d of %s has %d records whose keys --partitioner %s puts elsewhere, such as %s. If partitions were added more than once, pass the intermediate count with --from; otherwise pass the producers' partitioner. %s", partition, s.input, strange, s.partitionerName(), show(example), s.otherwise())
	}
	if unfolded > 0 {
		v.unfolded = true
		v.fault("partition %d of %s has %d unprocessed records whose keys now belong in other partitions, the first at %s", partition, s.input, unfolded, show(late))
	}
	v.mixed = v.mixed || arrived > 0
	if unfolded == 0 && strange == 0 && !s.repartition.settled && time.Since(latest) < settling {
		v.fault("partition %d of %s received a record at %s whose key now belongs in another partition: a producer may have stale metadata. Retry in %v, or pass --settled if all producers were stopped or restarted since the partitions were added",
			partition, s.input, instant(latest), (settling - time.Since(latest)).Round(time.Second))
	}
	return nil
}

// isFolded reports whether the record at offset is already covered by the key's moving snapshot or
// tombstone in that partition.
func (v *survey) folded(partition int32, key string, offset int64) bool {
	if state, ok := v.moves[key]; ok && state.partition == partition {
		return offset <= state.source
	}
	source, ok := v.logs[partition].tombstones[key]
	return ok && offset <= source
}

// ReadStable is like ReadCommittedFrom, but reads up to the current high watermark. It first blocks
// until all transactions below that offset have ended, or ctx is done.
func (s *session) readSettled(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, each func(*kgo.Record) (more bool)) error {
	start, end, err := s.span(ctx, t.Topic, partition)
	if err != nil {
		return err
	}
	for stable := int64(-1); stable < end; {
		if stable, err = wire.ListOffset(ctx, s.cl, t.Topic, partition, wire.LogEnd, true); err != nil {
			return readError(t.Topic, partition, err)
		}
		if stable >= end {
			break
		}
		select {
		case <-time.After(5 * time.Millisecond):
		case <-ctx.Done():
			return readError(t.Topic, partition, fmt.Errorf("waiting for the open transaction at offset %d (see `fencectl transactions --snapshots %s`): %w", stable, t.Topic, context.Cause(ctx)))
		}
	}
	c := cursor.New(s.cl, wire.Topic{Name: t.Topic, ID: t.ID}, partition, fetchBytes)
	defer c.ReadAhead(ctx)()
	return s.read(ctx, c, t.Topic, partition, max(start, from), end, each)
}
