// Package engine runs the flows of package flow, which documents the behavior that users see.
//
// A [Flow] has one driver for each partition that it owns. The driver does the I/O, and leaves the decisions to package scheduler.
// docs/internals/engine.md follows one event from its poll to its commit.
//
//   - driver.go takes a partition over and runs its loop. commit.go writes a transaction, and pace.go decides when.
//   - links.go, tick.go, timerhold.go, bounded.go, backfill.go, missingrows.go and storage*.go each connect one feature.
//   - query*.go answers queries, and monitoring.go reports.
//   - stepper.go replaces the loop for flow.TestDriver.
package engine
