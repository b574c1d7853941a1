// Package programs has this library's side of the cases of the packages backlog and live, and some of package latency.
// It must also compile with the last release.
package programs

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/manual"
	"github.com/kafkafence/persistence/examples/nexmark/queries"
)

// CommitInterval is how often [Fold] and the Nexmark queries write their state.
const CommitInterval = 100 * time.Millisecond

// The names of the programs, apart from the Nexmark queries.
const (
	Fold           = "fold"
	ReadmeFold     = "readme-fold"
	Loop           = "loop"   // the README's
	Atomic         = "atomic" // its function under ProcessAtomically
	Floor          = "floor"  // its count without this library
	Pay            = "pay"    // the embedding guide's
	PayJSON        = "pay-json"
	Transfer       = "transfer"
	SumByBidder    = "sum-by-bidder"
	RunningTotal   = "running-total"
	RunningMaximum = "running-maximum"
	FinalCount     = "final-count"
	TwelveSteps    = "twelve-steps"
)

// Spec describes one run of a program.
type Spec struct {
	Program string
	Brokers []string
	Name    string // starts the names of the run's groups and topics
	Input   string // the input topic, or the argument of [NexmarkTopics]
	Profile string // the file for a CPU profile, if any

	Partitions int // of the input; only Kafka Streams needs to be told

	TransactionInterval time.Duration // 0: the library's default

	// PromptOffsets commits the offsets that no write carries after [CommitInterval], instead of after seconds.
	// It applies to the loops.
	PromptOffsets bool

	// These apply to [SumByBidder] and [RunningTotal].
	Guide    bool   // use dead letters, and the time settings of docs/jobs/final-results.md
	StoreDir string // holds the steps' local stores; empty for state in memory

	MoreOptions []persistence.Option `json:"-"` // only for a caller of Run
}

// Command returns the command that runs the program in an executable with [Child]. If that is empty, it is this one.
func (s Spec) Command(executable string) (*exec.Cmd, error) {
	return Child.CommandOf(executable, s)
}

// Output returns the output topic, which must exist.
func (s Spec) Output() string { return s.Name + "-out" }

// State returns the state topic of a fold. It has the name that Kafka Streams derives.
func (s Spec) State() string { return s.Name + "-store-changelog" }

// NexmarkTopics returns the topics of a Nexmark input.
func NexmarkTopics(input string) queries.Topics {
	return queries.Topics{Persons: input + "-persons", Auctions: input + "-auctions", Bids: input + "-bids"}
}

// Child runs a program until SIGTERM. It prints a line when it has fetched its first input.
var Child = child.New("backlog", func(ctx context.Context, s Spec) (struct{}, error) {
	sentRequests.printOnSignal()
	return struct{}{}, child.UntilStopped(ctx, s.Profile, s.Run)
})

// Run runs the program in this process, until ctx is canceled.
func (s Spec) Run(ctx context.Context) error {
	switch s.Program {
	case Fold:
		return s.fold(ctx)
	case ReadmeFold:
		return s.readmeFold(ctx)
	case Loop:
		return s.count(ctx, manual.ProcessSequentially, manual.Readme)
	case Atomic:
		return s.count(ctx, manual.ProcessAtomically, manual.Readme)
	case Floor:
		return s.floor(ctx)
	case Pay:
		return s.count(ctx, manual.ProcessSequentially, manual.Payments{Receipts: s.Output()}.Pay)
	case PayJSON:
		return s.count(ctx, manual.ProcessSequentially, s.payJSON())
	case Transfer:
		return s.count(ctx, manual.ProcessSequentially, transfer)
	case SumByBidder:
		return s.sumByBidder(ctx)
	case RunningTotal:
		return s.runningTotal(ctx, func(sum, cents int64) int64 { return sum + cents })
	case RunningMaximum:
		return s.runningTotal(ctx, func(highest, cents int64) int64 { return max(highest, cents) })
	case FinalCount:
		return s.finalCount(ctx)
	case TwelveSteps:
		return s.twelveSteps(ctx)
	}
	return s.query(ctx)
}

// Options returns the options that all programs have.
func (s Spec) Options() []persistence.Option {
	opts := []persistence.Option{
		persistence.Kafka(kgo.SeedBrokers(s.Brokers...), kgo.WithHooks(&firstFetch{input: s.Input}, &sentRequests)),
		persistence.Logger(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))),
	}
	if s.TransactionInterval > 0 {
		opts = append(opts, transactionInterval(s.TransactionInterval))
	}
	return append(opts, s.MoreOptions...)
}

// firstFetch prints the line that starts the clock.
type firstFetch struct {
	input string
	once  sync.Once
}

func (f *firstFetch) OnFetchBatchRead(_ kgo.BrokerMetadata, topic string, _ int32, _ kgo.FetchBatchMetrics) {
	if strings.HasPrefix(topic, f.input) {
		f.once.Do(func() { fmt.Println("started") })
	}
}
