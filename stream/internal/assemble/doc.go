// Package assemble checks a complete graph, and derives from it what is needed to run the job: the [Specs] of
// the steps, the description that a deploy stores, and the input of package member.
//
// The package imports no operation. It reaches the operations through the Build function of each step.
package assemble
