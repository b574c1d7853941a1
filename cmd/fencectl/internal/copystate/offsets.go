package copystate

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// This file chooses where each input resumes.

// The values of Config.ResumeAt, apart from a time.
const (
	Start      = "start"
	End        = "end"
	Translated = "translated"
	Cautious   = "cautious"
	Preserved  = "preserved"
)

// Row describes one partition of one new input.
type Row struct {
	Partition      int32     `json:"partition"`
	Input          string    `json:"input"`
	Keys           int       `json:"keys"`
	Entries        int       `json:"entries"`
	NewestSnapshot time.Time `json:"newest_snapshot,omitzero"`
	Offset         int64     `json:"offset"`
	EventTime      time.Time `json:"event_time,omitzero"` // the timestamp of the first event from Offset on
	MaySkip        bool      `json:"may_skip"`
}

type position struct {
	Row
	choice       string // Config.ResumeAt, or empty if the input keeps its offset
	firstInDoubt int64  // what the commit keeps of the estimate, for a later run
	inherited    string // the metadata of the old input's commit, if it describes the old snapshots
}

// Rows returns the rows by partition, with the primary input first.
func (p *Plan) Rows() (rows []Row) {
	for _, part := range p.partitions {
		for _, in := range part.inputs {
			rows = append(rows, in.Row)
		}
	}
	return rows
}

func (p *Plan) chooseOffsets(ctx context.Context) error {
	for i := range p.new.inputs {
		p.stays = append(p.stays, p.inputStays(i))
	}
	replaced := slices.Index(p.stays, false)
	switch {
	case replaced >= 0 && p.cfg.ResumeAt == "":
		return refuse("the snapshots' offsets do not apply to %s: choose its first event that the state lacks with --resume-at, "+
			"which fencectl help copy-state explains", p.new.Inputs[replaced])
	case replaced < 0 && p.cfg.ResumeAt != "":
		return refuse("--resume-at %s applies to no input, because the snapshots were made from these very topics, which keep their offsets: "+
			"check --brokers and --to-input, or leave out --resume-at", p.cfg.ResumeAt)
	}

	for _, part := range p.partitions {
		if err := p.checkInputList(part); err != nil {
			return err
		}
		for i := range p.new.inputs {
			in, err := p.choosePosition(ctx, part, i)
			if err != nil {
				return err
			}
			part.inputs = append(part.inputs, in)
		}
	}
	return nil
}

// inputStays reports whether all that the service has stored for an input was made from the new input itself. One partition
// does not show that: a start on a mirror can commit for an empty partition before it fails on the others.
func (p *Plan) inputStays(input int) bool {
	stays := false
	for _, part := range p.partitions {
		meta, _ := format.ParseMetadata(p.new.commits[part.id][input].Metadata)
		stored := part.summary.Input(input, p.old.Inputs[input])
		hasUsedInput := meta.Input != "" || stored.Committable >= 0 || stored.Source >= 0
		switch {
		case p.showsThatInputStays(part, input):
			stays = true
		case hasUsedInput:
			return false
		}
	}
	return stays
}

// showsThatInputStays reports whether a partition's state was made from the new input itself, and not from another topic of that name.
func (p *Plan) showsThatInputStays(part *partition, input int) bool {
	meta, _ := format.ParseMetadata(p.new.commits[part.id][input].Metadata)
	if p.isEarlierRun(meta) {
		return meta.Copy.ResumeAt == ""
	}
	id := format.TopicID(p.new.inputs[input].ID)
	return meta.Input == id || part.summary.Input(input, p.old.Inputs[input]).ID == id
}

// checkInputList refuses a list that lacks an input, which the service would take for a new one, or has the wrong primary input.
func (p *Plan) checkInputList(part *partition) error {
	meta, hasState := format.ParseMetadata(p.old.commits[part.id][0].Metadata)
	listed, secondary := p.old.Inputs[1:], meta.Secondary
	switch {
	case meta.Primary != "":
		return refuse("%s is a secondary input: pass all inputs as --input, starting with %s; "+RenamedInputAdvice, p.old.Inputs[0], meta.Primary)
	case p.isEarlierRun(meta):
		listed = p.new.Inputs[1:]
	case !hasState:
		secondary = slices.Sorted(maps.Keys(part.summary.NewestSecondary))
	}

	for _, name := range secondary {
		if !slices.Contains(listed, name) {
			return refuse("the service has the secondary input %s: pass all inputs as --input, starting with the primary input; "+RenamedInputAdvice, name)
		}
	}
	return nil
}

func (p *Plan) choosePosition(ctx context.Context, part *partition, input int) (in position, err error) {
	topic, client := p.new.inputs[input], p.new.Client
	in.firstInDoubt = -1
	in.Row = Row{Partition: part.id, Input: topic.Topic, Keys: part.keys, Entries: part.entries}
	if part.last != nil {
		in.NewestSnapshot = part.last.Timestamp.UTC()
	}
	processed, err := p.inherit(ctx, part, input, &in)
	if err != nil {
		return in, err
	}

	start, end, err := client.OffsetRange(ctx, topic.Topic, part.id)
	if err != nil {
		return in, err
	}
	var e estimate
	if p.stays[input] {
		in.Offset, err = p.keptOffset(part, input, processed, start)
	} else if e, err = p.estimate(ctx, part, input); err == nil {
		in.choice = p.cfg.ResumeAt
		in.Offset, err = p.newOffset(ctx, part, input, e, start, end)
	}
	if err != nil {
		return in, err
	}

	if p.hasBacklogCopy && in.Offset > 0 {
		return in, refuse("partition %d of %s would resume at offset %d, and skip records of the copied backlog: pass --resume-at start; "+
			"if those records are deleted, repeat fencectl repartition --to-input with an empty topic", part.id, topic.Topic, in.Offset)
	}

	// Another choice would move the other partitions too, so these two take the nearest offset that exists.
	if in.choice == Cautious || in.choice == Preserved {
		if in.Offset < start {
			p.warnOfSkip(&in, "events at offsets %d to %d of %s are deleted, so any of them that the state lacks are skipped", in.Offset, start-1, in.Input)
		}
		in.Offset = min(max(in.Offset, start), end)
	}
	if in.Offset < start || in.Offset > end {
		return in, refuse("partition %d of %s would resume at offset %d, but has only offsets %d to %d: pass --resume-at cautious, "+
			"or run fencectl verify if the input stays", part.id, topic.Topic, in.Offset, start, end)
	}

	event, err := firstRecord(ctx, client, topic, part.id, in.Offset)
	if event != nil {
		in.EventTime = event.Timestamp.UTC()
	}
	if isExact := p.stays[input] || p.backlogEnds != nil; err != nil || isExact {
		return in, err
	}

	// The copy has no source offsets, so the service cannot recognize the events that had overtaken an unfinished one.
	lastContained := min(part.summary.Input(input, p.old.Inputs[input]).Source, end-1)
	if in.choice == Preserved && lastContained >= in.Offset {
		p.warn(part.id, "events at offsets %d to %d of %s could count twice, because the state contains some of them, "+
			"but the event at offset %[1]d was unfinished", in.Offset, lastContained, in.Input)
	}

	in.firstInDoubt = e.toKeep(in)
	if err := p.compareWithEstimate(ctx, input, e, &in); err != nil {
		return in, err
	}
	if p.IsMirrored && part.last != nil && e.translated >= 0 && in.choice != Preserved {
		if err := p.warnOfDoubtfulTranslation(ctx, part, input, e, &in); err != nil {
			return in, err
		}
		if err := p.warnOfRepeats(ctx, part, input, e, &in); err != nil {
			return in, err
		}
	}
	err = p.checkUnprocessedOldEvents(ctx, input, processed, &in)
	return in, err
}

// inherit takes over the metadata of the old input's commit, and returns the offset up to which the service has processed that
// input, or -1.
func (p *Plan) inherit(ctx context.Context, part *partition, input int, in *position) (processed int64, err error) {
	commit := p.old.commits[part.id][input]
	meta, _ := format.ParseMetadata(commit.Metadata)
	if !p.describesOldTopic(commit) {
		return part.summary.Input(input, p.old.Inputs[input]).Committable, nil
	}
	in.inherited = commit.Metadata
	part.format = max(part.format, meta.Format)
	if input > 0 || p.isEarlierRun(meta) {
		return commit.Offset, nil
	}

	// The new commits would hide a loss of snapshots.
	start, end, err := p.old.Client.OffsetRange(ctx, p.old.Snapshots, part.id)
	isEmptied := meta.End > 0 && start >= meta.End && part.last == nil
	if err == nil && (end < meta.End-meta.Markers || isEmptied) {
		err = refuse("partition %d of %s has lost snapshots: repair it first, as advised by fencectl verify", part.id, p.old.Snapshots)
	}
	return commit.Offset, err
}

// keptOffset returns the offset of an input that stays. Without source offsets, the service would repeat any later event that it has processed.
func (p *Plan) keptOffset(part *partition, input int, processed, start int64) (int64, error) {
	commit := p.old.commits[part.id][input]
	if processed < 0 {
		processed = max(commit.Offset, start)
	}

	meta, _ := format.ParseMetadata(commit.Metadata)
	progress, _ := format.ParseProgress(meta.Progress)
	if len(progress.Runs) > 0 || part.summary.Input(input, p.old.Inputs[input]).Source >= processed {
		return 0, refuse("the service has processed events beyond offset %d of partition %d of %s, which would count twice: "+
			"stop the producers, and run the service until fencectl lag shows zero", processed, part.id, p.old.Inputs[input])
	}
	return processed, nil
}

// newOffset applies Config.ResumeAt to an input whose log has the given range.
func (p *Plan) newOffset(ctx context.Context, part *partition, input int, e estimate, start, end int64) (int64, error) {
	commit, name := p.new.commits[part.id][input], p.new.Inputs[input]
	meta, _ := format.ParseMetadata(commit.Metadata)
	isRepeated := p.isEarlierRun(meta) && meta.Copy.ResumeAt == p.cfg.ResumeAt && meta.Copy.OldEnd == part.scannedTo

	switch p.cfg.ResumeAt {
	case Start:
		return start, nil
	case End:
		// A later run must not skip the events that have arrived since the first, unless the old snapshots have advanced too.
		if isRepeated {
			return commit.Offset, nil
		}
		return p.offsetAt(ctx, input, part.id, wire.LogEnd)
	case Preserved:
		// The earlier run may have taken the offset from a commit that its lock has replaced.
		if isRepeated {
			return commit.Offset, nil
		}
		if stored := p.storedOffset(part, input); stored >= 0 {
			return stored, nil
		}
		return start, nil
	case Translated, Cautious:
		hasNothingToRepeat := part.last == nil || start == end
		switch {
		case e.translated < 0 && hasNothingToRepeat:
			return start, nil
		case e.translated < 0:
			return 0, refuse("group %s has no translated offset for partition %d of %s: set that offset to the first event that the state lacks, "+
				"with kafka-consumer-groups.sh --reset-offsets --topic %[3]s:%[2]d", p.cfg.Group, part.id, name)
		case p.cfg.ResumeAt == Cautious:
			return e.cautious, nil
		case p.isEarlierRun(meta) && meta.Copy.ResumeAt != Translated:
			return 0, refuse("an earlier copy has replaced the translated offsets of %s: pass --resume-at cautious", name)
		}
		return e.translated, nil
	}

	at, err := time.Parse(time.RFC3339, p.cfg.ResumeAt)
	if err != nil {
		return 0, err
	}
	return p.offsetAt(ctx, input, part.id, at.UnixMilli())
}

// storedOffset returns the offset that the service itself has stored for a partition: its commit if it has run on the new input,
// or else the offset in its snapshots. It is negative if there is neither.
func (p *Plan) storedOffset(part *partition, input int) int64 {
	commit := p.new.commits[part.id][input]
	meta, _ := format.ParseMetadata(commit.Metadata)
	if !p.isEarlierRun(meta) && meta.Input == format.TopicID(p.new.inputs[input].ID) {
		return max(commit.Offset, p.containedOffset(part, input)) // a refused start can have committed before it replayed anything
	}
	return p.containedOffset(part, input)
}

// stored returns what the snapshots record about an old input.
//
// After a crash, MirrorMaker copies snapshots again, which replace newer ones. Until it has caught up, the state is only as new as
// the last checkpoint. A mirror that preserves offsets copies nothing twice.
func (p *Plan) stored(part *partition, input int) snapshotlog.StoredInput {
	stored := part.summary.Input(input, p.old.Inputs[input])
	newest := part.newest.Input(input, p.old.Inputs[input])
	hasGoneBack := 0 <= newest.Committable && newest.Committable < stored.Committable
	if hasGoneBack && p.IsMirrored && p.cfg.ResumeAt != Preserved {
		stored.Committable = newest.Committable
		stored.StreamTime = newest.StreamTime
	}
	return stored
}

// containedOffset returns the offset of the old input below which the snapshots contain every event. It is negative if they show none.
func (p *Plan) containedOffset(part *partition, input int) int64 {
	// A blocking write commits before its record is finished, so the checkpoint can be behind the records that the state contains.
	// But the highest source offset does not prove that the earlier records are finished.
	contained := p.stored(part, input).Committable
	for part.sourcesAhead[inputOffset{input, max(contained, 0)}] && !part.omitsLastTransaction {
		contained = max(contained, 0) + 1
	}
	return contained
}

// offsetAt returns the offset of a new input's first event from a timestamp on, or else an offset after its last event.
func (p *Plan) offsetAt(ctx context.Context, input int, partition int32, timestamp int64) (int64, error) {
	client, topic := p.new.Client, p.new.inputs[input]
	offset, err := wire.ListTime(ctx, wire.NewLister(client.Kafka), topic.Topic, partition, timestamp)
	if err != nil || timestamp == wire.LogEnd {
		return offset, cluster.ReadError(topic.Topic, partition, err)
	}

	err = client.ReadCommittedFrom(ctx, topic, partition, offset, func(r *kgo.Record) bool {
		if r.Timestamp.UnixMilli() >= timestamp {
			offset = r.Offset
			return false
		}
		offset = r.Offset + 1
		return true
	})
	return offset, err
}
