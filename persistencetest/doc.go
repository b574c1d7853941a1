// Package persistencetest helps unit test services built on persistence, flow or stream.
// It runs them on an in-process Kafka cluster in virtual time, so tests need no
// broker and do not wait for timeouts.
//
// [Check] injects crashes, rebalances, zombie owners and failed writes, and verifies
// exactly-once processing by comparing state and outputs with a run without faults:
//
//	func TestMyService(t *testing.T) {
//		persistencetest.Check(t, persistencetest.Service{
//			Run:     run, // func(ctx context.Context, opts ...persistence.Option) error
//			Events:  events,
//			Outputs: []string{"discounts"},
//		})
//	}
//
// A flow passes if its only effects are its state and the records that it emits. So does a function under
// Module.ProcessSequentially or Module.ProcessAtomically, whichever states it reads and writes. A handler under Module.Run
// passes if it writes an event's states and outputs in one batch, and skips events that their key's snapshot already contains.
//
// The scenarios detect code that bypasses those mechanisms: outputs sent by a separate producer, state kept
// in a variable across rebalances, events that are folded twice, and an event that is marked as processed
// (with Advance or Done) before its write has committed. Check also fails a service that writes nothing, or
// stores every state as "{}".
//
// For a service that uses Module.ProcessSequentially or Module.ProcessAtomically, Check also crashes members between
// your function's last write and its return.
//
// The service sees its own topic names: each event goes to the input that its Topic
// names, so a join needs no further setup. To check writes to another system, use a
// fake of it and set Service.External.
//
// A service with persistence.LocalStore needs no changes. Each member gets a store in
// memory instead, whose contents pass to the next member after a stop or crash.
//
// A job of package stream needs no changes either: pass its Run method. Check discovers the job's steps and
// injects the faults into them in turn. It compares the state of all steps, the late records, the dead
// letters, and the final rows of tables.
//
// To assert specific results or write your own scenario, use [Bubble]. It provides a [Cluster] on which the
// test produces events and starts, stops and crashes members. time.Sleep advances the virtual clock. While a
// member runs, each virtual hour costs about one second of CPU time. The cost is several seconds for a job
// with live input and an IdleTimeout, and about a minute for a job with stream.Source.ArrivalTime.
//
// # Limits
//
// Check needs a deterministic service: state and outputs must depend only on the
// events, not on when they are processed. It runs the service twice to verify that.
// If the service has wall-clock timers, or ticks that are due after the last event, set Service.Rest.
//
// The scenarios pause between events, often for ten seconds or more. An IdleTimeout that expires during a pause
// makes the next events late, so test with a timeout of a minute or more.
//
// Check adds events while the service runs, so it refuses a bounded job. Check the job
// without Bounded, or use [Bubble] and produce all events before Start.
//
// If a service emits events to its own inputs, they interleave with the other events differently in each run.
// The service's results must not depend on this order, or on the offsets in these inputs.
//
// Virtual time cannot advance while a goroutine waits on a real network, so [Run]
// must not open listeners or use HTTP clients. Start them in main. If health probes
// or interactive queries need the module, let Run pass it to a callback that does
// nothing in tests.
//
// The options passed to Run replace kgo.ProducerBatchCompression with snappy, kgo's
// default, because kgo's zstd decoder cannot be used in virtual time.
package persistencetest
