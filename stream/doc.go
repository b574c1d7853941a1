// Package stream builds typed jobs of several steps, whose results are exactly-once and the same in every replay.
//
// A [Job] reads topics with [From], transforms the events with [Stream.Filter], [Map], [TryMap], [FlatMap] and [Merge],
// and writes them with [Stream.To]. A step keeps state per key: group a stream with [By] or [ByRecordKey], and pass it to
// [Fold], [Count], [Aggregate], [Join] or [AsOf]. Each step is a flow with its own consumer group. The job creates the
// topics between them, and runs them as one service. docs/build/jobs.md is the manual page.
//
// # Your functions
//
// Functions must be deterministic and safe for concurrent use, and may be called again for the same event after a
// failure. They must not modify an event or what it points to, because other consumers of the stream see it too. A panic
// counts as an error.
//
// # Bad records
//
// A record that cannot be decoded, has an invalid time or makes a function fail stops the job, unless
// [Config.DeadLetters] is set, or the error matches [persistence.ErrTransient]. An event that comes too late for a step is
// written to the topic JOB.late; see [Source.Grace]. Both kinds of record say which steps and outputs have missed them, and
// "fencectl redrive" passes them only to those.
//
// # Testing
//
// A [TestDriver] runs a job without Kafka.
package stream
