// Package acceptance proves the guarantees of docs/reference/guarantees.md and the mechanisms of the README. It is the main part
// of make test, so it needs only Go: each test runs in virtual time on an in-process cluster. To read the guarantees, run
//
//	go test -list . ./internal/testing/acceptance
//
// A test belongs here if its name states a guarantee or a mechanism, and its expected results are literal values. Variants, rare
// cases and randomized tests belong in the package that they test, or in package blackbox. Each file has one topic.
//
// The package must stay within about 10 CPU seconds to compile and 25 to run. Generic code is compiled again for each type
// argument, so all states and values are of type int.
//
// TestMakeTestFindsInjectedBugs in package explore checks that these tests find its injected bugs. Run it after you remove
// or weaken a test.
package acceptance
