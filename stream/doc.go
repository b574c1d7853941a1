// Package stream builds typed stream-processing jobs that have several steps and produce exactly-once results.
//
// A [Job] reads topics with [From], transforms the events with [Stream.Filter], [Map], [TryMap], [FlatMap] and
// [Merge], and writes them with [Stream.To]. To keep state per key, group a stream with [By] or [ByRecordKey],
// and pass it to [Fold], [Count], [Aggregate], [Join] or [AsOf].
//
// Each stateful operation adds a step to the job, and a source is a step too. Every step runs as a flow with
// its own consumer group. The job creates the internal topics between the steps, which are called links. A
// [Member] is one running instance of the job, and runs all steps together. To get started, read
// docs/jobs/first-job.md.
//
// A job produces the same results whether it processes live traffic, works through a backlog or replays its
// input. The exceptions are described below under Tables and Time, and at [Source.IdleTimeout],
// [Source.ArrivalTime], [Source.MaxClockSkew] and [AnyOrder].
//
// # Tables
//
// A [Table] holds the current value of each key, which is called its row. Tables need no time settings. Create
// a table with [FromTable], [Latest], [Total], [UpdatingCount] or [UpdatingAggregate], and derive other tables
// from it with [MapTable], [Regroup], [Top], [JoinTables] and [OuterJoinTables]. [Lookup] enriches events with
// a table's rows, and [Table.To] writes a table to a topic.
//
// Tables are eventually consistent. Once the job has caught up with its inputs, a table contains the rows that
// the equivalent SQL query would return. Until then, rows are updated independently of each other, so you may
// see intermediate results, such as a partial sum during the initial load. The intermediate results can differ
// in a replay.
//
// Stateful table operations suppress redundant updates: they do not emit a row whose value is unchanged, or a
// tombstone for a key that does not exist. They also clean up the state of deleted rows and empty groups.
// MapTable is stateless, so it may emit redundant updates and tombstones.
//
// A table cannot skip a change. If one of your functions fails on a row, the job therefore stops, even with
// [Config.DeadLetters]. [Table.Rows] describes the exception.
//
// # Your functions
//
// The functions that you pass to a job must be deterministic and safe for concurrent use. After a failure, they
// may be called again for the same event. They must not modify an event or anything it points to, because the
// stream's other consumers share the event. A panic is treated as an error.
//
// # Time
//
// Steps measure progress in event time. Each source partition's time is the highest event time read from the
// partition so far. A step's event time, also called its watermark, is the lowest time among its upstream
// partitions.
//
// Events can arrive out of order, so steps wait before they emit results. They wait for [Source.Wait], or for
// five seconds by default. docs/guides/time.md lists what each kind of step waits for.
//
// A delay never changes an event's time: either the event counts at its own time, or the step rejects the event
// as late. An event that is delayed beyond the wait is not necessarily late. It is late only if the step has
// already finalized a result that the event would change, or if the step no longer has the state to rule that
// out. For example, a window accepts the event as long as the window is open, and a fold without timers
// processes the event after the events that it has already folded. [Fold], [Count], [Join] and [AsOf] each
// document when an event is late. To make every event that is delayed beyond the wait late, use [Source.Grace]
// instead.
//
// The default wait also expires by the wall clock, so the same delayed event can be late in one run and count
// in another. If you set Wait or Grace, every replay gives the same results, unless a record was dated in the
// future or [Source.IdleTimeout] is set. docs/reference/guarantees.md lists the rarer exceptions.
//
// # Order
//
// A Fold, Aggregate or AsOf processes each key's events and timers in time order, except for events that are
// delayed beyond the wait. To do so, the step holds each event back until event time reaches the event.
// [AnyOrder] turns this off, and [Fold] describes one other exception.
//
// When times are equal, timers come first. Events follow in the order in which their steps and sources were
// merged. The results of one key stay in the order in which they were emitted, unless the step that emitted
// them has AnyOrder.
//
// # Bad records
//
// By default, the job stops if a record cannot be decoded, has an invalid time, or makes one of your functions
// fail. With [Config.DeadLetters], the job writes the record to the topic JOB.dead-letters and continues, and
// only the steps and outputs downstream of the failed operation miss the record. If a function's error matches
// [persistence.ErrTransient], the call is retried until it succeeds.
//
// An event that is late for a step is written to the topic JOB.late, even if a filter would have dropped the
// event. The outputs of stateless operations still receive the event.
//
// For each step and output that an event is routed to, the event therefore either takes effect or ends up in
// one of these two topics. Each record in these topics lists the steps and outputs that missed it, and
// "fencectl redrive" replays the record only to the listed steps and outputs. [Config.DeadLetters] explains
// when a step can still accept a replayed record.
//
// # Values
//
// With the default codec or [flow.JSON], a value passes through the job unchanged. If that is not possible, the
// event fails with an error that names the value's type and suggests a remedy.
//
// JSON cannot restore an interface or an unexported field, so a type that contains either cannot be passed
// between steps or used as state. The job refuses to start, with an error that names the field. Replace an
// interface with a concrete type, or with json.RawMessage for arbitrary JSON. Export an unexported field, or
// tag it `json:"-"` if its value does not need to be preserved. A source can still decode these types, as long
// as you Map the values to a different type before the next step.
//
// See [Source.Codec] and [Stream.WithCodec] for how unusual JSON and unusual types are handled. To group by
// keys from a schema registry or by Java's binary integers, use [ByDecodedKey], which also documents how
// outputs write these keys.
//
// # Testing
//
// A [TestDriver] runs a job without Kafka.
package stream
