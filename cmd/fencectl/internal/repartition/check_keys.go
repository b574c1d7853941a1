package repartition

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file checks that each state has the key of its records. The move places a state by the state's key, and the producers place
// a record by the record's key. A state that stays is checked too, because its records could leave.
//
// A state is refused if its snapshot or its record shows another key. A state without any record is accepted if it is in its
// key's partition and the other states are evidence for it; see keyEvidence. In all other cases, the operator must confirm the keys.
// That includes a state whose earlier snapshot names another writer, because the program may have changed since.

// maxSkippedOffsets is the distance to the next wanted record above which a new read is cheaper than reading on.
const maxSkippedOffsets = 10_000

// writer says which records have written a state.
type writer uint8

const (
	unknownWriter    writer = iota // the state has no source offset, or that record is gone
	ownKey                         // a record with the state's key has written the state
	otherKeyOrTimer                // the record at the source offset has another key, but a flow may have raised that offset
	otherKeyAtSource               // the record at the source offset has another key
	otherKeyInHeader               // format.WritersHeader names another key
)

// stateFacts is what is known about the records of a state, which may be deleted.
type stateFacts struct {
	sourceOffset       int64
	firstSourceOffset  int64 // the source offset of the oldest snapshot that compaction has kept
	writer             writer
	isDeleted          bool
	isFromLoop         bool // a loop or a handler has written the state, and not a flow
	hasRecordOffset    bool // sourceOffset is the offset of a record, not a default
	sharesRecordOffset bool // another state of a loop has the offset of the same record, which cannot have the keys of both
	hadOffsetZero      bool // a snapshot that compaction has kept has the source offset 0

	// mayBeFromTimer is set for a flow's snapshot behind the committed offset. If a timer or a tick has written the snapshot, its source
	// offset is the offset of the partition's last committed record, whatever that record's key.
	mayBeFromTimer bool

	// isInOldestBatch is set if no other state has a lower source offset that the input retains. A handler may give all snapshots
	// of a batch the batch's last offset, and retention may have deleted the first records of this batch.
	isInOldestBatch bool
}

type factsByKey map[string]stateFacts

// add takes the partition's next snapshot. resume is the offset at which the service resumes.
func (s factsByKey) add(snapshot *kgo.Record, sourceOffset, resume int64) {
	isFlow := format.LastHeader(snapshot.Headers, format.FlowCodec) != nil
	facts := stateFacts{
		sourceOffset:      sourceOffset,
		firstSourceOffset: sourceOffset,
		hadOffsetZero:     sourceOffset == 0,
		isDeleted:         snapshot.Value == nil,
		isFromLoop:        !isFlow,
		mayBeFromTimer:    isFlow && sourceOffset < resume,
	}
	if earlier, ok := s[string(snapshot.Key)]; ok {
		facts.firstSourceOffset = earlier.firstSourceOffset
		facts.hadOffsetZero = facts.hadOffsetZero || earlier.hadOffsetZero
	}
	if namesOtherWriter(snapshot, sourceOffset) {
		facts.writer = otherKeyInHeader
	}
	s[string(snapshot.Key)] = facts
}

// markOldestBatch sets isInOldestBatch. start is the input's log start offset.
func (s factsByKey) markOldestBatch(start int64) {
	oldest := int64(math.MaxInt64)
	for _, state := range s {
		if state.sourceOffset >= start {
			oldest = min(oldest, state.sourceOffset)
		}
	}

	for key, state := range s {
		state.isInOldestBatch = state.sourceOffset == oldest
		s[key] = state
	}
}

// markRecordOffsets marks the states that have the offset of a record. A state has none if a move has removed its source offset, or if
// the program has built it without Update. A struct literal has the source offset 0, which shows only in that several states have had it.
func (s factsByKey) markRecordOffsets() {
	statesWithZero := 0
	statesAt := make(map[int64]int)
	for _, state := range s {
		if state.hadOffsetZero {
			statesWithZero++
		}
		if state.isFromLoop && !state.isDeleted {
			statesAt[state.sourceOffset]++
		}
	}

	for key, state := range s {
		state.hasRecordOffset = state.sourceOffset > 0 || (state.sourceOffset == 0 && statesWithZero == 1)
		state.sharesRecordOffset = state.hasRecordOffset && statesAt[state.sourceOffset] > 1
		s[key] = state
	}
}

func namesOtherWriter(snapshot *kgo.Record, sourceOffset int64) bool {
	writers, ok := format.ParseWriters(format.LastHeader(snapshot.Headers, format.WritersHeader), format.Primary, nil)
	if !ok || writers.Source != sourceOffset {
		return false
	}

	ownID := format.WriterOfKey(snapshot.Key)
	return slices.ContainsFunc(writers.Recent, func(w format.Writer) bool { return w.ID != ownID })
}

// checkStateKeys adds a problem if any state of a partition does not have the key of its records, or if that is unknown.
func (p *Plan) checkStateKeys(ctx context.Context, partition int32, states factsByKey) error {
	input := &p.partitions[partition]
	maps.DeleteFunc(states, func(_ string, s stateFacts) bool { return s.isDeleted && s.sourceOffset < input.resumeOffset() })
	states.markOldestBatch(input.start)
	states.markRecordOffsets()
	if err := p.findWriters(ctx, partition, states); err != nil {
		return err
	}

	unconfirmed := make(map[string]bool)
	for key, state := range states {
		if state.writer == otherKeyAtSource || state.writer == otherKeyInHeader {
			input.writtenByOthers[key] = true
		}
		if !state.isDeleted && p.oldPartition(key) == partition {
			p.evidence.add(state)
		}

		switch p.classifyKey(partition, key, state, false) {
		case placedByKey:
			p.placedKeys[key] = placedState{hasRecordOffset: state.hasRecordOffset, sharesRecordOffset: state.sharesRecordOffset, impliesOwnKey: input.impliesOwnKey(state)}
		case untraceable, sharedEarlier, customKey:
			unconfirmed[key] = true
		}
	}

	// This search can read the whole partition, so it is limited to the states that need it.
	isRecordKey, err := p.findRecordKeys(ctx, partition, unconfirmed)
	if err != nil {
		return err
	}

	keys := make(map[keyClass][]string)
	for key := range unconfirmed {
		v := p.classifyKey(partition, key, states[key], isRecordKey[key])
		keys[v] = append(keys[v], key)
	}
	p.reportStateKeys(partition, keys)
	p.warnOfSharedReads(states)
	return nil
}

// warnOfSharedReads warns if records may read or write the states of other keys. That needs a loop, and works only in
// a single partition. With several partitions, the partitioner has already separated the keys.
func (p *Plan) warnOfSharedReads(states factsByKey) {
	if p.From > 1 || p.cfg.confirmsKeys() || len(p.Problems) > 0 {
		return
	}

	for _, state := range states {
		if state.isFromLoop && !state.isDeleted {
			p.client.Note("WARNING: all states of %s are in one partition, where a loop can use the state of any key; reads leave no trace, and writes may leave none. "+
				"After the move, a record that reads or writes another key's state may find none, and give wrong results. Check your code before you start the service. "+
				"If each record reads or writes only the state of its own key, --partitioner %s turns this warning off",
				p.cfg.Snapshots, p.cfg.partitionerName())
			return
		}
	}
}

// checkPlacedKeys adds a problem for the states with the class placedByKey, unless the other states are evidence for them or the input
// has records with their keys. It searches all partitions, because an earlier repartition may have moved a state away from its old records.
func (p *Plan) checkPlacedKeys(ctx context.Context) error {
	// A run locks old partitions only after it has checked the keys, and its moves have since removed some of the evidence.
	if slices.ContainsFunc(p.partitions[:p.From], func(in inputPartition) bool { return in.locked }) {
		return nil
	}

	unconfirmed := make(map[string]bool)
	for key, state := range p.placedKeys {
		if !p.evidence.accepts(state, p.From) {
			unconfirmed[key] = true
		}
	}
	accepted := len(p.placedKeys) - len(unconfirmed)

	for partition := range int32(len(p.partitions)) {
		found, err := p.findRecordKeys(ctx, partition, unconfirmed)
		if err != nil {
			return fmt.Errorf("searching %s for the keys of %d states; if state is keyed by record key, skip the search by naming the producers' partitioner, such as --partitioner %s: %w",
				p.cfg.Input, len(unconfirmed), p.cfg.partitionerName(), err)
		}
		for key := range found {
			delete(unconfirmed, key)
		}
	}

	unproven := make([][]string, p.From)
	for key := range unconfirmed {
		partition := p.oldPartition(key)
		unproven[partition] = append(unproven[partition], key)
	}
	for partition, keys := range unproven {
		p.reportStateKeys(int32(partition), map[keyClass][]string{untraceable: keys})
	}

	if accepted > 0 && len(unconfirmed) == 0 {
		p.client.Note("%d states of %s were not compared with their records, for example because those have expired; they count as keyed by record key, like the other states",
			accepted, p.cfg.Snapshots)
	}
	return nil
}

// keyClass says whether a state has the key of its records.
type keyClass uint8

const (
	keyedByRecord keyClass = iota
	placedByKey            // the state is in its key's partition, which can be chance; see checkPlacedKeys
	untraceable            // the operator must confirm the key
	sharedEarlier          // an earlier snapshot names another writer, so the operator must confirm the key
	customKey
)

// classifyKey decides about one state. isRecordKey says whether any record of the input partition has the state's key.
func (p *Plan) classifyKey(partition int32, key string, state stateFacts, isRecordKey bool) keyClass {
	input := &p.partitions[partition]
	isJobStep := input.position != nil                                // a step has no custom state keys
	hasAllRecords := input.start == 0 && state.firstSourceOffset >= 0 // a moved state arrives without its records and its source offset
	mayHaveLostRecord := state.isInOldestBatch && !hasAllRecords
	isInOldPartition := p.oldPartition(key) == partition

	switch {
	case state.isDeleted:
		return keyedByRecord
	case state.writer == otherKeyInHeader, state.writer == otherKeyAtSource && !isRecordKey && !mayHaveLostRecord:
		return customKey
	case isJobStep, p.cfg.confirmsKeys():
		return keyedByRecord
	case input.sharedKeys[key]:
		return sharedEarlier
	case state.writer == ownKey:
		return keyedByRecord
	case state.writer == otherKeyAtSource: // a handler may give all snapshots of a batch the batch's last offset
		return untraceable
	case state.writer == otherKeyOrTimer && hasAllRecords && !isRecordKey:
		return untraceable
	case state.writer == unknownWriter && isRecordKey:
		return keyedByRecord
	case !isInOldPartition && p.Locked: // an interrupted run has checked and moved the state
		return keyedByRecord
	case isInOldPartition && (p.From > 1 || input.impliesOwnKey(state)):
		return placedByKey
	}
	return untraceable
}

func (p *Plan) reportStateKeys(partition int32, keys map[keyClass][]string) {
	custom, shared, unproven := keys[customKey], keys[sharedEarlier], keys[untraceable]
	switch {
	case len(custom) > 0:
		p.addProblem("partition %d of %s has %d states that were written for records with other keys, such as %s, so the move could separate them from their records. %s",
			partition, p.cfg.Snapshots, len(custom), p.cfg.FormatKey([]byte(slices.Min(custom))), FallbackAdvice(p.cfg.Input))
	case len(shared) > 0:
		p.addProblem("partition %d of %s has %d states that records with other keys have written earlier, such as %s, so the move could separate them from such records. If each record now reads or writes only the state of its own key, confirm by naming the producers' partitioner, such as --partitioner %s. %s",
			partition, p.cfg.Snapshots, len(shared), p.cfg.FormatKey([]byte(slices.Min(shared))), p.cfg.partitionerName(), FallbackAdvice(p.cfg.Input))
	case len(unproven) > 0:
		p.addProblem("partition %d of %s has %d states that cannot be traced to a record with the same key, such as %s, so it is unknown whether state is keyed by record key. If it is, confirm by naming the producers' partitioner, such as --partitioner %s. %s",
			partition, p.cfg.Snapshots, len(unproven), p.cfg.FormatKey([]byte(slices.Min(unproven))), p.cfg.partitionerName(), FallbackAdvice(p.cfg.Input))
	}
}

// findWriters sets the writer of each state whose source offset the input still has.
func (p *Plan) findWriters(ctx context.Context, partition int32, states factsByKey) error {
	keysAt := make(map[int64][]string)
	for key, state := range states {
		keysAt[state.sourceOffset] = append(keysAt[state.sourceOffset], key)
		if state.mayBeFromTimer && state.firstSourceOffset != state.sourceOffset { // the oldest snapshot may be from a record
			keysAt[state.firstSourceOffset] = append(keysAt[state.firstSourceOffset], key)
		}
	}
	maps.DeleteFunc(keysAt, func(offset int64, _ []string) bool { return offset < p.partitions[partition].start })

	return p.readOffsets(ctx, partition, slices.Sorted(maps.Keys(keysAt)), func(r *kgo.Record) {
		for _, key := range keysAt[r.Offset] {
			state := states[key]
			switch {
			case state.writer == ownKey, state.writer == otherKeyInHeader:
				continue
			case key == string(r.Key):
				state.writer = ownKey
			case state.mayBeFromTimer:
				state.writer = otherKeyOrTimer
			default:
				state.writer = otherKeyAtSource
			}
			states[key] = state
		}
	})
}

// readOffsets visits the input records that exist at the given ascending offsets.
func (p *Plan) readOffsets(ctx context.Context, partition int32, offsets []int64, visit func(*kgo.Record)) error {
	for len(offsets) > 0 {
		skipsAhead := false
		err := p.client.ReadStable(ctx, p.input, partition, offsets[0], func(r *kgo.Record) bool {
			for len(offsets) > 0 && offsets[0] <= r.Offset {
				if offsets[0] == r.Offset {
					visit(r)
				}
				offsets = offsets[1:]
			}

			skipsAhead = len(offsets) > 0 && offsets[0]-r.Offset > maxSkippedOffsets
			return len(offsets) > 0 && !skipsAhead
		})
		if err != nil || !skipsAhead {
			return err
		}
	}
	return nil
}

// findRecordKeys returns the wanted keys that any record of an input partition has.
func (p *Plan) findRecordKeys(ctx context.Context, partition int32, wanted map[string]bool) (map[string]bool, error) {
	found := make(map[string]bool)
	if len(wanted) == 0 {
		return found, nil
	}

	err := p.client.ReadStable(ctx, p.input, partition, 0, func(r *kgo.Record) bool {
		if wanted[string(r.Key)] {
			found[string(r.Key)] = true
		}
		return len(found) < len(wanted)
	})
	return found, err
}
