// Package postgres connects Kafka and PostgreSQL 13 or later exactly once, in both directions.
//
// A [Sink] applies the events of Kafka topics to your tables. It stores its position in the same database transaction,
// and the database rejects a member that has lost the partition.
//
// [Enqueue] adds records to an outbox in your own database transaction, and a [Relay] publishes them.
//
// Both need the tables that [Migrate] creates, in the same database as yours. They wait for a database that is
// unavailable, and report that in [persistence.Module.Health]. They keep no session state, so they work through PgBouncer in
// transaction mode. docs/build/postgres.md covers grants, restores and failovers.
package postgres

import "errors"

// ErrMismatch means that a [Sink] or [Relay] has stopped because the database and Kafka disagree, and continuing could lose
// or repeat something. The error that wraps it gives the cause and the SQL statement that continues anyway.
var ErrMismatch = errors.New("the database and Kafka disagree")
