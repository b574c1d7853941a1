// Package jobdriver runs a job in memory for stream.TestDriver. Each step runs in a test driver of the
// engine, and this package carries the records from step to step, as Kafka would.
package jobdriver
