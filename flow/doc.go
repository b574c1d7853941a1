// Package flow turns a per-key function into a stateful Kafka stream processor
// with exactly-once semantics (EOS): state, output records and the input offset
// commit atomically.
//
// A [Spec] defines a fold: the function that applies one event, an input record, to the state of its key. A
// [Flow] runs it on a [persistence.Module], which handles rebalances, recovery and zombie fencing. A
// [TestDriver] unit tests a Spec without Kafka, and package persistencetest tests a whole service under
// faults. docs/flows/first-flow.md builds a complete service. docs/start/concepts.md and
// docs/reference/glossary.md define the terms.
//
// A member is one instance of the service in its consumer group. A takeover is the process by which a member
// becomes the owner of a partition. A snapshot is the stored state of one key, in a compacted topic that
// serves as the changelog. A job is a topology built with package stream.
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
// Resetting the group's offsets does not change the state. Only two kinds of output
// are produced again, because no snapshot records their events: outputs emitted with
// [Key.Unchanged], and the dead letters of events whose key is missing or too large.
// To fold the events again, rebuild the state as described in docs/operate/runbooks.md.
//
// Side effects outside Kafka are not part of the transaction, and a fold may run
// more than once for the same event. Use [Key.EventID] as an idempotency key.
//
// # Concurrency and ordering
//
// Up to Spec.Workers keys are processed concurrently, and the events of each key are processed in order. With
// an event-time clock, a partition also writes its outputs in time order; see [Key.Emit]. For the effects of
// a slow fold, see Spec.Workers.
//
// # Error handling
//
// By default, an error or panic in a fold stops the service. Spec.Poison can retry
// the event, or send a poison pill to a dead letter queue (DLQ); see [DeadLetters].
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
// and events are interleaved, so neither starves the other. After downtime, recovered
// timers wait for the events that may cancel them; see [WallClock].
//
// # Event time and windows
//
// With [WatermarkClock], the input logs alone determine which events are late and when timers fire. Restarts
// and fetch order make no difference; for the exceptions, see Spec.IdleTimeout and Spec.MaxClockSkew.
// Spec.Timestamp extracts an event's time, and [Rekey] preserves that time through a repartition topic.
// Package window uses this clock to provide tumbling, hopping and session windows, windowed joins and
// deduplication. docs/guides/time.md explains when each kind of operation produces its results.
//
// # State and memory
//
// By default, all state of the assigned partitions is held in memory. See [Flow] for the memory usage, with
// and without [persistence.LocalStore]. Each snapshot contains a key's whole state, so if a key has many
// items, keep them in a [Map], which writes only the entries that changed.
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
