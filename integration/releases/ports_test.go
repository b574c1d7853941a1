package releases

import "testing"

// This file hands over the previous release's programs on Module.Process, Module.Poll and Module.Submit. The current code has none
// of these methods, so it runs a port of each program.

// withContains ends the name of a program whose function asks Snapshot.Contains, as the old program's function does.
const withContains = "-with-contains"

// eachWay returns the programs that run a function under ProcessSequentially, under ProcessAtomically and in a handler.
// suffix names the function; see testdata/member/loops.go.
func eachWay(suffix string) []string {
	return []string{"sequential" + suffix, "atomic" + suffix, "handler" + suffix}
}

// ports returns the programs that may replace an old program whose function commits one batch for each record. The atomic
// loops need no Snapshot.Contains for that.
func ports(suffix string) []string {
	return append(eachWay(suffix+withContains), "sequential"+suffix, "atomic"+suffix)
}

func testPorts(t *testing.T, old, current string) {
	// The program "letters" uses Module.Process.
	for program, suffix := range map[string]string{"letters": "", "submit": "", "poll": "-unlimited"} {
		for _, port := range ports(suffix) {
			deployPort(t, program, current, port, "stop the old member and kill the new one", func(d *deployment) {
				testRollingDeploy(d, old, current)
			})
			deployPort(t, program, current, port, "stop the new member and kill the old one", func(d *deployment) {
				testRollingDeploy(d, current, old)
			})
		}
	}

	testHandovers(t, old, current, "process", "atomic")
	testHandovers(t, old, current, "submit", "sequential")
	testHandovers(t, old, current, "poll", "handler-unlimited"+withContains)
	deployPort(t, "submit", current, "sequential", "a store without tombstones", func(d *deployment) {
		testStoreWithoutTombstones(d, old, current)
	})

	// The archives have the upgrades after these crashes.
	testOvertakenRecords(t, old, current, "process", "atomic")
	deployPort(t, "invoices", current, "atomic-invoices", "rollback with a progress list", func(d *deployment) {
		d.passOnProgressList(old, current)
		trafficOf(d, invoicesModel).finish(old)
	})
	deployPort(t, "counter", current, "handler-counter"+withContains, "rollback with an unfinished record", func(d *deployment) {
		d.crashAfterWrite(current)
		trafficOf(d, counterModel(counterPrefix)).finish(old)
	})
}
