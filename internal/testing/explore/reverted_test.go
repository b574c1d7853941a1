package explore

// revertedFixes restore faults between two features that a release had.
var revertedFixes = []fault{
	{"reverted: calls succeed after ErrNotOwned", []edit{
		{"internal/state/pollloop/tracker.go", "\t\tt.ownership.EndCalls()\n", ""},
	}, search{seed: 17, combined: true, match: `Module.Recover`, kind: "NOT FINAL"},
		trial{concerns: theFence, foundBy: "TestEveryCallFailsAfterErrNotOwned"}},
	{"reverted: a join with a store waits for events that it does not poll", []edit{
		{"internal/engine/scheduler/keycache/skipped.go", "type skippedOffsets struct {\n", "type skippedOffsets struct {\n\tinputs *keystate.Inputs\n"},
		{"internal/engine/scheduler/keycache/evict.go", "\t\tc.skipped.put(", "\t\tc.skipped.inputs = c.Store.Inputs\n\t\tc.skipped.put("},
		{"internal/engine/scheduler/keycache/skipped.go", "\tif o.lastEvent < s.before {\n", "\tif !o.Beyond(s.inputs, s.lastCommittedOffsets) {\n"},
		{"internal/engine/scheduler/keycache/skipped.go", "\t\tif o.lastEvent < before {\n", "\t\tif !o.Beyond(s.inputs, s.lastCommittedOffsets) {\n"},
		{"internal/engine/keystate/offsets.go", ") beyond(", ") Beyond("},
		{"internal/engine/keystate/store.go", ".beyond(", ".Beyond("},
	}, search{seed: 79, combined: true, match: `CacheBudget:1 .*[23] inputs, .API:flow`, kind: "HANG"}, trial{}},
	{"reverted: an owner continues on purged state", []edit{
		{"internal/state/localcopy/lease.go", "\t\tif l.isOpen && l.ended.Load() == nil {\n", "\t\tif l.isOpen && false {\n"},
		{"internal/state/commit/logend.go", "\tif err == nil && start >= end {\n", "\tif err == nil && start >= end && false {\n"},
	}, search{seed: 93, combined: true, match: purgeRunning, kind: "OUTPUT"},
		trial{concerns: theRecovery, foundBy: "TestAnOwnerStopsIfAllItsSnapshotsAreDeleted"}},
}
