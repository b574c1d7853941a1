// Package flow turns a per-key function into a stateful Kafka stream processor
// with exactly-once semantics (EOS): state, output records and the input offset
// commit atomically.
//
// A [Spec] defines a fold: the function that applies one event, an input record, to
// the state of its key. A [Flow] runs it on a [persistence.Module], which handles
// rebalances, recovery and zombie fencing. A [TestDriver] unit tests a Spec without
// Kafka, and package persistencetest tests a whole service under faults.
// docs/start/getting-started.md builds a complete service. docs/start/concepts.md
// and docs/reference/glossary.md define the terms.
//
// # Guarantees
//
// Each event affects the committed state exactly once. A snapshot stores the offset
// of the last event that it includes, and events at or below that offset are
// deduplicated. After a crash, uncommitted events are folded again from the
// committed state. Outputs commit in the same transaction as the snapshot, so
// read_committed consumers see each output once. The committed input offset never
// passes an event whose effects are not persisted.
//
// A failed transaction is retried with the same content. If the partition is lost,
// its in-memory state is discarded and the next owner recovers the committed state.
// Application code never has to roll back state.
//
// Side effects outside Kafka are not part of the transaction, and a fold may run
// more than once for the same event. Use [Key.EventID] as an idempotency key.
//
// # Concurrency and ordering
//
// Keys are processed concurrently, up to Spec.Workers at a time; order is preserved
// per key. A slow fold delays its key, ticks and the committed offset. Under an
// event-time clock, it also delays the later outputs of the partition's other keys,
// for up to about five seconds. The partition pauses once Spec.MaxInFlight events or
// 32 MiB are queued behind the fold, or while slow folds use all workers that it may have.
// A slow codec or local store delays the commits or reads of its own partition.
//
// A stuck fold is reported as a stall, and keeps its partition. One that exceeds the
// optional [persistence.HandlerTimeout] stops counting against Spec.Workers.
//
// # Error handling
//
// By default, an error or panic in a fold stops the service. Spec.Poison can retry
// the event, or send a poison pill to a dead letter queue (DLQ); see [DeadLetters].
//
// # Reprocessing
//
// Resetting the group's offsets does not change the state, because the replayed
// events are deduplicated. Only outputs that no snapshot accounts for are produced
// again: those emitted with [Key.Unchanged], and the dead-letter records of events
// whose key is missing or too large to write.
//
// To fold the events again, rebuild the state as described in docs/operate/runbooks.md.
//
// # Timers, TTL and ticks
//
// [Key.SetTimer] schedules a call of Spec.Timer for one key. [Key.ExpireAt] gives a
// key a time to live (TTL). Spec.Tick runs periodically over all keys of a partition.
// Their changes and outputs commit exactly once, like those of an event. Each tick
// commits in one transaction, before any further event is folded.
//
// Timers are stored in the key's snapshot and survive restarts and rebalances.
// Spec.Clock selects wall-clock time (processing time) or event time. Due timers
// and events are interleaved, so neither starves the other.
//
// # Event time and windows
//
// With [WatermarkClock], lateness and timers depend only on the input logs, and not on
// restarts or fetch order; Spec.IdleTimeout and Spec.MaxClockSkew describe the
// exceptions. Spec.Timestamp extracts the time from an event, and [Rekey]
// carries it through a repartition topic. Package window builds tumbling, hopping and
// session windows, windowed joins and deduplication on that clock.
// docs/guides/time.md says what each kind of step waits for.
//
// # Outputs in time order
//
// Under an event-time clock, a partition writes its outputs in the order of the events and timers that caused them, whatever their
// keys. A flow with a single partition in time order therefore needs no link, if it sets each output's Timestamp to [Key.EventTime].
// The next flow's grace period must still cover results that are older than their cause, such as a join's unmatched events.
//
// The flow gives up that order, and logs it, if a slow call has delayed other keys for about five seconds or for HandlerTimeout, or if overlapping calls
// emit over 128 MiB. If the brokers reject a record, other keys' uncommitted events with outputs are folded again too. Without the
// rejected event, a key can then emit where it did not before, at a time before committed outputs; the flow logs that as well.
// After a crash, a tick can emit at an earlier time than the last output, until the replay has caught up.
//
// The log warns of an output whose timestamp has used 90% of its topic's retention. Without the ACL DescribeConfigs on the topic, the flow assumes 7 days.
//
// # Backlogs
//
// Events that are read beyond the watermark take up state. Under WatermarkClock, and in a transform with links, a member therefore
// pauses an input that is ahead of its other inputs in event time. That changes no result, and is not a stall. An input may lead by
// twice Spec.MaxInFlight records, but by at least 1,000 and at most 50,000, or by 32 MiB.
//
// Progress comes first, so state can still grow. No input is paused while the slowest has not gained on the wall clock for 3 s, or would
// need over 30 s to catch up. An input with live traffic is not paused either.
//
// Each member compares only its own partitions, so a receiver's state grows with the distance between the sender's fastest and
// slowest member. To bound it, run the senders of a long backlog on one member, or give the receiver a local store.
//
// # Collections
//
// A state is written as a whole. For a key with many items, use a [Map]: only its
// changed entries are written.
//
// # Memory and backpressure
//
// By default, all state of the assigned partitions is held in memory, encoded until it
// is first used. Deleted keys are remembered while their events could be redelivered.
// A key takes about as much memory as in a Go map, plus some tens of bytes if it has
// a timer; docs/reference/performance.md has measurements. Uncommitted changes take additional
// memory, potentially for every key if Spec.Persist delays writes.
//
// With [persistence.LocalStore], memory holds only the recently used keys and the
// earliest timers, within the store's budget. Other keys are read from the store and
// decoded when they are needed, so only what the codec encodes outlasts a fold. A
// changed key is written before it is evicted, whatever Spec.Persist says.
//
// Spec.MaxInFlight limits the events that are polled but not yet folded. Folds also
// wait for a commit when a partition's uncommitted outputs, together with the events
// retained for rollback, reach about 64 MiB. Both limits fall when the member runs short
// of its [persistence.MemoryBudget].
//
// # Joins
//
// A module can consume several co-partitioned topics. Their events are merged by
// timestamp and share one state per key. Spec.Folds sets a fold for each topic.
// docs/flows/joins.md describes the limits of that order, and how to rekey events.
//
// # Interactive queries and lookup tables
//
// [Flow.Get] returns a key's committed state on the member that owns the key. With
// package answers, any instance can serve that query over HTTP. A [View] is a
// read-only copy of a compacted topic, such as another service's snapshots, that
// folds can use for lookups.
//
// # Stateless processing
//
// [Transform] runs a consume-transform-produce loop exactly once and in order,
// without a snapshot topic.
package flow
