package copystate

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file estimates which events of a new input the state lacks, and warns if the service would resume elsewhere.
//
// Invariant: a partition's estimate depends only on that partition, and no warning advises one position for all partitions.
// A time that suits one partition would skip the backlog of a lagging partition, or repeat days of a busy partition.
//
// A mirror syncs the metadata of a commit together with its translated offset. The numbers in that metadata are those of the old
// cluster, like the numbers in the mirrored snapshots. For a loop, their difference is the most events that the state can lack:
//
//	partition          commit   snapshots   translated   cautious
//	0, current          1,050       1,000          300        250   the mirror may lack the snapshots of 50 events
//	1, lagging            700         700           10         10   its backlog is older than its snapshots, and is still read
//	2, quiet for days     403         400           90         87   3 events may have changed no state, and are read again
//	3, synced long ago    215       3,483            1          1   the state has 3,268 events that follow the commit, which count twice
//
// The command cannot tell partition 2 from partition 0. A flow's commit has no offset of the old cluster, so the command compares
// event times instead, and looks for events that are newer than the newest snapshot.

// estimate is what the command knows about the events that the state contains, for one partition of one new input.
type estimate struct {
	translated   int64 // the group's offset, or -1
	cautious     int64 // the first offset in doubt, which is at most translated; -1 if there is no translated offset
	newer        int64 // the first offset in doubt whose event is newer than all snapshots, or -1
	contained    int64 // the number of old offsets that the state contains beyond the synced commit; 0 if unknown
	hasOldOffset bool  // the synced commit says which offset it had in the old cluster

	reason      string // why the events from cautious on are in doubt
	isUnchecked bool   // the state can lack events before cautious, without any sign of that
}

func (p *Plan) estimate(ctx context.Context, part *partition, input int) (e estimate, err error) {
	commit := p.new.commits[part.id][input]
	meta, hasState := format.ParseMetadata(commit.Metadata)
	e = estimate{translated: commit.Offset, cautious: commit.Offset, reason: "they follow the group's offset"}

	// Timestamps depend on the producers' clocks, so they do not overrule what offsets or an earlier run have settled.
	isSettled := true
	switch {
	case p.isEarlierRun(meta):
		e = keptEstimate(commit.Offset, meta.Copy)
	case p.showsThatInputStays(part, input):
		e.translated = p.storedOffset(part, input)
		e.cautious = e.translated
	case hasState:
		isSettled = meta.Progress != "" || meta.End == 0
		err = p.compareWithSyncedCommit(ctx, part, input, meta, &e)
	default:
		isSettled = false
	}
	if err != nil {
		return e, err
	}

	var from int64
	if isSettled {
		from = e.cautious
	}
	if e.newer, err = p.firstNewerEvent(ctx, part, input, from); e.newer >= 0 {
		e.cautious = min(e.cautious, e.newer)
	}
	return e, err
}

// compareWithSyncedCommit lowers e.cautious if the commit that the mirror has synced is ahead of the mirrored snapshots.
func (p *Plan) compareWithSyncedCommit(ctx context.Context, part *partition, input int, synced format.Metadata, e *estimate) error {
	progress, hasOffset := format.ParseProgress(synced.Progress)
	stored := p.stored(part, input)

	// Event time serves in the place of an offset, unless an event was still unfinished.
	hasEventTime := synced.StreamTime > 1 && stored.Source < stored.Committable // the time 1 only marks a link
	e.isUnchecked = !hasOffset && !hasEventTime && e.translated > 0

	lacking := progress.Start - max(p.containedOffset(part, input), 0)
	if hasOffset {
		e.hasOldOffset = true
		e.contained = max(-lacking, 0)
	}

	switch {
	case synced.End == 0: // there were no snapshots that the mirror could lack, even if the service began after the input's start
		e.isUnchecked = false
		return nil
	case lacking > 0:
		e.cautious = max(e.translated-lacking, 0)
	case synced.StreamTime > stored.StreamTime:
		atStoredTime, err := p.offsetAt(ctx, input, part.id, max(stored.StreamTime, 0))
		if err != nil {
			return err
		}
		e.cautious = min(atStoredTime, e.translated)
	default:
		return nil
	}
	e.reason = "the group's offset belongs to a later commit than the newest snapshot"
	return nil
}

// firstNewerEvent returns the offset of the first event from an offset on that is newer than all snapshots, or -1.
// It passes over events with future timestamps if an older event follows them, because they can have arrived at any time.
//
// An event whose timestamp has passed always counts, although it may come from a fast clock. The log cannot tell it from a punctual
// event that delayed events follow, and a repeat with a warning is better than a skip.
func (p *Plan) firstNewerEvent(ctx context.Context, part *partition, input int, from int64) (int64, error) {
	var newestSnapshot time.Time
	if part.last != nil {
		newestSnapshot = part.last.Timestamp
	}
	listed, err := p.offsetAt(ctx, input, part.id, max(newestSnapshot.UnixMilli()+1, 0))
	if err != nil {
		return -1, err
	}

	now := time.Now()
	first := int64(-1)
	err = p.new.Client.ReadCommittedFrom(ctx, p.new.inputs[input], part.id, max(from, listed), func(r *kgo.Record) bool {
		if !r.Timestamp.After(newestSnapshot) {
			first = -1
			return true
		}
		if first < 0 {
			first = r.Offset
		}
		return r.Timestamp.After(now)
	})
	return first, err
}

// toKeep returns format.StateCopy.FirstInDoubt, from which a later run restores the estimate after the lock has replaced the synced commit.
func (e estimate) toKeep(in position) int64 {
	if followsGroup(in.choice) && in.Offset == e.cautious && !e.isUnchecked {
		return -1
	}
	return e.cautious
}

// keptEstimate is the reverse of toKeep. offset is where the earlier run has let the service resume.
func keptEstimate(offset int64, run format.StateCopy) estimate {
	e := estimate{translated: run.FirstInDoubt, cautious: run.FirstInDoubt, reason: "an earlier run has found them in doubt"}
	e.isUnchecked = run.FirstInDoubt >= 0 // the commit does not say which kind of doubt remains
	if followsGroup(run.ResumeAt) {
		e.translated = offset
		if run.FirstInDoubt < 0 {
			e.cautious = offset
		}
	}
	return e
}

// followsGroup reports whether a value of Config.ResumeAt relies on the translated offsets.
func followsGroup(choice string) bool { return choice == Translated || choice == Cautious }

// compareWithEstimate warns of each difference between the chosen offset and the estimate.
func (p *Plan) compareWithEstimate(ctx context.Context, input int, e estimate, in *position) error {
	if e.isUnchecked && followsGroup(in.choice) {
		in.MaySkip = true
		p.warnOnce(fmt.Sprintf("the group's commits do not show whether the mirror has all snapshots. If the service was lagging behind %s, "+
			"events could be skipped: for each lagging partition, subtract its lag from its NEWEST SNAPSHOT. If the result is before its EVENT TIME, or it has none, "+
			"set its offset to the result, with kafka-consumer-groups.sh --reset-offsets --topic %[1]s:PARTITION --to-datetime", in.Input))
	}

	inDoubt, reason, advice := e.cautious, e.reason, "pass --resume-at cautious"
	if e.translated < 0 {
		inDoubt, advice = e.newer, "set each partition's offset with kafka-consumer-groups.sh, and then use --resume-at translated"
	}
	if inDoubt < 0 {
		return nil
	}
	explainsDifference := e.newer == inDoubt || (inDoubt == e.translated && e.newer < in.Offset)
	if e.newer >= 0 && explainsDifference {
		reason = fmt.Sprintf("no snapshot is as new as the event at offset %d", e.newer)
	}

	// Offsets can differ by transaction markers alone.
	low, high := min(inDoubt, in.Offset), max(inDoubt, in.Offset)
	first, err := firstRecord(ctx, p.new.Client, p.new.inputs[input], in.Partition, low)
	if err != nil || first == nil {
		return err
	}
	differs := first.Offset < high
	switch {
	case differs && in.Offset > inDoubt:
		p.warnOfSkip(in, "events at offsets %d to %d of %s could be skipped, because %s; "+
			"unless the service had processed them and all its snapshots are here, %s", first.Offset, high-1, in.Input, reason, advice)
	case differs && e.translated >= 0:
		p.warn(in.Partition, "events at offsets %d to %d of %s could count twice, because the group's offset is past them; "+
			"unless the state lacks them, %s", first.Offset, high-1, in.Input, advice)
	case first.Offset < e.translated:
		p.warn(in.Partition, "%s resumes at offset %d instead of the translated offset %d, because %s; "+
			"the events in between may have been processed, and their effects would then repeat", in.Input, in.Offset, e.translated, reason)
	}
	return nil
}

// warnOfDoubtfulTranslation reports events below the chosen offset that only the synced commit vouches for. MirrorMaker has
// translated offsets too high in some releases (KAFKA-12468), and an operator may have copied the offsets unchanged.
func (p *Plan) warnOfDoubtfulTranslation(ctx context.Context, part *partition, input int, e estimate, in *position) error {
	newer, err := p.firstNewerEvent(ctx, part, input, 0)
	isReported := in.Offset > e.cautious // by compareWithEstimate
	if err != nil || newer < 0 || newer >= in.Offset || isReported {
		return err
	}

	p.warnOfSkip(in, "events at offsets %d to %d of %s could be skipped, because no snapshot is as new as the first of them; "+
		"unless their producer's clock was ahead, the translated offset is too high: set it to %[1]d with kafka-consumer-groups.sh",
		newer, in.Offset-1, in.Input)
	return nil
}

// warnOfRepeats says how many events from the chosen offset on count twice. A mirror translates coarsely for a group that lags, so the
// translated offset can lie far behind the state.
func (p *Plan) warnOfRepeats(ctx context.Context, part *partition, input int, e estimate, in *position) error {
	containedEnd := e.translated + e.contained
	possibleEnd := int64(math.MaxInt64)
	if e.hasOldOffset { // unless it copies records twice, a mirror gives an event at most its original offset
		possibleEnd = max(containedEnd, p.containedOffset(part, input), part.summary.Input(input, p.old.Inputs[input]).Committable)
	}

	var certain, possible int
	err := p.new.Client.ReadCommittedFrom(ctx, p.new.inputs[input], in.Partition, in.Offset, func(r *kgo.Record) bool {
		switch {
		case r.Offset >= possibleEnd:
			return false
		case e.translated <= r.Offset && r.Offset < containedEnd:
			certain++
			possible++
		case r.Offset >= e.translated && !r.Timestamp.After(part.latestWrite): // compareWithEstimate reports the earlier events
			possible++
		}
		return true
	})

	switch {
	case err != nil:
		return err
	case certain > 0:
		p.warn(in.Partition, "at least %d of the events of %s will count twice, and up to %d, because the state is newer than the commit that the mirror has translated. "+
			"The first number is too high if transactions or compaction have left gaps in the original input. Otherwise you can avoid those repeats: "+
			"set the partition's offset to %d with kafka-consumer-groups.sh, and then use --resume-at translated",
			certain, in.Input, possible, max(in.Offset, e.translated)+int64(certain))
	case possible > 0:
		p.warn(in.Partition, "up to %d of the events of %s from offset %d on could count twice, "+
			"because the snapshots may contain them; they do not if the service was lagging", possible, in.Input, max(in.Offset, e.translated))
	}
	return nil
}

// checkUnprocessedOldEvents applies to a planned move, in which the old input still exists.
func (p *Plan) checkUnprocessedOldEvents(ctx context.Context, input int, processed int64, in *position) error {
	old := p.old.inputs[input]
	if _, exists := old.Partitions[in.Partition]; !exists || p.IsMirrored || old.ID == p.new.inputs[input].ID {
		return nil
	}

	unprocessed, err := firstRecord(ctx, p.old.Client, old, in.Partition, processed)
	skipsThem := (in.choice == Start || in.choice == End) && !p.hasBacklogCopy // with the other choices, the new input may have them
	if unprocessed != nil && skipsThem {
		return refuse("the service has not processed partition %d of the old input %s from offset %d on, so those events would be lost: "+
			"stop its producers, and run the service until fencectl lag shows zero; if %s has those events too, pass their time as --resume-at",
			in.Partition, old.Topic, unprocessed.Offset, in.Input)
	}
	if unprocessed != nil {
		p.warnOfSkip(in, "events of the old input %s could be skipped, because the service has not processed it from offset %d on; "+
			"stop its producers, and run the service until fencectl lag shows zero", old.Topic, unprocessed.Offset)
	}
	return err
}

func (p *Plan) warnOfSkip(in *position, format string, args ...any) {
	in.MaySkip = true
	p.warn(in.Partition, format, args...)
}

func (p *Plan) warn(partition int32, format string, args ...any) {
	p.Warnings = append(p.Warnings, fmt.Sprintf("partition %d: ", partition)+fmt.Sprintf(format, args...))
}

func (p *Plan) warnOnce(warning string) {
	if !slices.Contains(p.Warnings, warning) {
		p.Warnings = append(p.Warnings, warning)
	}
}
