// Package localcopy keeps local copies of a compacted topic's partitions in a store.DB.
//
// A Set follows the partitions that its member owns or stands by for, through internal/kafka/follow. A Lease
// gives one ownership read access to one copy. A Reader gives a view read access to all of them.
//
// # Invariants
//
//   - Only the read_committed log reader writes a copy, also on the owner. A copy therefore never holds
//     uncommitted data, and needs no cleanup after a crash.
//   - An open Lease loses no row when the log start rises. If that overtakes the reader, the reader stores the
//     owner's committed writes in place of the deleted records; see sink.go.
//   - A copy has every tombstone that its owner needs to skip replays, and few others; see tombstones.go.
//   - Rows, their indexes and the checkpoint that covers them change in one atomic write.
//   - A copy that follow.Check rejects, or that the store reports as damaged, is deleted and loaded
//     again. That ends every open Lease on it.
//   - A Lease serves reads only after its copy has been validated against the leader and has reached the
//     log's end. It keeps the owner's committed writes in an overlay until the reader has passed them.
package localcopy
