package repartition

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file finds the records that must move, and checks that they can: each must fit into max.message.bytes, its key must have no
// second state in the target partition, and the service must have processed the key's records in the old partition.

// scanSnapshots reads a snapshot partition and adds the keys that must leave it to the plan. It adds
// a problem if the keys do not fit the partitioner or the input's record keys. It returns the states for checkStateKeys.
func (p *Plan) scanSnapshots(ctx context.Context, partition int32) (factsByKey, error) {
	input := &p.partitions[partition]
	leaving := make(map[string]snapshotRef) // records that belong in another partition
	recent, err := p.recentKeys(ctx, partition)
	if err != nil {
		return nil, err
	}

	states := make(factsByKey)
	var position *kgo.Record
	snapshots, keysMatch := 0, len(recent) == 0
	hasLedger := false
	liveInAdded := make(map[string]bool) // by record key; empty for an old partition
	err = p.client.ReadStableSnapshots(ctx, p.snapshots, partition, func(id format.Identity, r *kgo.Record) error {
		if format.IsRebuild(r.Headers) {
			clear(input.sharedKeys) // a rebuild writes no tombstone for a state that is already deleted
		}
		if format.IsCheckpoint(r) {
			return nil
		}
		if r.Value == nil {
			delete(liveInAdded, string(r.Key))
		} else if int(partition) >= p.From {
			liveInAdded[string(r.Key)] = true
		}
		if format.IsPosition(r.Key) {
			position = r
		}
		if format.IsLedger(r.Key) {
			hasLedger = true
			return nil
		}
		isRekeyTombstone := r.Value == nil && id.Kind == format.KindSnapshot && strings.HasPrefix(id.Key, format.RekeyLanePrefix)
		if isRekeyTombstone {
			delete(leaving, id.Key)
			return nil // its source offset belongs to the partition, and to no record key
		}
		_, source, _ := format.SplitHeaders(r.Headers)
		if id.Kind == format.KindSnapshot { // a named value cannot have another key than its records
			snapshots++
			if namesOtherWriter(r, source) {
				input.sharedKeys[id.Key] = true
			}
			states.add(r, source, input.resumeOffset())
		}
		if id.Kind.IsState() {
			keysMatch = keysMatch || recent[id.Key]
			delete(input.sourcesAhead, string(r.Key))
			if source >= input.resumeOffset() {
				input.sourcesAhead[string(r.Key)] = sourceAhead{offset: source, isTombstone: r.Value == nil}
			}
			if format.LastHeader(r.Headers, format.FlowTimers) != nil && !p.IsForecast { // the commits may have lost the timers' clock
				p.UsesTime = true
			}
		} else {
			p.format = max(p.format, format.CollectionsFormat)
		}
		target := p.newPartition(id.Key)
		if target == partition || r.Value == nil || format.IsPosition(r.Key) { // a position belongs to its partition
			delete(leaving, string(r.Key))
			return nil
		}
		moved := snapshotRef{kind: id.Kind, key: id.Key, partition: partition, target: target, offset: r.Offset, sourceOffset: source, size: cluster.RecordSize(r), timestamp: r.Timestamp}
		if moved.size > p.maxMessageBytes/2 && p.maxMessageBytes > 0 { // compress only the few snapshots near the limit
			if n := p.movedSize(r, target); n > p.maxMessageBytes {
				moved.requiredLimit = n
			}
		}
		leaving[string(r.Key)] = moved
		return nil
	})
	if err != nil {
		return nil, err
	}

	if hasLedger { // its keys have no source offsets, and a pack has the events of many keys
		p.addProblem("partition %d of %s belongs to a job's step that reads links, and such a step keeps its partition count, so no state has to move; start the job, which ignores the added partitions or says why it cannot",
			partition, p.cfg.Snapshots)
		return nil, nil
	}
	input.highestSources = make(map[string]int64)
	for key, source := range input.sourcesAhead {
		owner := string(format.OwnerOf([]byte(key)))
		input.highestSources[owner] = max(input.highestSources[owner], source.offset)
	}
	p.hasAddedSnapshots = p.hasAddedSnapshots || len(liveInAdded) > 0
	if position != nil && position.Value != nil {
		p.hasPositions = true
		input.position = cluster.CloneSnapshot(position)
	}

	// A match proves nothing, but the lack of any reveals custom keys even in snapshots without source offsets.
	if snapshots > 0 && !keysMatch {
		p.addProblem("the last processed records of partition %d of %s have %d keys, and none of them has a snapshot. If state is keyed by record key, let the service process one more record that changes state, and retry. %s",
			partition, p.cfg.Input, len(recent), FallbackAdvice(p.cfg.Input))
	}

	p.addMoves(partition, leaving)
	return states, nil
}

// addMoves plans the moves of the records that leave a partition. It adds a problem if any of them never belonged there.
func (p *Plan) addMoves(partition int32, leaving map[string]snapshotRef) {
	misplacedKeys, example := make(map[string]bool), ""
	for recordKey, record := range leaving {
		if p.oldPartition(record.key) == partition || p.IsForecast { // a forecast finds the records where the earlier move has yet to fetch them
			p.moves[recordKey] = record
			continue
		}
		misplacedKeys[record.key], example = true, record.key
	}
	switch misplaced := len(misplacedKeys); {
	case misplaced == 0:
	case p.From == p.To:
		p.addProblem("partition %d of %s has state for %d keys that belong in other partitions, such as %s, although both topics have %d partitions. If partitions were added, pass the previous count with --from; otherwise the producers do not use --partitioner %s, or state is not keyed by record key",
			partition, p.cfg.Snapshots, misplaced, p.cfg.FormatKey([]byte(example)), p.To, p.cfg.partitionerName())
	default:
		p.addProblem("partition %d of %s has state for %d keys that --partitioner %s puts elsewhere, both with %d partitions and with %d, such as %s: pass the producers' partitioner. %s",
			partition, p.cfg.Snapshots, misplaced, p.cfg.partitionerName(), p.From, p.To, p.cfg.FormatKey([]byte(example)), FallbackAdvice(p.cfg.Input))
	}
}

// movedSize returns an upper bound on the size of a batch that has only the moved snapshot. This
// can exceed its current size: the service may use better compression, and the last snapshot of a
// transaction gets extra headers.
func (p *Plan) movedSize(r *kgo.Record, target int32) int {
	user, _, _ := format.SplitHeaders(r.Headers)
	moved := kmsg.Record{Length: math.MaxInt32, Key: r.Key, Value: r.Value}
	headers := format.AppendCommittable(format.NewHeaders(1).WithSource(user, math.MaxInt64), math.MaxInt64, format.TopicID(p.input.ID))
	headers = format.AppendPartitions(headers, p.checkpointCount())
	for _, h := range format.AppendStreamTime(headers, format.Primary, p.metadataAfterMove(target).StreamTime) {
		moved.Headers = append(moved.Headers, kmsg.Header{Key: h.Key, Value: h.Value})
	}
	raw := moved.AppendTo(nil)
	size := len(raw)
	if snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression()); err == nil { // the codec that NewMover configures
		compressed, _ := snappy.Compress(new(bytes.Buffer), raw)
		size = min(size, len(compressed))
	}
	return cluster.BatchOverhead + size
}

// checkSizes adds a problem if a moved snapshot would exceed max.message.bytes. Finding that out
// during the move would leave the partitions locked.
func (p *Plan) checkSizes() {
	largest := ""
	for key, snapshot := range p.moves {
		if snapshot.requiredLimit > p.moves[largest].requiredLimit {
			largest = key
		}
	}
	if n := p.moves[largest].requiredLimit; n > 0 {
		record := "the snapshot"
		if kind := p.moves[largest].kind; kind == format.KindNamed {
			record = "a named value"
		} else if kind != format.KindSnapshot {
			record = "an entry"
		}
		p.addProblem("%s of key %s needs up to %d bytes when moved, but the limit of topic %s is %d: raise its max.message.bytes to %d or more, and retry",
			record, p.cfg.FormatKey([]byte(p.moves[largest].key)), n, p.cfg.Snapshots, p.maxMessageBytes, n)
	}
}

// checkInput compares the planned moves with what the service has processed, and with the input records from firstPartition on.
func (p *Plan) checkInput(ctx context.Context, firstPartition int) error {
	if err := p.checkTargets(ctx); err != nil || len(p.Problems) > 0 {
		return err
	}

	p.expandedBy = time.Now()
	p.oldestUnprocessed = time.Now()
	p.lastInOldPartition = make(map[string]int64)
	for id := firstPartition; id < p.To; id++ {
		if err := p.checkRecords(ctx, int32(id)); err != nil {
			return err
		}
	}
	p.HasBacklog = p.HasBacklog && !p.hasMisplacedRecords
	switch {
	case len(p.Problems) > 0 || p.cfg.SkipProducerChecks:
	case time.Since(p.expandedBy) < MetadataMaxAge:
		p.addProblem("no record in the new partitions of %s is older than %v, so producers may have stale metadata. Retry later, or pass --settled if the partitions are older than that or all producers were stopped or restarted since they were added",
			p.cfg.Input, MetadataMaxAge)
	case time.Since(p.latestTimestamp) > MetadataMaxAge: // timestamps may not reflect arrival times
		p.addProblem("the latest record of %s has timestamp %s, too old to show whether producers have discovered the new partitions (the topic is idle, or records carry old timestamps). Pass --settled if the partitions are older than %v or all producers were stopped or restarted since they were added",
			p.cfg.Input, cli.FormatTime(p.latestTimestamp), MetadataMaxAge)
	}
	return nil
}

// checkTargets adds a problem if the service has already processed moving keys in their new
// partitions, starting from empty state.
func (p *Plan) checkTargets(ctx context.Context) error {
	targets := make(map[int32]bool)
	movingKeys := make(map[string]snapshotRef) // any snapshot or named value of each key
	for _, record := range p.moves {
		targets[record.target] = true
		if record.kind.IsState() {
			movingKeys[record.key] = record
		}
	}
	for id := range targets {
		input := p.partitions[id]
		isAdded := int(id) >= p.From
		wasProcessed := !input.locked && input.committed.Offset > 0 && input.committed.Offset != input.start
		if isAdded && wasProcessed {
			p.addProblem("partition %d of %s was processed up to offset %d before state was moved there, so its keys restarted with empty state. %s", id, p.cfg.Input, input.committed.Offset, splitKeyAdvice)
		}
		if _, exists := p.snapshots.Partitions[id]; !exists {
			continue
		}
		conflicts := make(map[string]string) // moving key to the kind of record that it has here
		err := p.client.ReadStable(ctx, p.snapshots, id, 0, func(r *kgo.Record) bool {
			old, moves := p.moves[string(r.Key)]
			sibling, keyMoves := movingKeys[string(format.OwnerOf(r.Key))]
			hasArrivingSibling := !moves && keyMoves && sibling.target == id
			switch {
			case hasArrivingSibling && r.Value != nil && !input.mayBeMoved(r):
				conflicts[string(r.Key)] = "a snapshot"
			case hasArrivingSibling:
				delete(conflicts, string(r.Key))
			case !moves || old.partition == id:
			case !old.kind.IsState(): // an interrupted move leaves copies of entries
			case r.Value != nil:
				conflicts[string(r.Key)] = "a snapshot"
			case !isAdded && isDeletedSince(r, old):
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
			old := movingKeys[string(format.OwnerOf([]byte(key)))]
			p.addProblem("key %s has a snapshot in partition %d of %s and %s in %d, where it restarted with empty state. %s", p.cfg.FormatKey([]byte(old.key)), old.partition, p.cfg.Snapshots, kind, id, splitKeyAdvice)
			break
		}
	}
	return nil
}

// mayBeMoved reports whether an interrupted move may have written a record. Such a move can leave a key's named values in two partitions.
func (in *inputPartition) mayBeMoved(r *kgo.Record) bool {
	_, source, _ := format.SplitHeaders(r.Headers)
	return in.locked && (source < 0 || source >= in.resumeOffset())
}

// isDeletedSince reports whether the service wrote the tombstone no earlier than the snapshot,
// meaning that it processed the key without its state. Tombstones without a source offset do not
// count: a move leaves those when it relocates a snapshot for the second time.
func isDeletedSince(tombstone *kgo.Record, snapshot snapshotRef) bool {
	_, source, _ := format.SplitHeaders(tombstone.Headers)
	return source >= 0 && !tombstone.Timestamp.Before(snapshot.timestamp)
}

const splitKeyAdvice = "Two states of a key cannot be merged: copy the input to a new topic and reprocess it from scratch"

// SampleSize is the number of recent offsets per input partition that are sampled to check how keys
// are partitioned.
const SampleSize = 1000

// MetadataMaxAge is how long producers can take to discover new partitions. It is the default of
// metadata.max.age.ms.
const MetadataMaxAge = 5 * time.Minute

// recentKeys returns the record keys in the SampleSize offsets before the group's committed offset. It looks
// further back if those have only watermark records, as in an idle rekeyed topic.
func (p *Plan) recentKeys(ctx context.Context, partition int32) (map[string]bool, error) {
	input := &p.partitions[partition]
	keys := make(map[string]bool)
	for size := int64(SampleSize); ; size *= 8 {
		from, hasWatermarks := input.resumeOffset()-size, false
		err := p.client.ReadStable(ctx, p.input, partition, from, func(r *kgo.Record) bool {
			if r.Offset < input.resumeOffset() && len(r.Key) > 0 {
				keys[string(r.Key)] = true
			}
			hasWatermarks = hasWatermarks || format.IsWatermarkRecord(r)
			return r.Offset < input.resumeOffset()
		})
		if err != nil || len(keys) > 0 || !hasWatermarks || from <= input.start {
			return keys, err
		}
	}
}

// checkRecords reads the recent and the unprocessed records of an input partition. It adds a problem
// for unprocessed records of keys that leave the partition or never belonged in it, and for signs of
// a producer with stale metadata.
func (p *Plan) checkRecords(ctx context.Context, partition int32) error {
	input := &p.partitions[partition]
	isNew, scanFrom := int(partition) >= p.From, input.scanFrom
	if !isNew && !p.cfg.SkipProducerChecks {
		recent, err := wire.ListOffset(ctx, p.client.Kafka, p.cfg.Input, partition, time.Now().Add(-MetadataMaxAge).UnixMilli(), false)
		if err != nil {
			return cluster.ReadError(p.cfg.Input, partition, err)
		}
		if recent >= 0 {
			scanFrom = min(scanFrom, recent)
		}
	}
	var misplaced, backlog, awaitingState, behindStreamTime int
	timeAfterMove := p.metadataAfterMove(partition).StreamTime
	var firstMisplaced, firstBacklog *kgo.Record
	var lastStaleWrite time.Time
	err := p.client.ReadStable(ctx, p.input, partition, scanFrom, func(r *kgo.Record) bool {
		if format.IsWatermarkRecord(r) {
			p.readsLink = true
			return true // its timestamp says nothing about those of the events
		}
		if isNew && r.Timestamp.Before(p.expandedBy) {
			p.expandedBy = r.Timestamp
		}
		if r.Timestamp.After(p.latestTimestamp) {
			p.latestTimestamp = r.Timestamp
		}
		hasTimestamp := r.Timestamp.UnixMilli() >= 0
		if r.Offset >= input.resumeOffset() && hasTimestamp && r.Timestamp.Before(p.oldestUnprocessed) {
			p.oldestUnprocessed = r.Timestamp
		}
		if len(r.Key) == 0 {
			return true // a record without a key has no state
		}
		key := string(r.Key)
		belongsNow := p.newPartition(key) == partition || p.partitioner(r.Key, len(p.partitions)) == partition // after this expansion or the last one
		belongedBefore := p.oldPartition(key) == partition && !isNew
		unprocessed := r.Offset >= input.resumeOffset() && !p.isFullyProcessed(partition, key, r.Offset)
		switch {
		case belongsNow:
			if unprocessed && !belongedBefore && !isNew {
				awaitingState++
			}
			if unprocessed && timeAfterMove > input.metadata.StreamTime && r.Timestamp.UnixMilli() < timeAfterMove {
				behindStreamTime++
			}
		case belongedBefore:
			if r.Timestamp.After(lastStaleWrite) {
				lastStaleWrite = r.Timestamp
			}
			if unprocessed {
				p.lastInOldPartition[key] = r.Offset
				backlog++
				if backlog == 1 {
					firstBacklog = r
				}
			}
		case unprocessed: // processed records may predate an earlier expansion
			misplaced++
			if misplaced == 1 {
				firstMisplaced = r
			}
		}
		return true
	})
	if err != nil {
		return err
	}
	describe := func(r *kgo.Record) string {
		return fmt.Sprintf("offset %d with key %s", r.Offset, p.cfg.FormatKey(r.Key))
	}
	if misplaced > 0 {
		p.hasMisplacedRecords = true
		p.addProblem("partition %d of %s has %d records whose keys --partitioner %s puts elsewhere, such as %s. If partitions were added more than once, pass the intermediate count with --from; otherwise pass the producers' partitioner. %s", partition, p.cfg.Input, misplaced, p.cfg.partitionerName(), describe(firstMisplaced), FallbackAdvice(p.cfg.Input))
	}
	if backlog > 0 {
		p.HasBacklog = true
		p.addProblem("partition %d of %s has %d unprocessed records whose keys now belong in other partitions, the first at %s", partition, p.cfg.Input, backlog, describe(firstBacklog))
	}
	if behindStreamTime > 0 {
		p.client.Note("partition %d of %s inherits the stream time %s, and has %d unprocessed records with earlier timestamps: windows will report those beyond their grace period as late",
			partition, p.cfg.Input, cli.FormatTime(time.UnixMilli(timeAfterMove)), behindStreamTime)
	}
	p.DrainUnsafe = p.DrainUnsafe || awaitingState > 0
	mayHaveStaleProducer := !p.cfg.SkipProducerChecks && time.Since(lastStaleWrite) < MetadataMaxAge
	if backlog == 0 && misplaced == 0 && mayHaveStaleProducer {
		p.addProblem("partition %d of %s received a record at %s whose key now belongs in another partition: a producer may have stale metadata. Retry in %v, or pass --settled if all producers were stopped or restarted since the partitions were added",
			partition, p.cfg.Input, cli.FormatTime(lastStaleWrite), (MetadataMaxAge - time.Since(lastStaleWrite)).Round(time.Second))
	}
	return nil
}

// isFullyProcessed reports whether a record at or above the committed offset has had all its effects, so that it no longer needs its state.
func (p *Plan) isFullyProcessed(partition int32, key string, offset int64) bool {
	input := &p.partitions[partition]
	if input.progress != nil {
		// A state can contain a record whose call has not returned. The repeated call may need the state to complete its work.
		return input.progress.StatusOf(offset) == format.RecordFinished
	}
	if input.writtenByOthers[key] {
		return false // the record at the source offset may have overtaken this record
	}

	source, ok := input.highestSources[key]
	return ok && offset <= source
}
