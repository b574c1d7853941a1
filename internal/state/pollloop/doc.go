// Package pollloop serves programs that finish polled records one by one: with Module.ProcessSequentially,
// with Module.ProcessAtomically, or in a handler of Module.Run. A [Kind] says which of these drives a module.
// Flows track their records themselves.
//
// # ProcessSequentially
//
// To follow the README's program, read these files in order:
//
//	processor.go    a Processor serves the member, and gives each ownership a runner
//	runner.go       the runner polls, and leaves out the records that an earlier owner has finished
//	sequence.go     this runner makes one Call after another
//	call.go         a Call passes one record to the program's function
//	atomic.go       it collects the function's reads and writes in a workspace, which runner.go submits as one batch
//	lookup.go       Module.Recover finds the newest state of a key, in the ownership's table
//	snapshot.go     Snapshot.Update adds the record to the state's source offsets
//	writers.go      each write says which records its state contains
//	replay.go       a record that a state already contains takes no effect
//	tracker.go      a Tracker connects all this to one ownership
//
// Scans, ticks and queries add these files:
//
//	scan.go            Module.Scan looks up the keys of an ordered index
//	tick.go            a ticker follows the partition's time, and runs the ticks between two records
//	tick_schedule.go   which tick is next
//	tick_ends.go       how far the inputs reach at a time of the wall clock
//	tick_run.go        a large tick commits as one, or after a rehearsal in parts
//	query.go           Module.Get and Partition.Page read the committed states
//
// Named states add these:
//
//	named.go            a call reads and writes the values of its key
//	named_takeover.go   a renamed state is refused, and a dropped one is deleted
//	expiry.go           a due value gets a call of its own
//
// # The other two ways
//
//	concurrent_*.go   ProcessAtomically: a dispatcher runs the same calls ahead of their turn, and repeats the wrong ones
//	handler*.go       Run: the program finishes records itself, so replays and the order of each key are checked
//
// # Terms
//
// A state "contains" a record if the record's effect is already part of the state. A record's "own state" is
// the state whose key equals the record's key.
// The "progress list" is committed with an input's offset, and says which
// records above that offset an earlier owner has begun or finished; see package progress.
//
// The subfolders have the order, the parked writes, the cached state, the key index and the deadlines of such programs' calls.
package pollloop
