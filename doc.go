// Package persistence stores the state of a Kafka stream processor in a compacted
// topic, with fencing: a consumer that has lost a partition cannot overwrite that
// partition's state. It is built on franz-go.
//
// A consumer group decides which member reads a partition, but not which member
// may write its state. A zombie, such as a process that was paused during a
// rebalance, can overwrite new state with old state. The next owner then loads the
// old state, resumes from the newer offset, and silently loses the events in
// between. This package prevents that by committing state, outputs and input offsets
// in one Kafka transaction that the brokers accept only from the current owner.
//
// This documentation uses the following terms. docs/start/concepts.md and docs/reference/glossary.md define the
// others.
//
//   - A snapshot is the state of one key, stored as one record.
//   - An event is an input record. To fold an event is to apply it to the state of its key.
//   - An ownership is one uninterrupted period in which a member holds a partition.
//   - A takeover starts an ownership. It fences the previous owner, which means that the brokers reject that
//     owner's writes from then on.
//
// # Write and Recover
//
// A [Module] is one member of a consumer group. Create it with [New], run it with [Module.ProcessSequentially], and
// shut it down with [Module.Close]. For each record, [Module.Recover] returns the state of the record's key, and
// [Module.Write] replaces it. If the function returns nil, everything that it has written commits exactly once:
//
//	err := module.ProcessSequentially(ctx, func(record *kgo.Record) error {
//		state, _, err := module.Recover(record.Context, record.Key)
//		if err != nil {
//			return err
//		}
//		return module.Write(record.Context, state.Update(record, fold(state.Value, record)))
//	})
//
// [github.com/kafkafence/persistence/examples/counter] is a whole program, and runs without
// a broker.
//
// The records of a partition are processed one after another, as in a plain for loop, and partitions run concurrently.
// The writes of many records share a transaction, which is called a group commit. [Module.DeadLetter] sets a bad record aside.
//
// [Module.Emit] writes output records in the same transaction. [Module.State] declares a typed value for each key, whose deadline
// gives a TTL or a timeout; see docs/loop/states.md. [Module.Scan] visits the partition's states, [Module.OnTick] runs a
// function periodically, and [Module.Get] reads a state from outside the loop.
//
// # Three ways to run
//
//   - [Module.ProcessSequentially] is for almost every program.
//   - [Module.ProcessAtomically] gives the same results with concurrent calls, for a function that waits for another service.
//   - [Module.Run] calls a [Handler] for each ownership. It is for your own goroutines and batches, or to act after the commit.
//
// The first two are the atomic loops: Write returns immediately, and the writes of a call commit together after the function
// has returned. Under Run, Write blocks until its group commit, which concurrent writes share. See docs/loop/run.md.
//
// For a consume-transform-produce service without state, see [Stateless].
//
// # Which types you need
//
// Most programs need only [Module], [Option] and [Snapshot]. The other types serve specific tasks:
//
//   - Writing a handler per partition: [Handler], [Partition] and [Batch].
//   - Handling errors: [WriteError], [SubmitError], [RefusedError], [UnflushedError], [RecoveryStalledError]
//     and [HandlerStuckError], and sentinel errors such as [ErrNotOwned].
//   - Tuning a service: [Sharing] and [StuckChoice], which are arguments of options.
//   - Serving probes and dashboards: [Health] and [Lag]. Health leads to the details, such as
//     [PartitionHealth], [Stage], [StallInfo], [OutageInfo], [EventTimeHealth] and [StoreHealth].
//   - Exporting metrics and traces: [Trace] and the arguments of its hooks, such as [TakeoverInfo],
//     [RecoveryInfo] and [TransactionInfo].
//   - Routing a query to the member that owns its key: [Location].
//   - Troubleshooting and repairing a service: [Mismatch], [MismatchError] and [Choice] if offsets and snapshots
//     disagree, and [Diagnosis] and [Condition] if a partition cannot be read.
//
// # Packages that build on this one
//
//   - [github.com/kafkafence/persistence/flow] calls a function per key, with typed state
//     and timers.
//   - [github.com/kafkafence/persistence/stream] runs jobs of typed maps, folds, windows
//     and joins, and creates the topics between them.
//   - [github.com/kafkafence/persistence/postgres] writes records to PostgreSQL tables, and
//     relays an outbox table to Kafka.
//
// # Guarantees
//
//   - Under an atomic loop, the states and outputs are those of calling the function once for
//     each record of a partition, in order.
//   - Under an atomic loop, the writes of a call commit together and at most once, and only if the
//     function returns nil. If they do not commit, the record is redelivered.
//   - Under Run, a Write or Apply that returns nil has committed.
//   - Every later recovery reads a committed snapshot, until a newer snapshot of the same key
//     replaces it.
//   - If a write fails without [ErrUnknownOutcome], no recovery or read_committed
//     consumer ever sees it. With ErrUnknownOutcome, it may have committed.
//   - No write of an ownership commits after the partition has been released, except
//     a write whose commit was already in flight. That transaction is completed or
//     aborted before the next owner reads anything.
//   - A batch and the input offsets that it carries become visible to read_committed consumers
//     together or not at all.
//   - If the writes of a call fail to commit, its ownership commits nothing more, and the record is redelivered
//     to the next owner.
//   - The committed offset never passes an event that is not marked as processed, either by
//     your code or by the loop that has called it.
//   - Recovery delivers all committed state or fails with an explanation; see
//     [RecoveryStalledError] and [Diagnosis].
//   - A transient fault of the cluster does not end the module; see [OutageTimeout].
//   - A takeover detects a committed offset that is inconsistent with the snapshots
//     or the input, and handles it as set with [OnMismatch].
//
// These guarantees hold if:
//
//   - no other program commits the group's offsets for the inputs;
//   - no other service uses the same [TransactionalIDPrefix];
//   - the snapshot topic is compacted, loses no records to retention or
//     DeleteRecords, and is replicated so that acknowledged records survive;
//   - consumers of the outputs use read_committed.
package persistence
