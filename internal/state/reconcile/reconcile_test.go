package reconcile

import (
	"maps"
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// consistentFacts returns the facts of a takeover without any mismatch.
func consistentFacts() Facts {
	return Facts{
		SnapshotTopic: "orders-state", Partition: 3, SnapshotID: "kept",
		Input: "orders", InputID: "here",
		Committed: wire.Commit{Offset: 40, Epoch: 7, Metadata: format.Metadata{End: 100, Owner: "o", Input: "here", Snapshots: "kept"}.String()},
		InputLog:  wire.Span{Start: 10, End: 60},
		Snapshots: wire.Span{Start: 0, End: 100},
	}
}

// withDefaults completes the user's choices with the defaults of the root package.
func withDefaults(chosen map[Mismatch]Choice) func(Mismatch) Choice {
	all := map[Mismatch]Choice{OffsetMissing: Resume, OffsetBehind: Accept, RebuildInterrupted: Rebuild} // otherwise Fail
	maps.Copy(all, chosen)
	return func(m Mismatch) Choice { return all[m] }
}

func TestDecideWithOneInput(t *testing.T) {
	foreign := func(offset int64) wire.Commit {
		return wire.Commit{Offset: offset, Epoch: -1, Metadata: "by hand"}
	}
	ours := func(m format.Metadata) wire.Commit {
		return wire.Commit{Offset: 40, Epoch: 7, Metadata: m.String()}
	}
	none := wire.Commit{Offset: -1, Epoch: -1}
	seen := func(committable, source int64) *snapshotlog.Summary {
		return &snapshotlog.Summary{Records: 5, Committable: committable, Source: source, InputID: "here"}
	}
	type want struct {
		scan    bool
		found   []Mismatch
		fails   bool
		refused bool // only this partition is affected
		resume  offsets.Position
		from    string
		rebuild bool
		instead map[Mismatch]Choice // choices that override the user's
	}
	committed := offsets.Position{Offset: 40, Epoch: 7}
	for name, c := range map[string]struct {
		change  func(f *Facts)
		choices map[Mismatch]Choice
		want    want
	}{
		"consistent":                {want: want{resume: committed, from: FromCommit}},
		"at the very end":           {change: func(f *Facts) { f.InputLog.End = 40 }, want: want{resume: committed, from: FromCommit}},
		"at the very start":         {change: func(f *Facts) { f.InputLog.Start = 40 }, want: want{resume: committed, from: FromCommit}},
		"brokers without topic ids": {change: func(f *Facts) { f.InputID = "" }, want: want{resume: committed, from: FromCommit}},
		"a commit without topic ids": {
			change: func(f *Facts) { f.Committed = ours(format.Metadata{End: 100}) },
			want:   want{resume: committed, from: FromCommit},
		},
		"no offset and no snapshots": {
			change: func(f *Facts) { f.Committed, f.Snapshots = none, wire.Span{} },
			want:   want{resume: offsets.Position{Offset: -1, Epoch: -1}, from: FromPolicy},
		},

		"stateless, and an offset of the same service": {
			change: func(f *Facts) {
				f.Stateless, f.Snapshots, f.Committed = true, wire.Span{}, ours(format.Metadata{End: format.Unknown, Input: "here"})
			},
			want: want{resume: committed, from: FromCommit},
		},
		"stateless, and an offset that another program committed": {
			change: func(f *Facts) { f.Stateless, f.Snapshots, f.Committed = true, wire.Span{}, foreign(40) },
			want:   want{resume: offsets.Position{Offset: 40, Epoch: -1}, from: FromCommit},
		},
		"stateless now, and not before": {
			change: func(f *Facts) { f.Stateless, f.Snapshots = true, wire.Span{} },
			want:   want{resume: committed, from: FromCommit},
		},
		"stateless before, and not now": {
			change: func(f *Facts) {
				f.Snapshots, f.Committed = wire.Span{}, ours(format.Metadata{End: format.Unknown, Owner: "o", Input: "here"})
			},
			want: want{found: []Mismatch{OffsetBehind}, resume: committed, from: FromCommit},
		},
		"stateless, with no offset": {
			change: func(f *Facts) { f.Stateless, f.Snapshots, f.Committed = true, wire.Span{}, none },
			want:   want{resume: offsets.Position{Offset: -1, Epoch: -1}, from: FromPolicy},
		},
		"stateless, and another input": {
			change: func(f *Facts) {
				f.Stateless, f.Snapshots, f.Committed = true, wire.Span{}, ours(format.Metadata{End: format.Unknown, Input: "other"})
			},
			want: want{found: []Mismatch{InputRecreated}, fails: true, resume: committed, from: FromCommit},
		},
		"stateless, and events are gone": {
			change: func(f *Facts) { f.Stateless, f.Snapshots, f.InputLog.Start = true, wire.Span{}, 50 },
			want:   want{found: []Mismatch{OffsetBelowInput}, fails: true, resume: committed, from: FromCommit},
		},
		"no offset, unread snapshots": {change: func(f *Facts) { f.Committed = none }, want: want{scan: true}},
		"no offset, and all snapshots were aborted": {
			change: func(f *Facts) { f.Committed, f.Scanned = none, &snapshotlog.Summary{Committable: -1, Source: -1} },
			want:   want{resume: offsets.Position{Offset: -1, Epoch: -1}, from: FromPolicy},
		},
		"no offset, snapshots": {
			change: func(f *Facts) { f.Committed, f.Scanned = none, seen(35, 38) },
			want:   want{found: []Mismatch{OffsetMissing}, resume: offsets.Position{Offset: 35, Epoch: -1}, from: FromSnapshots},
		},
		"no offset, snapshots of other programs": {
			change: func(f *Facts) { f.Committed, f.Scanned = none, seen(-1, -1) },
			want:   want{found: []Mismatch{OffsetMissing}, resume: offsets.Position{Offset: -1, Epoch: -1}, from: FromPolicy},
		},
		"no offset, to fail": {
			change:  func(f *Facts) { f.Committed, f.Scanned = none, seen(35, 38) },
			choices: map[Mismatch]Choice{OffsetMissing: Fail},
			want:    want{found: []Mismatch{OffsetMissing}, fails: true},
		},
		"no offset, to be accepted": {
			change:  func(f *Facts) { f.Committed, f.Scanned = none, seen(35, 38) },
			choices: map[Mismatch]Choice{OffsetMissing: Accept},
			want:    want{found: []Mismatch{OffsetMissing}, resume: offsets.Position{Offset: -1, Epoch: -1}, from: FromPolicy},
		},
		"no offset, to be rebuilt": {
			change:  func(f *Facts) { f.Committed, f.Scanned = none, seen(35, 38) },
			choices: map[Mismatch]Choice{OffsetMissing: Rebuild},
			want:    want{found: []Mismatch{OffsetMissing}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromStart, rebuild: true},
		},
		"no offset, and the safe one is deleted": {
			change: func(f *Facts) { f.Committed, f.Scanned = none, seen(5, 8) },
			want:   want{found: []Mismatch{OffsetMissing, OffsetBelowInput}, fails: true},
		},
		"no offset, and snapshots of another input topic": {
			change: func(f *Facts) { f.Committed, f.Scanned, f.InputID = none, seen(35, 38), "there" },
			want:   want{found: []Mismatch{OffsetMissing, InputRecreated}, fails: true},
		},

		"another program's offset, unread snapshots": {change: func(f *Facts) { f.Committed = foreign(40) }, want: want{scan: true}},
		"another program's offset, no snapshots": {
			change: func(f *Facts) { f.Committed, f.Snapshots = foreign(40), wire.Span{} },
			want:   want{found: []Mismatch{OffsetBehind, SnapshotsEmptied}, fails: true},
		},
		"another program's offset, and all snapshots were aborted": {
			change: func(f *Facts) {
				f.Committed, f.Scanned = foreign(40), &snapshotlog.Summary{Committable: -1, Source: -1}
			},
			want: want{found: []Mismatch{OffsetBehind, SnapshotsEmptied}, fails: true},
		},
		"another program's offset, no snapshots, and that is accepted": {
			change:  func(f *Facts) { f.Committed, f.Snapshots = foreign(40), wire.Span{} },
			choices: map[Mismatch]Choice{SnapshotsEmptied: Accept},
			want:    want{found: []Mismatch{OffsetBehind, SnapshotsEmptied}, resume: offsets.Position{Offset: 40, Epoch: -1}, from: FromCommit},
		},
		"another program's offset, no snapshots, to be rebuilt": {
			change:  func(f *Facts) { f.Committed, f.Snapshots = foreign(40), wire.Span{} },
			choices: map[Mismatch]Choice{SnapshotsEmptied: Rebuild},
			want:    want{found: []Mismatch{OffsetBehind, SnapshotsEmptied}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromStart, rebuild: true},
		},
		"another program's offset, no snapshots, and a choice that leaves no event out": {
			change:  func(f *Facts) { f.Committed, f.Snapshots = foreign(40), wire.Span{} },
			choices: map[Mismatch]Choice{OffsetBehind: Resume},
			want:    want{found: []Mismatch{OffsetBehind}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromStart},
		},
		"another program's offset at the input's start, no snapshots": {
			change: func(f *Facts) { f.Committed, f.Snapshots = foreign(10), wire.Span{} },
			want:   want{found: []Mismatch{OffsetBehind}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromCommit},
		},
		"another program's offset and table": {
			change: func(f *Facts) {
				f.Committed, f.Scanned = foreign(40), &snapshotlog.Summary{Records: 5, Committable: -1, Source: -1}
			},
			want: want{found: []Mismatch{OffsetBehind}, resume: offsets.Position{Offset: 40, Epoch: -1}, from: FromCommit},
		},
		"another program's offset, and snapshots of another input": {
			change: func(f *Facts) { f.Committed, f.Scanned, f.InputID = foreign(50), seen(35, 38), "there" },
			want:   want{found: []Mismatch{InputRecreated}, fails: true},
		},
		"another program's offset, and snapshots of another input, which is accepted": {
			change:  func(f *Facts) { f.Committed, f.Scanned, f.InputID = foreign(50), seen(35, 38), "there" },
			choices: map[Mismatch]Choice{InputRecreated: Accept},
			want:    want{found: []Mismatch{InputRecreated, OffsetAhead}, fails: true},
		},
		"reset forward by one": {
			change: func(f *Facts) { f.Committed, f.Scanned = foreign(36), seen(35, 38) },
			want:   want{found: []Mismatch{OffsetAhead}, fails: true},
		},
		"reset forward, and accepted": {
			change:  func(f *Facts) { f.Committed, f.Scanned = foreign(50), seen(35, 38) },
			choices: map[Mismatch]Choice{OffsetAhead: Accept},
			want:    want{found: []Mismatch{OffsetAhead}, resume: offsets.Position{Offset: 50, Epoch: -1}, from: FromCommit},
		},
		"reset forward, to be resumed": {
			change:  func(f *Facts) { f.Committed, f.Scanned = foreign(50), seen(35, 38) },
			choices: map[Mismatch]Choice{OffsetAhead: Resume},
			want:    want{found: []Mismatch{OffsetAhead}, resume: offsets.Position{Offset: 35, Epoch: -1}, from: FromSnapshots},
		},
		"reset to where it was": {
			change: func(f *Facts) { f.Committed, f.Scanned = foreign(35), seen(35, 38) },
			want:   want{found: []Mismatch{OffsetBehind}, resume: offsets.Position{Offset: 35, Epoch: -1}, from: FromCommit},
		},
		"reset back below the log": {
			change: func(f *Facts) { f.Committed, f.Scanned = foreign(3), seen(35, 38) },
			want:   want{found: []Mismatch{OffsetBehind, OffsetBelowInput}, fails: true},
		},

		"retention has passed the offset": {
			change: func(f *Facts) { f.InputLog = wire.Span{Start: 41, End: 60} },
			want:   want{found: []Mismatch{OffsetBelowInput}, fails: true},
		},
		"retention has passed the offset, and that is accepted": {
			change:  func(f *Facts) { f.InputLog = wire.Span{Start: 41, End: 60} },
			choices: map[Mismatch]Choice{OffsetBelowInput: Accept},
			want:    want{found: []Mismatch{OffsetBelowInput}, resume: offsets.Position{Offset: 41, Epoch: -1}, from: FromCommit},
		},
		"the input ends below the offset": {
			change: func(f *Facts) { f.InputLog = wire.Span{Start: 0, End: 39} },
			want:   want{found: []Mismatch{OffsetAboveInput}, fails: true},
		},
		"the input ends below the offset, to be rebuilt": {
			change:  func(f *Facts) { f.InputLog = wire.Span{Start: 5, End: 39} },
			choices: map[Mismatch]Choice{OffsetAboveInput: Rebuild},
			want:    want{found: []Mismatch{OffsetAboveInput}, resume: offsets.Position{Offset: 5, Epoch: -1}, from: FromStart, rebuild: true},
		},
		"the input was recreated": {
			change: func(f *Facts) { f.InputID = "there" },
			want:   want{found: []Mismatch{InputRecreated}, fails: true},
		},
		"the input was recreated, to be rebuilt, and ends early": {
			change:  func(f *Facts) { f.InputID, f.InputLog = "there", wire.Span{Start: 0, End: 3} },
			choices: map[Mismatch]Choice{InputRecreated: Rebuild},
			want:    want{found: []Mismatch{InputRecreated}, resume: offsets.Position{Offset: 0, Epoch: -1}, from: FromStart, rebuild: true},
		},

		"snapshots are missing": {
			change: func(f *Facts) { f.Snapshots.End = 99 },
			want:   want{found: []Mismatch{SnapshotsTruncated}, fails: true},
		},
		"snapshots are missing, to be resumed, unread": {
			change:  func(f *Facts) { f.Snapshots.End = 99 },
			choices: map[Mismatch]Choice{SnapshotsTruncated: Resume},
			want:    want{scan: true},
		},
		"snapshots are missing, to be resumed": {
			change:  func(f *Facts) { f.Snapshots.End, f.Scanned = 99, seen(35, 38) },
			choices: map[Mismatch]Choice{SnapshotsTruncated: Resume},
			want:    want{found: []Mismatch{SnapshotsTruncated}, resume: offsets.Position{Offset: 35, Epoch: -1}, from: FromSnapshots},
		},
		"all snapshots are missing, to be resumed": {
			change:  func(f *Facts) { f.Snapshots = wire.Span{} },
			choices: map[Mismatch]Choice{SnapshotsTruncated: Resume},
			want:    want{found: []Mismatch{SnapshotsTruncated}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromStart},
		},
		"more snapshots than the commit recorded": {
			change: func(f *Facts) { f.Snapshots.End, f.Tail = 200, &snapshotlog.EmptySummary },
			want:   want{resume: committed, from: FromCommit},
		},
		"the snapshots were purged": {
			change: func(f *Facts) { f.Snapshots = wire.Span{Start: 100, End: 100} },
			want:   want{found: []Mismatch{SnapshotsEmptied}, fails: true},
		},
		"the snapshots were purged, and some written back": {
			change: func(f *Facts) { f.Snapshots, f.Scanned = wire.Span{Start: 100, End: 102}, seen(35, 38) },
			want:   want{found: []Mismatch{SnapshotsEmptied}, fails: true},
		},
		"the snapshots were purged, and some written back, to be resumed": {
			change:  func(f *Facts) { f.Snapshots, f.Scanned = wire.Span{Start: 100, End: 102}, seen(35, 38) },
			choices: map[Mismatch]Choice{SnapshotsEmptied: Resume},
			want:    want{found: []Mismatch{SnapshotsEmptied}, resume: offsets.Position{Offset: 35, Epoch: -1}, from: FromSnapshots},
		},
		"the log starts at the recorded end": {
			change: func(f *Facts) { f.Snapshots = wire.Span{Start: 100, End: 102} },
			want:   want{scan: true},
		},
		"only the commit's own snapshots are left": {
			change: func(f *Facts) { f.Snapshots, f.Scanned = wire.Span{Start: 100, End: 102}, seen(40, 38) },
			want:   want{resume: committed, from: FromCommit},
		},
		"the snapshot topic was recreated, and is longer": {
			change: func(f *Facts) { f.SnapshotID, f.Snapshots.End, f.Scanned = "another", 200, seen(40, 38) },
			want:   want{found: []Mismatch{SnapshotsTruncated}, fails: true},
		},
		"another snapshot topic may belong to another input": {
			change: func(f *Facts) { f.SnapshotID = "another" },
			want:   want{scan: true},
		},
		"the snapshot topic was recreated, and brokers without topic ids": {
			change: func(f *Facts) { f.SnapshotID = "" },
			want:   want{resume: committed, from: FromCommit},
		},
		"the snapshot topic was recreated, and held nothing before": {
			change: func(f *Facts) {
				f.SnapshotID, f.Snapshots, f.Committed = "another", wire.Span{}, ours(format.Metadata{Owner: "o", Input: "here", Snapshots: "kept"})
			},
			want: want{resume: committed, from: FromCommit},
		},
		"there never were any snapshots": {
			change: func(f *Facts) {
				f.Snapshots, f.Committed = wire.Span{}, ours(format.Metadata{End: 0, Input: "here"})
			},
			want: want{resume: committed, from: FromCommit},
		},

		"a source beyond the input": {
			change: func(f *Facts) { f.Scanned = seen(35, 60) },
			want:   want{found: []Mismatch{SourceAboveInput}, fails: true},
		},
		"a source from the deleted input does not prevent the rebuild": {
			change:  func(f *Facts) { f.InputID, f.Scanned = "there", seen(35, 60) },
			choices: map[Mismatch]Choice{InputRecreated: Rebuild},
			want:    want{found: []Mismatch{InputRecreated}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromStart, rebuild: true},
		},
		"the source is the input's last": {
			change: func(f *Facts) { f.Scanned = seen(35, 59) },
			want:   want{resume: committed, from: FromCommit},
		},
		"a source of 0 proves nothing": {
			change: func(f *Facts) { f.InputLog, f.Committed.Offset, f.Scanned = wire.Span{}, 0, seen(0, 0) },
			want:   want{resume: offsets.Position{Offset: 0, Epoch: 7}, from: FromCommit},
		},
		"a source beyond the input is looked for, to rebuild": {
			choices: map[Mismatch]Choice{SourceAboveInput: Rebuild},
			want:    want{scan: true},
		},
		"only this partition is refused": {
			change:  func(f *Facts) { f.Snapshots.End = 99 },
			choices: map[Mismatch]Choice{SnapshotsTruncated: Refuse},
			want:    want{found: []Mismatch{SnapshotsTruncated}, fails: true, refused: true},
		},
		"failing comes before refusing": {
			change:  func(f *Facts) { f.InputID, f.Snapshots.End = "there", 99 },
			choices: map[Mismatch]Choice{SnapshotsTruncated: Refuse},
			want:    want{found: []Mismatch{InputRecreated, SnapshotsTruncated}, fails: true},
		},
		"a source beyond the input is looked for, to refuse the partition": {
			choices: map[Mismatch]Choice{SourceAboveInput: Refuse},
			want:    want{scan: true},
		},
		"an unfinished repartition overrides the choice": {
			change: func(f *Facts) {
				m, _ := format.ParseMetadata(f.Committed.Metadata)
				f.Committed.Metadata = m.RepartitionLock(4)
			},
			choices: map[Mismatch]Choice{SnapshotsTruncated: Accept},
			want:    want{found: []Mismatch{SnapshotsTruncated}, fails: true, instead: map[Mismatch]Choice{SnapshotsTruncated: Fail}},
		},
		"Rebuild takes precedence over Resume and Accept": {
			change:  func(f *Facts) { f.InputID, f.Snapshots.End, f.Scanned = "there", 99, seen(35, 70) },
			choices: map[Mismatch]Choice{InputRecreated: Accept, SnapshotsTruncated: Resume, SourceAboveInput: Rebuild},
			want:    want{found: []Mismatch{InputRecreated, SnapshotsTruncated, SourceAboveInput}, resume: offsets.Position{Offset: 10, Epoch: -1}, from: FromStart, rebuild: true},
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := consistentFacts()
			if c.change != nil {
				c.change(&f)
			}
			choice := withDefaults(c.choices)
			got := Decide(f, choice)
			require.Equal(t, c.want.scan, got.NeedScan)
			var found []Mismatch
			for _, f := range got.Findings {
				found = append(found, f.Mismatch)
				if instead, given := c.want.instead[f.Mismatch]; given {
					require.Equal(t, instead, f.Choice)
				} else {
					require.Equal(t, choice(f.Mismatch), f.Choice)
				}
				require.Equal(t, "orders", f.Topic)
				require.EqualValues(t, 3, f.Partition)
			}
			require.Equal(t, c.want.found, found)
			if c.want.fails {
				require.NotEqual(t, Proceed, got.Outcome)
				require.Equal(t, c.want.refused, got.Outcome == Refused)
				return
			}
			require.Equal(t, Proceed, got.Outcome)
			if !c.want.scan {
				require.Equal(t, []offsets.Position{c.want.resume}, got.Resume)
				require.Equal(t, c.want.from, got.From)
				require.Equal(t, c.want.rebuild, got.Rebuild)
			}
		})
	}
}

// secondaryMetadata returns the metadata of a secondary input's commit that records no end of the snapshot log.
func secondaryMetadata(inputID string) string {
	return format.Metadata{End: math.MaxInt64, Input: inputID, Primary: "orders", PrimaryEnd: 100}.String()
}

func TestDecideWithASecondaryInput(t *testing.T) {
	tool := wire.Commit{Offset: 5, Epoch: -1}
	none := wire.Commit{Offset: -1, Epoch: -1}
	primary := func(secondary ...string) wire.Commit {
		return wire.Commit{Offset: 40, Epoch: 7, Metadata: format.Metadata{End: 100, Owner: "o", Input: "here", Snapshots: "kept", Secondary: secondary}.String()}
	}
	withID := func(id string) wire.Commit {
		return wire.Commit{Offset: 40, Epoch: 7, Metadata: format.Metadata{End: 100, Owner: "o", Input: "here", Snapshots: "kept", Secondary: []string{"a", "profiles"}, SecondaryIDs: []string{"x", id}}.String()}
	}
	seen := func(secondary map[string]int64) *snapshotlog.Summary {
		return &snapshotlog.Summary{Records: 5, Committable: 30, Source: 35, InputID: "here", Secondary: secondary}
	}
	for name, c := range map[string]struct {
		primary, secondary wire.Commit
		id                 string
		scanned            *snapshotlog.Summary
		choices            map[Mismatch]Choice
		scan               bool
		found              []Mismatch // mismatches of the secondary input
		resume             []offsets.Position
	}{
		"consistent":                    {primary: primary("profiles"), secondary: wire.Commit{Offset: 8, Epoch: 1, Metadata: secondaryMetadata("there")}, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: 8, Epoch: 1}}},
		"it is new":                     {primary: primary(), secondary: none, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: -1, Epoch: -1}}},
		"it is new, beside another one": {primary: primary("other"), secondary: none, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: -1, Epoch: -1}}},
		"it is new, with an offset that a tool has set": {primary: primary(), secondary: tool, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: 5, Epoch: -1}}},
		"its offset is gone":                            {primary: primary("profiles"), secondary: none, scan: true},
		"its offset is gone, and the snapshots have it": {primary: primary("profiles"), secondary: none, scanned: seen(map[string]int64{"profiles": 9}),
			found: []Mismatch{OffsetMissing}, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: 9, Epoch: -1}}},
		"a tool has set it ahead": {primary: primary("profiles"), secondary: wire.Commit{Offset: 11, Epoch: -1}, scanned: seen(map[string]int64{"profiles": 9}),
			choices: map[Mismatch]Choice{OffsetAhead: Accept}, found: []Mismatch{OffsetAhead}, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: 11, Epoch: -1}}},
		"a tool has set it back": {primary: primary("profiles"), secondary: tool, scanned: seen(map[string]int64{"profiles": 9}),
			found: []Mismatch{OffsetBehind}, resume: []offsets.Position{{Offset: 40, Epoch: 7}, {Offset: 5, Epoch: -1}}},
		"it was recreated": {primary: primary("profiles"), secondary: wire.Commit{Offset: 8, Epoch: 1, Metadata: secondaryMetadata("gone")},
			choices: map[Mismatch]Choice{InputRecreated: Rebuild}, found: []Mismatch{InputRecreated}, resume: []offsets.Position{{Offset: 10, Epoch: -1}, {Offset: 2, Epoch: -1}}},
		"it was recreated, and its offsets were deleted": {primary: withID("gone"), secondary: none,
			choices: map[Mismatch]Choice{InputRecreated: Rebuild}, found: []Mismatch{InputRecreated}, resume: []offsets.Position{{Offset: 10, Epoch: -1}, {Offset: 2, Epoch: -1}}},
		"it is the same, and its offsets are gone": {primary: withID("there"), secondary: none, scan: true},
		"its log ends early": {primary: primary("profiles"), secondary: wire.Commit{Offset: 80, Epoch: 1, Metadata: secondaryMetadata("there")},
			choices: map[Mismatch]Choice{OffsetAboveInput: Rebuild}, found: []Mismatch{OffsetAboveInput}, resume: []offsets.Position{{Offset: 10, Epoch: -1}, {Offset: 2, Epoch: -1}}},
		"the group has lost all offsets": {primary: none, secondary: none, scanned: seen(map[string]int64{"profiles": 9}),
			found: []Mismatch{OffsetMissing}, resume: []offsets.Position{{Offset: 30, Epoch: -1}, {Offset: 9, Epoch: -1}}},
		"the group has lost all offsets before it was added": {primary: none, secondary: none, scanned: seen(nil), resume: []offsets.Position{{Offset: 30, Epoch: -1}, {Offset: -1, Epoch: -1}}},
	} {
		t.Run(name, func(t *testing.T) {
			f := consistentFacts()
			f.Committed, f.Scanned = c.primary, c.scanned
			f.Secondary = []InputFacts{{Input: "profiles", Committed: c.secondary, InputID: "there", InputLog: wire.Span{Start: 2, End: 20}}}
			choice := withDefaults(c.choices)
			got := Decide(f, choice)
			require.Equal(t, c.scan, got.NeedScan)
			var found []Mismatch
			for _, f := range got.Findings {
				if f.Topic == "profiles" {
					found = append(found, f.Mismatch)
				}
			}
			require.Equal(t, c.found, found)
			require.Equal(t, Proceed, got.Outcome)
			require.Equal(t, c.resume, got.Resume)
		})
	}
}

// A log without snapshots below the recorded end proves no loss: all keys may have been deleted, and their
// tombstones may have expired. Only its start shows a purge.
func TestASecondaryCommitRevealsAPurgeButNotAnEmptyState(t *testing.T) {
	for logStart, want := range map[int64][]Mismatch{0: {OffsetMissing}, 99: {OffsetMissing}, 100: {OffsetMissing, SnapshotsEmptied}} {
		f := consistentFacts()
		f.Committed, f.Snapshots.Start, f.Scanned = wire.Commit{Offset: -1, Epoch: -1}, logStart, new(snapshotlog.EmptySummary)
		metadata := format.Metadata{End: 100, Snapshots: "kept"}.ForSecondary("orders", "there", 0)
		f.Secondary = []InputFacts{{Input: "profiles", InputID: "there", InputLog: wire.Span{Start: 2, End: 20},
			Committed: wire.Commit{Offset: 8, Epoch: 1, Metadata: metadata.String()}}}
		var found []Mismatch
		for _, finding := range Decide(f, func(Mismatch) Choice { return Fail }).Findings {
			found = append(found, finding.Mismatch)
		}
		require.Equal(t, want, found, "log start %d", logStart)
	}
}

func TestResumeDoesNotPromiseEventsThatRetentionHasDeleted(t *testing.T) {
	for _, lost := range []Mismatch{SnapshotsEmptied, SnapshotsTruncated} {
		finding := Finding{Mismatch: lost, Committable: -1}
		require.Contains(t, finding.Effect(Resume), "no event is skipped")

		finding.InputStart = 10
		require.Contains(t, finding.Effect(Resume), "state from older events is lost")
	}
}

// Under ProcessAtomically, the offset in a snapshot's checkpoint can be behind the events that the snapshots contain.
func TestDeletedEventsMayBeInTheSnapshotsIfTheGroupsOffsetIsLost(t *testing.T) {
	finding := Finding{Mismatch: OffsetBelowInput, Committed: 4, InputStart: 5, InputEnd: 5, Source: 3}
	require.NotContains(t, finding.evidence(), "count twice")

	finding.Source = 4
	require.Contains(t, finding.evidence(), "a snapshot contains the event at offset 4")
}

func TestAResetResumesOnlyFromSnapshotsThatCoverThisInput(t *testing.T) {
	for name, c := range map[string]struct {
		snapshots snapshotlog.Summary
		resume    int64
	}{
		"the same input":         {snapshotlog.Summary{Records: 5, Committable: 50, Source: 49, InputID: "here"}, 50},
		"a recreated input":      {snapshotlog.Summary{Records: 5, Committable: 50, Source: 49, InputID: "gone"}, 20},
		"a truncated input":      {snapshotlog.Summary{Records: 5, Committable: 70, Source: 69, InputID: "here"}, 20},
		"snapshots of an import": {snapshotlog.Summary{Records: 5, Committable: -1, Source: -1}, 20},
	} {
		facts := consistentFacts()
		facts.Committed = wire.Commit{Offset: 20, Epoch: -1}
		facts.Scanned = &c.snapshots
		facts.ResumesAfterReset = true

		plan := Decide(facts, withDefaults(map[Mismatch]Choice{InputRecreated: Accept, SourceAboveInput: Accept}))
		require.Equal(t, Proceed, plan.Outcome, name)
		require.Equal(t, c.resume, plan.Resume[0].Offset, name)
	}
}
