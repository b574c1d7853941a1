package commitfields

import (
	"errors"
	"fmt"
	"math"

	"github.com/kafkafence/persistence/internal/format"
)

// The errors for services whose state can never be copied. Their records can reveal them too.
var (
	ErrCopyOfJob = errors.New("cannot copy the state of a job's step, which depends on the job's definition and links: " +
		"run the job under a new name (docs/jobs/changes.md#starting-over), or on a mirror follow docs/operate/failover.md")
	ErrCopyOfChain = errors.New("cannot copy the state of a flow that writes or reads Links or a rekeyed topic, because it must agree with " +
		"the events in those topics: rebuild all services of the chain (docs/operate/runbooks.md#rebuild-a-partition)")
	ErrCopyOfRebuild = errors.New("cannot copy the state of a service whose rebuild has deleted only some snapshots: " +
		"start the service with its old topics to complete the rebuild")
)

// CheckCopy returns an error, which includes the remedy, if the encoded metadata belongs to state that cannot be copied.
func CheckCopy(metadata string) error {
	m, hasState := format.ParseMetadata(metadata)
	_, isRepartitioning := format.ParseRepartitionLock(metadata)
	switch {
	case !hasState && m.Owner != "":
		return errors.New("the group belongs to a Stateless service or a sink, which has no snapshots to copy: set a Stateless service's " +
			"offsets with kafka-consumer-groups.sh, or for a sink follow docs/operate/postgres.md#restores-and-failovers")
	case !hasState:
		return nil
	case m.JobFormat2:
		return ErrCopyOfJob
	case m.HasLinks:
		return ErrCopyOfChain
	case m.Rebuilding:
		return ErrCopyOfRebuild
	case m.BacklogIn != "":
		return fmt.Errorf("fencectl repartition has copied the backlog of an input to %s: pass that topic as --to-input, or repeat the copy "+
			"if it was interrupted. To return to the old input after the backlog is processed, first delete the group's offsets for it", m.BacklogIn)
	case isRepartitioning:
		return errors.New("cannot copy state that is only partly repartitioned: run fencectl repartition again")
	case m.Bounded != nil:
		return errors.New("cannot copy the state of a bounded run, whose ends belong to the old inputs: start a new run on the new inputs")
	}
	if err := m.CheckFormat(); err != nil {
		return err
	}
	return checkKnown(metadata, "copy")
}

// Copy returns the fields of the encoded metadata that a copy of the state inherits. Repeating it on its result changes nothing.
func Copy(metadata string, keepsTime, inputStays bool) format.Metadata {
	copied := format.Copied
	if keepsTime {
		copied |= format.CopiedWithTime
	}
	if inputStays {
		copied |= format.CopiedIfInputStays
	}

	kept := removeIf(metadata, func(rule format.Rule) bool { return rule&copied == 0 })
	m, _ := format.ParseMetadata(kept)
	return m
}

// IsDrainLock reports whether a commit only keeps the service out of an added partition while it drains the others. Such a partition has
// no state. first is the metadata of partition 0.
func IsDrainLock(metadata, first string) bool {
	oldCount, isLock := format.ParseRepartitionLock(metadata)
	m, _ := format.ParseMetadata(first)
	return isLock && m.Partitions == oldCount
}

// WithoutBacklogLock returns the metadata that a lock of fencectl repartition --to-input stands for. topic is the new input, or ""
// if the metadata is no such lock.
func WithoutBacklogLock(metadata string) (unlocked, topic string) {
	oldCount, isLock := format.ParseRepartitionLock(metadata)
	m, _ := format.ParseMetadata(metadata)
	if !isLock || m.BacklogIn == "" {
		return metadata, ""
	}

	topic = m.BacklogIn
	m.BacklogIn = ""
	m.Partitions = oldCount

	// The command has checked the whole snapshot log, and no member has written there since.
	m.End = 0
	m.InputsFrom, m.HasInputsFrom = math.MaxInt64, true
	return m.String(), topic
}
