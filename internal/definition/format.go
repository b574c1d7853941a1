package definition

// Format is the format of a job's definition, links and state. 0 stands for none.
type Format int

const (
	// Format1 has one record for each event of a link, and stores the events that wait for their time. A job that
	// finds it switches to Format2 before any step runs.
	Format1 Format = 1
	// Format2 adds packs and ledgers. It reads all that Format1 has written.
	Format2 Format = 2

	// formatWithBackfills is stored in a definition that has had a backfill, so that a reader without backfills refuses it.
	// The links and the state keep their format.
	formatWithBackfills Format = 3
	// formatWithAddedInputs is like formatWithBackfills, for a definition with AddedInputs.
	formatWithAddedInputs Format = 4
	// formatWithComputedOutputs is like formatWithBackfills, for a definition in which a step has ComputedOutputs.
	formatWithComputedOutputs Format = 5
)
