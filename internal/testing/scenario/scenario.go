// Package scenario is the test suite that runs both on in-process clusters and on real Kafka.
package scenario

import (
	"slices"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Env is a kit.Env with the helpers that scenarios share.
type Env struct{ *kit.Env }

// On wraps a kit.Env, so that a test can call a scenario without Run.
func On(w *kit.Env) *Env { return &Env{w} }

// Scenario tests one behavior that must hold on every kind of cluster.
type Scenario struct {
	Name string
	Run  func(w *Env)
	// Partitions is the partition count of the topics. Zero means 1.
	Partitions int32
	// Cleaner is set if the scenario waits for the log cleaner.
	Cleaner bool
	// BothProtocols is set if the scenario's group has classic and KIP-848 members at the same time.
	BothProtocols bool
	// AnyTransactionVersion is set if the scenario does not depend on transaction.version. Half omits it.
	AnyTransactionVersion bool
	// RealTime keeps a scenario out of virtual time. Set it if the scenario relies on requests that
	// overlap by accident, because requests take no virtual time, or if it uses zstd, because the
	// finalizer of kgo's zstd decoder crashes the process when the decoder was created in a synctest
	// bubble.
	RealTime bool
	// Docker adds the scenario to the few that make docker runs in containers.
	Docker bool
}

// Run runs scenarios in parallel on one cluster. It omits those that the cluster cannot support.
func Run(t *testing.T, b kit.Backend, scenarios []Scenario) {
	for _, s := range scenarios {
		lacksCleaner := s.Cleaner && !b.Cleaner
		lacksProtocol := s.BothProtocols && !b.BothProtocols
		if lacksCleaner || lacksProtocol {
			continue
		}
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			s.Run(On(kit.NewEnv(t, b, max(s.Partitions, 1))))
		})
	}
}

// RunInProcess runs scenarios in parallel, each on an in-process cluster of its own, and in virtual time
// unless RealTime is set. It calls start inside the scenario's synctest bubble. It omits scenarios that
// need a real broker.
func RunInProcess(t *testing.T, start func(*testing.T) kit.Backend, scenarios []Scenario) {
	for _, s := range scenarios {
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

// Half returns every second scenario, starting with the first (0) or the second (1). The in-process and
// the real cluster each run one half below transaction.version 2.
func Half(which int) (some []Scenario) {
	for i, s := range All() {
		if i%2 == which && !s.AnyTransactionVersion {
			some = append(some, s)
		}
	}
	return some
}

// Named returns the scenarios with the given names. It fails the test if one does not exist.
func Named(t *testing.T, names ...string) (some []Scenario) {
	t.Helper()
	all := All()
	for _, name := range names {
		i := slices.IndexFunc(all, func(s Scenario) bool { return s.Name == name })
		if i < 0 {
			t.Fatalf("there is no scenario %s", name)
		}
		some = append(some, all[i])
	}
	return some
}

// All returns every scenario.
func All() []Scenario {
	var all []Scenario
	all = append(append(all, ownershipScenarios...), transactionScenarios...)
	all = append(append(all, membershipScenarios...), sharingScenarios...)
	all = append(append(all, recoveryScenarios...), topicScenarios...)
	all = append(all, inputScenarios...)
	all = append(all, mismatchScenarios()...)
	all = append(append(all, logEndingScenarios...), sizeScenarios...)
	all = append(append(all, leaderScenarios...), distantScenarios...)
	all = append(all, callScenarios...)
	all = append(all, amendmentScenarios()...)
	return all
}
