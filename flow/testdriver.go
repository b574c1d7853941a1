package flow

import (
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/testdriver"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// TestDriver unit tests a [Spec] without Kafka, like the TopologyTestDriver of Kafka Streams. It runs
// the same engine as [Flow.Run], on one in-memory partition and a simulated clock. Folds, timers and
// ticks run on the caller's goroutine, and each method returns when their results are committed. A
// TestDriver needs no cleanup and is not safe for concurrent use.
//
// The driver commits every change immediately, regardless of Spec.Persist, and decodes the snapshot for the
// key's next call. If the codec drops data, the test therefore sees the loss immediately instead of only
// after a restart. [Retry] does not wait or advance the clock. Your code sees the simulated clock through
// [Key.Now].
//
// An error that would end Run, such as a [*FoldError] under [Stop], stops the driver. Send and
// Advance then return that error until a restart. The committed results remain readable.
//
// An error that wraps persistence.ErrTransient also stops the driver, whereas Run retries the call until it
// succeeds. The driver makes only the attempts that a [Retry] policy allows, and writes no dead letter.
type TestDriver[S any] struct {
	_ [0]*S // prevents conversions to a TestDriver of another type
	sealedDriver
	deadLetters *deadLetterLog
}

// sealedDriver lets the library's own tests reach the driver.
type sealedDriver = sealed.Value[*testdriver.Driver]

func (d *TestDriver[S]) driver() *testdriver.Driver { return sealed.Open(d.sealedDriver) }

// TestConfig describes the environment of a [TestDriver]. All fields are optional.
type TestConfig struct {
	// Inputs lists the input topics, like kgo.ConsumeTopics. It defaults to the topics in Spec.Folds and
	// Spec.Rekey or, if there are none, to a single topic named "input". The default includes a Rekey's To
	// topic only if there is a fold for that topic.
	Inputs []string
	// Start is the initial time of the simulated clock, which must be after the Unix epoch. The default
	// is midnight UTC on 1 January 2000.
	Start time.Time
	// DefaultProduceTopic is used for outputs whose Topic is empty, like the kgo option of the same name. By
	// default, outputs without a topic are rejected.
	DefaultProduceTopic string
	// ProducerBatchMaxBytes limits the size of snapshots and outputs, as with the kgo option. The default
	// is kgo's, about 1 MB.
	ProducerBatchMaxBytes int32
}

// NewTestDriver returns a driver with no state. It fails if [New] or [Flow.Run] would reject the spec
// for these inputs, or if config is invalid.
func NewTestDriver[S any](spec Spec[S], config TestConfig) (*TestDriver[S], error) {
	deadLetters := new(deadLetterLog)
	driver, err := testdriver.New(deadLetters.observe(spec.internal), testdriver.Config{
		Inputs: config.Inputs, Start: config.Start, DefaultProduceTopic: config.DefaultProduceTopic, ProducerBatchMaxBytes: config.ProducerBatchMaxBytes,
	})
	if err != nil {
		return nil, err
	}
	return &TestDriver[S]{sealedDriver: sealed.New(driver), deadLetters: deadLetters}, nil
}

// UpgradeTestDriver tests the deployment of a new release, for example one with a new codec version or
// a corrected fold. It returns a driver that runs spec on a copy of old's topics, offsets, dead
// letters and clock, as after [TestDriver.Restart]. old is not changed.
func UpgradeTestDriver[Old, S any](old *TestDriver[Old], spec Spec[S]) (*TestDriver[S], error) {
	deadLetters := &deadLetterLog{old.DeadLetters()}
	driver, err := old.driver().Upgrade(deadLetters.observe(spec.internal))
	if err != nil {
		return nil, err
	}
	return &TestDriver[S]{sealedDriver: sealed.New(driver), deadLetters: deadLetters}, nil
}

// deadLetterLog collects the causes of a TestDriver's dead letters.
type deadLetterLog struct{ causes []*FoldError }

// observe returns a function like newSpec, whose specs also report their dead letters to l.
func (l *deadLetterLog) observe(newSpec func() call.Spec) func() call.Spec {
	return func() call.Spec {
		spec := newSpec()
		report := spec.DeadLettered
		spec.DeadLettered = func(cause *failure.Failure) {
			l.causes = append(l.causes, (*FoldError)(cause))
			if report != nil {
				report(cause)
			}
		}
		return spec
	}
}

// Send appends copies of the events to their input topics and folds them in the given order. It also fires
// the timers that become due, and folds any outputs that go to an input topic.
//
// The driver assigns each event's Partition and Offset. Topic may be empty if there is only one input. A zero
// Timestamp is set to [TestDriver.Now]. An explicit Timestamp does not advance the simulated clock.
// Spec.MaxClockSkew is measured from the simulated clock or the real clock, whichever is later. To send events
// whose date is still to come, set TestConfig.Start.
//
// If an event is nil or its topic is not an input, nothing is sent and the driver keeps running.
//
// To break infinite loops, the driver stops with an error if one event causes more than about 100,000 further
// folds and timer calls. Calls that remove stored keys or entries, for example to close a window, do not
// count.
func (d *TestDriver[S]) Send(events ...*kgo.Record) error { return d.driver().Send(events...) }

// Advance moves the simulated clock forward. It stops at each timer, expiry and tick on the way, so
// each runs at its due time. Timers run before a tick that is due at the same time.
//
// Event time follows the events' timestamps, so with an event-time clock, Advance drives only ticks and
// Spec.IdleTimeout. To fire an event-time timer, send an event whose time is past the due time. With
// [WatermarkClock], every input must reach the due time.
func (d *TestDriver[S]) Advance(by time.Duration) error { return d.driver().Advance(by) }

// EndInput ends all inputs as a bounded run does, whether or not Spec.Bounded is set. All event-time timers
// fire, which closes all windows, and the end of event time is signaled on the links. Later calls of Send and
// Advance return an error.
func (d *TestDriver[S]) EndInput() error { return d.driver().EndInput() }

// Restart discards everything in memory and recovers from the committed snapshots. It then folds the
// uncommitted events, so an event that stopped the driver is tried again. The next tick is due after
// Spec.TickEvery.
func (d *TestDriver[S]) Restart() error { return d.driver().Restart() }

// Now returns the time of the simulated clock. [Key.Now] returns it in whole milliseconds.
func (d *TestDriver[S]) Now() time.Time { return d.driver().Now() }

// State returns a key's state, decoded from its committed snapshot, and reports whether the key exists. The
// result shares no memory with the state that folds receive, but repeated calls may return the same maps and
// slices.
func (d *TestDriver[S]) State(key string) (state S, exists bool) {
	decoded, exists := d.driver().Keys[key]
	return codecs.Value[S](decoded.State), exists
}

// States returns the result of [TestDriver.State] for every key that has a state, in a new map.
func (d *TestDriver[S]) States() map[string]S {
	states := make(map[string]S, len(d.driver().Keys))
	for key, decoded := range d.driver().Keys {
		states[key] = codecs.Value[S](decoded.State)
	}
	return states
}

// Timers returns the due times of a key's timers by name, in a new map, or nil if it has none.
func (d *TestDriver[S]) Timers(key string) map[string]time.Time {
	return maps.Clone(d.driver().Keys[key].Timers)
}

// Outputs returns copies of all records committed to a topic so far, oldest first. It works for dead-letter
// topics too. The records are returned as they were emitted: the driver does not assign a partition, offset
// or timestamp.
func (d *TestDriver[S]) Outputs(topic string) []*kgo.Record { return d.driver().Log.Outputs(topic) }

// DeadLetters returns the causes of all dead letters committed so far, oldest first.
func (d *TestDriver[S]) DeadLetters() []*FoldError { return slices.Clone(d.deadLetters.causes) }
