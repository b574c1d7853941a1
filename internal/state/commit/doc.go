// Package commit writes a partition's snapshots, outputs and input offsets in fenced Kafka
// transactions.
//
// Each ownership of a partition has a [Queue] of writes and a [GroupCommit], whose goroutine runs one
// transaction at a time. Writes that arrive while a transaction is in flight form the next batch. A
// single write is sent immediately unless Linger is set. Offsets that advance without a write are
// committed in the same way, at every CommitInterval and when the partition is released. When many
// partitions are busy, a [SharedCommitter] combines their transactions.
//
//	take the queued writes, up to the limits                   groupcommit.go
//	until the batch commits, fails permanently or times out    retry.go, deadlines.go
//	  replace the producer if it has failed                    replace.go
//	  use the partition's producer or a shared transaction     chooser.go
//	  read the generation, then check the ownership            fence.go
//	  with a new producer or generation, check the last committer
//	  TxnOffsetCommit, which stops a stale owner               transaction.go, metadata.go
//	    if the generation is rejected, resend with the next one
//	  with a new producer, confirm the last committer          fence.go
//	  Produce the snapshots and outputs                        records.go
//	  check that the snapshot log has lost nothing             logend.go
//	  EndTxn
//	    if that fails, find out whether it committed           resolve.go
//	complete every write
//
// Between two batches, the GroupCommit renews the tombstones whose events the committed offsets have not
// passed yet, so that they do not expire; see tombstones.go.
//
// A [Submitter] queues batches whose callers do not wait for the commit. It merges consecutive ones into one write, whose
// snapshots are a cut of the ownership's table.
//
// Offsets are sent before records. From transaction.version 2 on, producing first is several times slower,
// because the leader waits for the previous transaction's markers in steps of 20 ms, whereas an offset commit can be
// retried immediately. On a slow network, the records may be sent before the offset commit has its response; see overlap.go.
//
// # Invariants
//
//   - Every commit carries the member's current generation, and uses the partition's transactional ID
//     or a shared ID that the partition's commit metadata already names.
//   - Between a takeover and any commit of that ownership, no other ownership has committed.
//   - A transaction commits the offsets reached before it began, or those of its own batch.
//   - EndTxn commits only after the offsets and all records of the same transaction were accepted.
//   - A batch is retried only if it has certainly not committed.
//   - After a failure the producer is replaced before its next transaction, which ends the open one.
//   - Every write is completed exactly once.
//
// The subfolders have the parts of the commit metadata.
package commit
