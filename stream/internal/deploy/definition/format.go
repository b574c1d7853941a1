package definition

import (
	"cmp"
	"fmt"
)

// Format is the format of a job's definition, links and state. 0 stands for none.
type Format int

const (
	// Format1 has one record for each event of a link, and stores the events that wait for their time.
	Format1 Format = 1
	// Format2 adds packs and ledgers. It reads all that Format1 has written.
	Format2 Format = 2

	// formatWithBackfills is stored in a definition that has had a backfill, so that the releases which would skip that refuse it.
	// The links and the state keep their format.
	formatWithBackfills Format = 3
	// formatWithAddedInputs is like formatWithBackfills, for the releases that would drop Definition.AddedInputs.
	formatWithAddedInputs Format = 4
	// formatWithComputedOutputs is like formatWithBackfills, for the releases that would drop the replays for Step.ComputedOutputs.
	formatWithComputedOutputs Format = 5
)

// OrNewest returns the format of a new job whose stream.Config.Format is f.
func (f Format) OrNewest() Format { return cmp.Or(f, Format2) }

// ChooseFormat returns the format to run with. had is the job's format so far, wanted is stream.Config.Format, and
// wasBounded says whether a bounded run has begun.
func ChooseFormat(had, wanted Format, wasBounded bool) (Format, error) {
	switch {
	case had == 0:
		return wanted.OrNewest(), nil
	case wanted == 0 || wanted == had:
		return had, nil
	case wanted < had:
		return 0, fmt.Errorf("Config.Format is %d, but the job has format %d and cannot return to an earlier one; "+
			"remove the setting, or run the job under a new name, which loses the history that the sources no longer have", wanted, had)
	case wasBounded: // its members do not check the definition at a takeover, so nothing would keep a paused one out
		return 0, fmt.Errorf("Config.Format is %d, but the bounded run began with format %d and cannot switch; "+
			"remove the setting, or run the job under a new name, which loses the history that the sources no longer have", wanted, had)
	}
	return wanted, nil
}
