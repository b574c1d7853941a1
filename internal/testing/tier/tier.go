// Package tier lets a test say when it runs. A test calls these functions in its first lines. Without such a call, it runs
// in every go test of its package.
//
// [Long], [Nightly] and [OptIn] skip the test in the quicker runs. The other functions do nothing. They add the test to a make
// target that can afford only a few tests of a package, and tools/marked.sh finds their calls in the source.
// The tests of package targets fail if no make target runs a test as its marks demand.
package tier

import (
	"flag"
	"os"
	"testing"
)

// Long skips the test with -short, unless LONG_TESTS is 1. It is for a test that takes over a third of a second of CPU time, or
// needs a server.
//
// The race targets use -short for its fewer seeds, and set LONG_TESTS. A test that is too slow for them too
// calls [testing.Short] instead.
func Long(t testing.TB) {
	t.Helper()
	if testing.Short() && os.Getenv("LONG_TESTS") != "1" {
		t.Skip("a long test: run it without -short")
	}
}

// Nightly skips the test unless NIGHTLY_TESTS is 1. It is for a test that is too slow to run in make full.
func Nightly(t testing.TB) {
	t.Helper()
	if os.Getenv("NIGHTLY_TESTS") != "1" {
		t.Skip("a nightly test: set NIGHTLY_TESTS=1 to run it")
	}
}

// OptIn skips the test unless a flag of its package has been set. It is for a test that runs only on request, such as one
// that plants a bug.
func OptIn(t testing.TB, flagName string) {
	t.Helper()
	f := flag.Lookup(flagName)
	if f.Value.String() == f.DefValue {
		t.Skip("runs only with -" + flagName)
	}
}

// Race adds the test to make race-quick. Only the tests of SLOWEST_PACKAGES in tools/make/settings.mk need it, because that
// target runs the library's other packages whole.
func Race(testing.TB) {}

// Explore adds a randomized test to make explore, which gives it more seeds. The target names the test's package and its flags.
func Explore(testing.TB) {}

// Docker adds a test of the integration module to those that integration/docker.sh runs in containers.
func Docker(testing.TB) {}
