// Package jobstep connects package stream to the parts of a flow that are not public API. Each step of a job is a flow
// with [Rules]. Times are Unix milliseconds.
package jobstep

import "github.com/twmb/franz-go/pkg/kgo"

// Rules says how a job's step differs from other flows.
type Rules struct {
	// HasOneKey means that all events have the same key, and so are folded in the order of the input.
	HasOneKey bool

	Job, Step string
	// Source is the first of the user's topics that the step reads. It is empty if the step reads links.
	Source string
	// HasSourceTime reports whether all of those have a Source.Time.
	HasSourceTime bool
	// CoPartitioned lists them, if the step reads them through stream.CoPartitioned.
	CoPartitioned []string
	// CheckPlacement, if not nil, gets each arriving event with its time, and the partition count of the inputs. An error
	// that is not transient ends the flow, whatever its policy.
	CheckPlacement func(event *kgo.Record, at int64, partitions int) error

	// TimerOffset is the grace period that is built into the windows and timers of a step without InOrder. Its clock is
	// behind its input by the rest of Spec.Grace, which can therefore change.
	TimerOffset int64
	// AnyOrder makes a step with InOrder fold new events at once. It only finishes those that an earlier version has stored.
	AnyOrder bool
	// IsJoin means that Spec.LinkDelay covers the results of an event that Admits has accepted, so they are not behind.
	IsJoin bool
	// SortedTables lists the inputs of an as-of join whose rows replace each other by their own times.
	SortedTables []string
	// Admits reports whether the step takes an event that is behind the grace period, at the given later time. Otherwise
	// the fold is called at once, with Times.Late.
	Admits func(event *kgo.Record, own, place int64) bool
	// Address returns the headers that say who has missed an event whose whole call has failed.
	Address func(event *kgo.Record) []kgo.RecordHeader
}

// Attach makes a *flow.Spec the spec of a step. Package flow sets it.
var Attach func(spec any, rules *Rules)

// PlaceholderKey is the key under which a step folds the records that get no state. Error messages omit it.
const PlaceholderKey = "(none)"
