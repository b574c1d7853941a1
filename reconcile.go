package persistence

import (
	"errors"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wire"
)

// At a takeover the committed offset, the snapshots and the input log must agree.
// reconcile compares them and decides where to resume; the takeover looks up and
// carries out.
//
// Each disagreement has a name and a choice, and none passes in silence. Where
// several come together, the most careful choice counts: failing before refusing the
// partition before rebuilding before resuming earlier before going on.
//
// Who committed the offset last decides what can vouch for the rest. Metadata of the
// library's names the topics and the snapshots' end. A tool's says nothing, so the
// snapshots are asked, whose headers name their input; and where there are none at
// all, an offset that is past events needs somebody who says that they left no state.
//
// What the snapshots account for is the highest committable offset in their
// headers: each is the offset that the snapshot's own transaction committed, so
// everything below it has its effect in the log up to there. To know it, all of
// the partition has to be read, which is done only where it decides something.

// takeoverFacts are what a takeover has looked up.
type takeoverFacts struct {
	stateless     bool // there is no snapshot topic
	input         string
	snapshotTopic string
	partition     int32

	committed  wire.Commit
	inputID    string // as in the metadata
	snapshotID string // likewise
	inputLog   span
	snapshots  span
	scanned    *scan // nil: the snapshots have not been read

	further []furtherFacts
	isNew   bool // it is a further input, and the last owner did without it
	first   string
	wasID   string // of a further input, as the first one's commit has it
}

// furtherFacts are those of a further input.
type furtherFacts struct {
	input     string
	committed wire.Commit
	inputID   string
	inputLog  span
}

// each are the facts of each input: of a further one its own, and what the snapshots say of it.
func (f *takeoverFacts) each() []takeoverFacts {
	all := []takeoverFacts{*f}
	meta, ours := format.ParseMetadata(f.committed.Metadata)
	for _, in := range f.further {
		one := *f
		one.first, one.input, one.committed, one.inputID, one.inputLog = f.input, in.input, in.committed, in.inputID, in.inputLog
		one.isNew, one.wasID = ours && !slices.Contains(meta.Further, in.input), meta.IDOf(in.input)
		if f.scanned != nil {
			at, is := f.scanned.further[in.input]
			if !is {
				at = noPosition
			}
			one.scanned = &scan{records: f.scanned.records, committable: at, source: noPosition}
			one.isNew = one.isNew || !ours && !is
		}
		all = append(all, one)
	}
	return all
}

func (f *takeoverFacts) agreement() Agreement {
	a := Agreement{Topic: f.input, SnapshotTopic: f.snapshotTopic, Partition: f.partition,
		Committed: f.committed.Offset, Metadata: f.committed.Metadata, InputStart: f.inputLog.start, InputEnd: f.inputLog.end,
		Start: f.snapshots.start, End: f.snapshots.end, VouchedEnd: noPosition, Committable: noPosition, Source: noPosition,
		InputID: f.inputID, SnapshotsID: f.snapshotID}
	if meta, ours := format.ParseMetadata(f.committed.Metadata); ours {
		a.VouchedEnd = meta.End
	}
	if f.scanned != nil {
		a.Committable, a.Source, a.SourceID = f.scanned.committable, f.scanned.source, f.scanned.inputID
	}
	return a
}

// plan is what a takeover is to do.
type plan struct {
	needScan bool // read the snapshots and ask again
	findings []finding
	resume   []position // of each input; noPosition: as the start policy says
	from     string     // where the first is from
	rebuild  bool
	err      error // a *refusal if only this partition is to be left out
}

type finding struct {
	*MismatchError
	choice Choice
}

// refusal is why a partition is not taken over while the others go on.
type refusal struct {
	error
	facts takeoverFacts // as they were
}

func (r *refusal) Unwrap() error { return r.error }

func reconcile(f takeoverFacts, choice func(Mismatch) Choice) (p plan) {
	if _, held := format.HeldFrom(f.committed.Metadata); held {
		users := choice
		choice = func(m Mismatch) Choice { // half of its states may be elsewhere
			if m == SnapshotsTruncated && users(m) != Refuse {
				return Fail
			}
			return users(m)
		}
	}
	report := func(m Mismatch, found Agreement) Choice {
		p.findings = append(p.findings, finding{&MismatchError{m, found}, choice(m)})
		return choice(m)
	}
	has := func(c Choice) bool {
		return slices.ContainsFunc(p.findings, func(f finding) bool { return f.choice == c })
	}

	inputs := f.each()
	for _, in := range inputs {
		found := in.agreement()
		if in.compare(found, func(m Mismatch) Choice { return report(m, found) }) {
			return plan{needScan: true}
		}
	}
	// These are decided before there is a handler.
	early := choice(SourceAboveInput) == Rebuild || choice(SourceAboveInput) == Refuse
	if (early || has(Resume)) && f.scanned == nil && !f.snapshots.empty() {
		return plan{needScan: true}
	}
	if f.scanned != nil && f.scanned.source > 0 && f.scanned.source >= f.inputLog.end {
		report(SourceAboveInput, f.agreement())
	}
	for i, in := range inputs {
		resume, from := in.resume(has(Resume))
		if found := in.agreement(); !has(Rebuild) && resume.offset >= 0 {
			found.Committed = resume.offset
			switch {
			case resume.offset < in.inputLog.start:
				if report(OffsetBelowInput, found) == Accept {
					resume = position{in.inputLog.start, noEpoch}
				}
			case resume.offset > in.inputLog.end:
				report(OffsetAboveInput, found)
			}
		}
		if p.resume = append(p.resume, resume); i == 0 {
			p.from = from
		}
	}
	if has(Rebuild) {
		p.rebuild, p.from = true, fromStart
		for i, in := range inputs {
			p.resume[i] = position{in.inputLog.start, noEpoch}
		}
	}
	if has(Fail) {
		p.err = p.over(Fail)
	} else if has(Refuse) {
		p.err = &refusal{p.over(Refuse), f}
	}
	return p
}

// resume is where an input goes on, and what says so. again: not later than the snapshots account for.
func (f *takeoverFacts) resume(again bool) (at position, from string) {
	committable := f.agreement().Committable
	_, ours := format.ParseMetadata(f.committed.Metadata)
	switch {
	case again && committable >= 0:
		return position{committable, noEpoch}, fromSnapshots
	case again && !f.isNew && (ours || f.hasNone()): // nothing that is left accounts for any event
		return position{f.inputLog.start, noEpoch}, fromStart
	case f.committed.Offset < 0:
		return position{noPosition, noEpoch}, fromPolicy
	}
	return position{f.committed.Offset, f.committed.Epoch}, fromCommit
}

// compare reports what does not agree between the commit and the snapshots, or returns
// true if those have to be read for it.
func (f *takeoverFacts) compare(found Agreement, report func(Mismatch) Choice) (needScan bool) {
	meta, ours := format.ParseMetadata(f.committed.Metadata)
	switch {
	case f.first != "":
		return f.compareFurther(found, report)
	case f.stateless:
		if otherTopic(meta.Input, f.inputID) {
			report(InputRecreated)
		}
	case f.committed.Offset < 0:
		if f.snapshots.empty() {
			break
		}
		if f.scanned == nil {
			return true
		}
		if f.scanned.records > 0 {
			report(OffsetMissing)
		}
		if otherTopic(f.scanned.inputID, f.inputID) { // the offsets of a topic go with it
			report(InputRecreated)
		}
	case !ours:
		if f.scanned == nil && !f.snapshots.empty() {
			return true
		}
		if f.scanned != nil && otherTopic(f.scanned.inputID, f.inputID) && report(InputRecreated) != Accept {
			break // and the two offsets cannot be compared
		}
		if f.committed.Offset > found.Committable && found.Committable >= 0 {
			report(OffsetAhead)
			break
		}
		again := report(OffsetBehind)
		stateless := meta.Owner != "" // the service committed it when it had no state
		if again != Resume && again != Rebuild && f.hasNone() && !stateless && f.committed.Offset > f.inputLog.start {
			report(SnapshotsEmptied)
		}
	default:
		if otherTopic(meta.Input, f.inputID) {
			report(InputRecreated)
		}
		switch {
		case meta.End == 0: // there were none
		case f.snapshots.end < meta.End:
			report(SnapshotsTruncated)
		case f.snapshots.start >= meta.End && f.scanned == nil && !f.snapshots.empty():
			return true
		case f.snapshots.start >= meta.End && (f.hasNone() || f.scanned.committable != f.committed.Offset):
			// What is there now was put there since; the commit's own may be above what it vouches for.
			report(SnapshotsEmptied)
		case otherTopic(meta.Snapshots, f.snapshotID):
			report(SnapshotsTruncated)
		}
	}
	return false
}

// compareFurther compares what a further input's offset and log say. Whether the snapshots are complete is compared with
// the first one, whose commits say where they end.
func (f *takeoverFacts) compareFurther(found Agreement, report func(Mismatch) Choice) (needScan bool) {
	meta, _ := format.ParseMetadata(f.committed.Metadata)
	switch {
	case otherTopic(f.wasID, f.inputID): // the offsets of a topic go with it
		report(InputRecreated)
	case f.isNew:
	case meta.First != "":
		if otherTopic(meta.Input, f.inputID) {
			report(InputRecreated)
		}
	case f.stateless || f.snapshots.empty():
	case f.scanned == nil:
		return true
	case f.committed.Offset < 0:
		report(OffsetMissing)
	case f.committed.Offset > found.Committable && found.Committable >= 0:
		report(OffsetAhead)
	default:
		report(OffsetBehind)
	}
	return false
}

// hasNone reports whether there is no snapshot, as far as it was looked.
func (f *takeoverFacts) hasNone() bool {
	return f.snapshots.empty() || f.scanned != nil && f.scanned.records == 0
}

// otherTopic reports whether a commit or a snapshot names another topic than there is.
func otherTopic(named, present string) bool { return named != "" && present != "" && named != present }

// over joins the mismatches with this choice.
func (p *plan) over(c Choice) error {
	var all []error
	for _, f := range p.findings {
		if f.choice == c {
			all = append(all, f.MismatchError)
		}
	}
	return errors.Join(all...)
}

// What TakeoverInfo.ResumeFrom says.
const (
	fromCommit    = "committed"
	fromSnapshots = "snapshots"
	fromPolicy    = "start policy"
	fromStart     = "input start"
)
