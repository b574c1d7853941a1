// Package differential tests package flow/window against Kafka Streams. Both get the same seeded events, one
// in flow.TestDriver and the other in its TopologyTestDriver, and must produce the same results. Each
// intended difference has a test of its own, and is listed in docs/migrate/from-kafka-streams.md or, if it is an
// edge case, in this directory's README.md.
//
// Sliding windows are also compared in a job's stream.TestDriver. Queries of expiring windows are compared with those of a
// window store, with the job on an in-process cluster.
//
// Two tests instead run a job and Kafka Streams on a real Kafka. One has three producers and default options. The other
// compares tables, and kills a member of the job.
//
// The tests need Java 25 and Maven. For a longer search, run
//
//	go test ./differential -seeds 2000
package differential
