package releases

import (
	"fmt"
	"testing"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file moves partitions on a real Kafka while calls have returned out of order.

// invoicesModel gives each customer one invoice with two charges in each round. A hot key never closes its invoice.
var invoicesModel = trafficModel{
	round: func(key string, n int) []addition {
		invoice := fmt.Sprintf("invoice/%d/%s", n, key)
		return []addition{{"1000", invoice, 1000}, {fmt.Sprint(n), invoice, n}, {"close", "closed/" + key, 1}}
	},
	hotStateKey: func(key string) string { return "invoice/1/" + key },
}

func counterModel(prefix string) trafficModel {
	return trafficModel{
		round:       func(key string, _ int) []addition { return []addition{{"order", prefix + key, 1}} },
		hotStateKey: func(key string) string { return prefix + key },
	}
}

// The program is stopped 15 times, and killed 15 times.
func TestInvoicesAreExactAfterStopsAndKillsBesideAHotKey(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	current := currentMember(t)
	tr := newTraffic(t, "atomic-invoices", invoicesModel)

	for range 15 {
		stopped := tr.start(current)
		tr.overtake()
		stopped.stop()

		killed := tr.start(current)
		tr.overtake()
		killed.kill()
	}

	last := tr.start(current)
	tr.requireExactSums()
	last.stop()
}

func TestCountsAreExactAfterADeployFromProcessAndBackBesideAHotKey(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old := previousRelease.member(t)
	current := currentMember(t)

	for name, prefix := range map[string]string{"own keys": "", "prefixed keys": "count/"} {
		t.Run(name, func(t *testing.T) {
			tr := newTraffic(t, "counter", counterModel(prefix))
			tr.flags = append(tr.flags, "-state-prefix", prefix)
			tr.variants = map[string]string{current: "atomic-counter"}
			tr.deployAndRollBack(old, current)
		})
	}
}

func TestInvoicesAreExactAfterADeployFromProcessAndBackBesideAHotKey(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old := previousRelease.member(t)
	current := currentMember(t)

	tr := newTraffic(t, "invoices", invoicesModel)
	tr.variants = map[string]string{current: "atomic-invoices"}
	tr.deployAndRollBack(old, current)
}

func TestAtomicInvoicesAreExactAfterADeployAndBackBesideAHotKey(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old := previousRelease.member(t)
	current := currentMember(t)

	tr := newTraffic(t, "atomic-invoices", invoicesModel)
	tr.deployAndRollBack(old, current)
}

// deployAndRollBack replaces two members of a release and brings them back, first with graceful stops and then with kills.
func (tr *traffic) deployAndRollBack(old, current string) {
	tr.Helper()
	tr.release = old
	tr.start(old)
	tr.start(old)
	tr.produceUntilBalanced()

	for _, leave := range []func(*member){(*member).stop, (*member).kill} {
		tr.replaceMembers(current, leave)
		tr.replaceMembers(old, leave)
		tr.requireExactSums()
	}
}

// replaceMembers is a rolling deploy. Records have overtaken the hot keys whenever a member leaves or joins.
func (tr *traffic) replaceMembers(binary string, leave func(*member)) {
	tr.Helper()
	for range len(tr.members) {
		oldest := tr.members[0]
		tr.overtake()
		leave(oldest)
		tr.produceUntilBalanced()

		tr.overtake()
		tr.start(binary)
		tr.produceUntilBalanced()
	}
}
