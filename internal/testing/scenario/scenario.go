// Package scenario is the suite that every kind of cluster must pass: the same
// stories on an in-process cluster and on a real one.
package scenario

import (
	"testing"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Env is where a story is told.
type Env struct{ *kit.Env }

// On has a story told somewhere else than in Run.
func On(w *kit.Env) *Env { return &Env{w} }

// Scenario is one thing that must hold on every kind of cluster.
type Scenario struct {
	Name string
	Run  func(w *Env)
	// Partitions of the topics; 1 if not set.
	Partitions int32
	// Cleaner is set for a story that waits for the log cleaner.
	Cleaner bool
	// BothProtocols is set for a story whose group has members of both at a time.
	BothProtocols bool
	// AnyTransactionVersion is set for a story that is the same with each: of what a recovery reads.
	AnyTransactionVersion bool
	// RealTime keeps a story out of virtual time. Set it if the story relies on requests that overlap by
	// accident, because requests take no virtual time, or if it uses zstd, because the finalizer of kgo's
	// zstd decoder crashes the process when the decoder was created in a synctest bubble.
	RealTime bool
}

// Run tells stories on a cluster, side by side.
func Run(t *testing.T, b kit.Backend, stories []Scenario) {
	for _, s := range stories {
		if s.Cleaner && !b.Cleaner || s.BothProtocols && !b.BothProtocols {
			continue
		}
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			s.Run(On(kit.NewEnv(t, b, max(s.Partitions, 1))))
		})
	}
}

// RunInProcess runs stories in parallel, each on an in-process cluster of its own, and in virtual time
// unless RealTime is set. It calls start inside the story's synctest bubble. Stories that need a real
// broker are left out.
func RunInProcess(t *testing.T, start func(*testing.T) kit.Backend, stories []Scenario) {
	for _, s := range stories {
		if s.Cleaner || s.BothProtocols {
			continue
		}
		run := func(t *testing.T) { s.Run(On(kit.NewEnv(t, start(t), max(s.Partitions, 1)))) }
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			if s.RealTime {
				run(t)
			} else {
				faketest.Bubble(t, run)
			}
		})
	}
}

// Half is every other story, from the first (0) or the second (1) on: for clusters that share them. Those of older
// transaction protocols do, since clients see no difference between transaction.version 0 and 1. The newest alone
// has what all have in common.
func Half(which int) (some []Scenario) {
	for i, s := range All() {
		if i%2 == which && !s.AnyTransactionVersion {
			some = append(some, s)
		}
	}
	return some
}

// All is every story.
func All() []Scenario {
	var all []Scenario
	all = append(append(all, ownershipStories...), transactionStories...)
	all = append(append(all, membershipStories...), sharingStories...)
	all = append(append(all, recoveryStories...), topicStories...)
	all = append(all, inputStories...)
	all = append(all, mismatchStories()...)
	all = append(append(all, endingStories...), sizeStories...)
	all = append(all, leaderStories...)
	return all
}
