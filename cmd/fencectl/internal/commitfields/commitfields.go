// Package commitfields says what the operator's tools do with each field of format.Metadata. It does no I/O.
//
// Three commands replace a service's commits: repartition, reset-time and copy-state. They follow the table in this file. All other
// commands leave every field unchanged. A new command that replaces commits needs its own column.
//
// Kafka's own tools drop all fields when they set an offset. Only copy-state accepts the resulting commit.
package commitfields

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/format"
)

type rule struct {
	fields      string // in format.Metadata, separated by spaces
	storedNames string // in the encoded metadata, separated by spaces
	repartition repartitionRule
	reset       Reset
	copy        copyRule
}

var rules = []rule{
	// The commit and its topics.
	{"End Input Snapshots", "end logend in input snap", setByCommand, neverReset, notCopied},
	{"Markers NoMarkers", "markers nomarkers", dropped, neverReset, notCopied}, // the end that the command sets counts no unseen marker
	{"InputsFrom HasInputsFrom", "infrom", dropped, neverReset, notCopied},     // the commands have checked the whole log
	{"Offset HasOffset", "offset", dropped, neverReset, notCopied},             // only a job's source has it, and a time reset keeps the committed offset
	{"Owner Transaction", "own txn grown", setByCommand, neverReset, notCopied},
	{"Partitions", "partitions", setByCommand, neverReset, copied},
	{"InitialPartitions", "initial", dropped, neverReset, notCopied}, // the commands give each partition an offset
	{"Keys", "keys", dropped, neverReset, notCopied},                 // the next owner finds it out again
	{"Draining DrainEnd DrainEnds", "drain drainends", setByCommand, neverReset, notCopied},
	{"BacklogIn", "backlogin", setByCommand, neverReset, notCopied},
	{"Format JobFormat2", "format", merged(newestFormat), neverReset, notCopied},

	// The last owner. No takeover inherits these fields, and the commands fence the shared transactional ID first.
	{"Generation Since Address Shared Member Needs", "gen since addr shared member needs", dropped, neverReset, notCopied},

	// The partition's own logs, whose records do not move.
	{"Progress", "progress", merged(ownProgress), neverReset, notCopied},
	{"ProgressRoom", "room", merged(ownProgressRoom), neverReset, copied},
	{"Tombstones.Since Tombstones.From Tombstones.Counts", "tombstones deleted", merged(ownTombstones), neverReset, notCopied}, // the move adds its own
	{"Backlog", "backlog", merged(ownBacklog), neverReset, copiedIfInputStays},
	{"Former", "former", merged(ownFormerInputs), neverReset, copied},

	// Without a history, a local copy that has missed the command's deletions is restored.
	{"History", "history", dropped, WithStateCopy, notCopied},

	// What the keys have been through. These fields follow the keys to their new partitions.
	{"StreamTime Jump", "time jump", merged(latestStreamTime), WithStreamTime, copiedTime},
	{"QuietSince", "quiet", merged(shortestQuiet), WithStreamTime, notCopied}, // or the idle timeout would close the times that a reset opens
	{"ArrivalDelay", "delay", dropped, WithStreamTime, notCopied},             // it concerns the partition's own records, and the jump alone is a safe bound
	{"Watermark", "watermark", merged(latestWatermark), WithWatermark, copiedTime},
	{"Timers", "timers", merged(earliestTimerClock), neverReset, copied},
	{"Ticks", "ticks", merged(earliestTickClock), neverReset, copied},
	{"TimerBacklog TimerLagEnd", "timerbacklog timerlag", dropped, neverReset, notCopied}, // their offsets say nothing about another partition or input
	{"Grace.Period Grace.Closed Grace.Earlier", "grace", merged(strictestGrace), WithWatermark, copiedTime},
	{"Grace.KeptFrom", "kept", merged(latestKeptFrom), neverReset, notCopied},
	{"Grace.Expiry", "expiry", merged(latestExpiry), neverReset, notCopied},
	{"Backfill", "backfill revised", merged(restartedBackfill), neverReset, notCopied},
	{"RecoversKeys", "recover", merged(anyRecoversKeys), neverReset, copied},
	{"HasLinks", "links", merged(anyHasLinks), neverReset, notCopied},

	// Services whose state cannot move.
	{"Bounded", "bounded newest stage", refused(boundedRun), neverReset, notCopied},
	{"Secondary SecondaryIDs Primary PrimaryEnd", "further ids first firstend", refused(severalInputs), neverReset, notCopied},
	{"Missing", "missing listed returning", refused(missingRows), neverReset, notCopied},
	{"Rebuilding", "rebuilding", refused(unfinishedRebuild), neverReset, notCopied},
	{"Copy", "copy", refused(unfinishedCopy), neverReset, notCopied},
}

// Reset says when a time reset removes a field.
type Reset int

const (
	neverReset Reset = iota + 1
	// WithStreamTime applies if the stream time or the jump is in the future. The reset then stores a valid stream time.
	WithStreamTime
	// WithWatermark applies if the watermark is in the future. The reset then stores the grace period again.
	WithWatermark
	// WithStateCopy applies if the reset rewrites the partition's state.
	WithStateCopy
)

// Remove returns encoded metadata without the fields that have the given Reset. It keeps the fields of later releases.
func Remove(metadata string, reset Reset) string {
	kept := slices.DeleteFunc(strings.Split(metadata, ";"), func(field string) bool {
		r, isKnown := ruleOf(field)
		return isKnown && r.reset == reset
	})
	return strings.Join(kept, ";")
}

// CheckRepartition returns an error, which includes the remedy, if a repartition cannot keep all fields of the encoded metadata.
func CheckRepartition(metadata string) error {
	m, hasState := format.ParseMetadata(metadata)
	for _, r := range rules {
		if r.repartition.check == nil {
			continue
		}
		if err := r.repartition.check(m); err != nil {
			return err
		}
	}
	if !hasState {
		return nil
	}
	return checkKnown(metadata, "repartition")
}

// checkKnown returns an error if the library's metadata has a field without a rule. verb says what the command does to a service.
func checkKnown(metadata, verb string) error {
	_, fields, _ := strings.Cut(metadata, ";")
	for field := range strings.SplitSeq(fields, ";") {
		if _, isKnown := ruleOf(field); !isKnown {
			return fmt.Errorf("cannot %s a service whose commits have the unknown field %.64q, which would be lost: "+
				"use the fencectl of the service's release", verb, field)
		}
	}
	return nil
}

// Repartition returns the fields that a partition inherits in a repartition. The commits must have passed CheckRepartition.
// Repeating it on its own results changes nothing, so an interrupted repartition can resume.
func Repartition(from Commits) format.Metadata {
	var next format.Metadata
	for _, r := range rules {
		if r.repartition.merge != nil {
			r.repartition.merge(&next, from)
		}
	}
	return next
}

// ruleOf returns the rule for a field in the form NAME=VALUE.
func ruleOf(field string) (rule, bool) {
	name, _, _ := strings.Cut(field, "=")
	for _, r := range rules {
		if slices.Contains(strings.Fields(r.storedNames), name) {
			return r, true
		}
	}
	return rule{}, false
}
