package format

// Rule says what happens to a field in the three commands of fencectl that replace commits: repartition, copy-state and reset-time.
// Unless a flag says otherwise, repartition and copy-state drop the field, and reset-time keeps it.
type Rule uint

const (
	// Dropped is also the rule of the fields that a command sets itself.
	Dropped Rule = 0

	// Repartitioned fields are inherited from the commits before a repartition.
	Repartitioned Rule = 1 << iota

	// Copied fields are inherited by the commit of the new input.
	Copied
	// CopiedWithTime fields are copied unless the operator resets the event time.
	CopiedWithTime
	// CopiedIfInputStays fields have offsets of the input.
	CopiedIfInputStays

	// ResetWithStreamTime fields are removed if the stream time or the jump is in the future. The reset then stores a valid stream time.
	ResetWithStreamTime
	// ResetWithWatermark fields are removed if the watermark is in the future. The reset then stores the grace period again.
	ResetWithWatermark
	// ResetWithState fields are removed if the reset rewrites the partition's state.
	ResetWithState

	// ofBoundedRun marks the fields of a BoundedRun, which repartition and copy-state refuse.
	ofBoundedRun
)

// storedMetadata is Metadata with a place for each field of the encoded form.
type storedMetadata struct {
	Metadata

	// These replace End and Input after a sentinel has taken their fields.
	logEnd int64
	input  string

	// These belong to Grace and Bounded, which can be nil.
	keptFrom int64
	expiry   Expiry
	run      BoundedRun
}

// table lists the fields in the order in which they are written. Each row has the stored name, the place of the value, and the Rule.
// Writing, parsing and RuleOf all go through the table, so a new field needs only a row.
//
// It is a method and not a slice, because calls through a slice of functions would move the metadata of each commit to the heap.
func (s *storedMetadata) table(c *fieldCodec) {
	// The commit and its topics.
	c.offset("end", &s.End, Dropped)
	c.offset("logend", &s.logEnd, Dropped)
	c.optional("offset", &s.Offset, &s.HasOffset, Dropped) // a time reset keeps the committed offset
	c.optional("start", &s.Start, &s.HasStart, Dropped)
	c.text("own", &s.Owner, Dropped)
	c.text("txn", &s.Transaction, Dropped)
	c.text("in", &s.Input, Dropped)
	c.text("input", &s.input, Dropped)
	c.text("snap", &s.Snapshots, Dropped)
	c.optional("infrom", &s.InputsFrom, &s.HasInputsFrom, Dropped) // the commands have checked the whole log

	// The last owner. No takeover inherits these fields, and the commands fence the shared transactional ID first.
	c.count("gen", &s.Generation, parseCount, Dropped)
	c.number("since", &s.Since, Dropped)
	c.text("addr", &s.Address, Dropped)
	c.text("shared", &s.Shared, Dropped)

	// The other inputs.
	c.texts("further", &s.Secondary, Dropped)
	c.texts("ids", &s.SecondaryIDs, Dropped)
	c.texts("former", &s.Former, Repartitioned|Copied)
	c.text("first", &s.Primary, Dropped)
	c.number("firstend", &s.PrimaryEnd, Dropped)

	// Time. A reset removes "quiet", or the idle timeout would close the times that the reset opens.
	c.number("time", &s.StreamTime, Repartitioned|CopiedWithTime|ResetWithStreamTime)
	c.number("quiet", &s.QuietSince, Repartitioned|ResetWithStreamTime)
	c.number("jump", &s.Jump, Repartitioned|CopiedWithTime|ResetWithStreamTime)
	c.number("delay", &s.ArrivalDelay, ResetWithStreamTime) // it concerns the partition's own records, and the jump alone is a safe bound
	c.custom("backlog", &s.Backlog, s.Backlog != Backlog{}, Backlog.String, parseBacklog, Repartitioned|CopiedIfInputStays)
	c.number("watermark", &s.Watermark, Repartitioned|CopiedWithTime|ResetWithWatermark)

	// Timers. The offsets in "timerbacklog" and "timerlag" say nothing about another partition or input.
	c.custom("timers", &s.Timers, s.Timers.At > 0, TimerClock.encode, parseTimerClock, Repartitioned|Copied)
	c.custom("timerbacklog", &s.TimerBacklog, s.TimerBacklog.TakenAt > 0, TimerBacklog.encode, parseTimerBacklog, Dropped)
	c.number("timerlag", &s.TimerLagEnd, Dropped)
	c.custom("ticks", &s.Ticks, s.Ticks.Time > 0, TickClock.encode, parseTickClock, Repartitioned|Copied)

	// Late events.
	c.custom("grace", &s.Grace, s.Grace != nil, (*Grace).String, parseGrace, Repartitioned|CopiedWithTime|ResetWithWatermark)
	c.number("kept", &s.keptFrom, Repartitioned)
	c.custom("expiry", &s.expiry, s.expiry != Expiry{}, Expiry.String, parseExpiry, Repartitioned)

	// A job's step.
	c.custom("needs", &s.Needs, s.Needs.Kind != NeedsAll, TimeNeed.String, parseTimeNeed, Dropped)
	c.custom("missing", &s.Missing, s.Missing.Count > 0, MissingRows.String, parseMissingRows, Dropped)
	if c.follows(s.Missing.Count > 0) {
		c.flag("listed", &s.Missing.IsListed, Dropped)
		c.flag("returning", &s.Missing.MayReturn, Dropped)
		c.text("member", &s.Member, Dropped)
	}
	c.custom("backfill", &s.Backfill, s.Backfill != Backfill{}, Backfill.String, parseBackfill, Repartitioned)
	c.count("revised", &s.Backfill.Revised, parseCount, Repartitioned)

	// The partition's own logs.
	c.custom("tombstones", &s.Tombstones, s.Tombstones.Exist(), NeededTombstones.String, parseNeededTombstones, Repartitioned)
	if c.follows(s.Tombstones.Exist()) {
		counts := &s.Tombstones.Counts
		c.custom("deleted", counts, len(*counts) > 0, encodeTombstoneCounts, parseTombstoneCounts, Repartitioned)
	}
	c.text("history", &s.History, ResetWithState) // without it, a local copy that has missed the command's deletions is restored
	c.text("progress", &s.Progress, Repartitioned)
	c.count("room", &s.ProgressRoom, parseRoom, Repartitioned|Copied)
	c.number("markers", &s.Markers, Dropped) // the end that a command sets counts no unseen marker
	c.flag("nomarkers", &s.NoMarkers, Dropped)
	c.texts("states", &s.States, Repartitioned|Copied)
	c.texts("fields", &s.Fields, Repartitioned|Copied)
	c.flag("recover", &s.RecoversKeys, Repartitioned|Copied)

	// The placement of the states, and commands that move them.
	c.count("partitions", &s.Partitions, parseCount, Copied)
	c.count("initial", &s.InitialPartitions, parseCount, Dropped)                         // the commands give each partition an offset
	c.custom("keys", &s.Keys, s.Keys != KeysUnknown, KeyUse.encode, parseKeyUse, Dropped) // the next owner finds it out again
	c.optional("drain", &s.DrainEnd, &s.Draining, Dropped)
	c.numbers("drainends", &s.DrainEnds, Dropped)
	c.text("backlogin", &s.BacklogIn, Dropped)
	c.optional("backlogend", &s.BacklogEnd, &s.HasBacklogEnd, Dropped)
	c.flag("links", &s.HasLinks, Repartitioned)
	c.custom("copy", &s.Copy, s.Copy.Topic != "", StateCopy.encode, parseStateCopy, Dropped)
	c.flag("rebuilding", &s.Rebuilding, Dropped)

	// A bounded run.
	c.ends("bounded", &s.run.Ends, s.Bounded != nil, ofBoundedRun)
	c.number("newest", &s.run.Newest, ofBoundedRun)
	c.custom("stage", &s.run.Stage, s.run.Stage != Running, encodeNumber, parseNumber, ofBoundedRun)

	// Only the sentinel writes "format", and only RepartitionLock writes "grown".
	c.custom("format", &s.Format, false, encodeNumber, parseNumber, Repartitioned)
	c.reads(repartitionLockName, Dropped)
}

// RuleOf returns the rule for a field of encoded metadata, in the form NAME=VALUE.
func RuleOf(field string) (rule Rule, isKnown bool) {
	c := fieldCodec{mode: findingRule}
	c.parse(field, new(storedMetadata))
	return c.rules, c.fieldsRead > 0
}
