// Package jobstep connects package stream to the parts of a flow that are not public API. Each step of a job is a flow
// with [Rules]. Times are Unix milliseconds.
package jobstep

// Rules says how a job's step differs from other flows.
type Rules struct {
	Job, Step string
	// Source is the user's topic that the step reads. It is empty if the step reads links.
	Source string
	// HasSourceTime reports whether that source has a Source.Time.
	HasSourceTime bool
}

// Attach makes a *flow.Spec the spec of a step. Package flow sets it.
var Attach func(spec any, rules *Rules)
