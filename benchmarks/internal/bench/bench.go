// Package bench defines a benchmark case and the environment that the runner gives it.
package bench

import (
	"context"
	"regexp"
	"slices"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// Case is one benchmark. Run fails if a contestant writes or reads wrong data.
type Case struct {
	Name string
	Run  func(context.Context, Env) error
}

// Env is the environment of a case.
type Env struct {
	Brokers    []string
	BrokerPids []int          // nil if they are unknown
	Rounds     int            // measured rounds, after the warm-up
	Scale      float64        // multiplies the amount of work
	Java       *peer.Pool     // nil: skip the Java peers
	Peers      *regexp.Regexp // selects peers by name; nil: all
	Out        *result.Lines
	// Progress logs a line for the user.
	Progress func(format string, args ...any)

	// These apply to the throughput cases, and are optional.
	Events   int       // in a round, instead of a number that follows from the contestant's rate
	Deadline time.Time // rounds after the second are left out to end near it
	Profile  string    // the file for a CPU profile of this library's process
	Baseline *Baseline
}

// Baseline is a further contestant: this library at another revision.
type Baseline struct {
	Revision, Executable string
	HasTables            bool // the executable has the programs of package tablejobs
	HasAllPrograms       bool // it also has the programs of the packages localstate and postgres
	HasAtomicCalls       bool // it also has ProcessAtomically
	HasSequentialCalls   bool // it also has ProcessSequentially
}

// Name returns the baseline's name in the results.
func (b Baseline) Name() string { return "ours at " + b.Revision }

// EarlierLoopName returns its name where it runs ProcessAtomically, which was the README's loop before ProcessSequentially.
func (b Baseline) EarlierLoopName() string { return b.Name() + ", ProcessAtomically" }

// Scaled returns n times the scale, but no less than atLeast.
func (e Env) Scaled(n, atLeast int) int { return max(int(float64(n)*e.Scale), atLeast) }

// Includes reports whether a peer is selected.
func (e Env) Includes(peer string) bool { return e.Peers == nil || e.Peers.MatchString(peer) }

// Select returns the first contestant, which is this library, and the selected peers among the others.
func Select[C any](e Env, contestants []C, name func(C) string) []C {
	peers := slices.DeleteFunc(slices.Clone(contestants[1:]), func(c C) bool { return !e.Includes(name(c)) })
	return slices.Concat(contestants[:1], peers)
}
