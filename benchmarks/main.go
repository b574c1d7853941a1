// Benchmarks compares this library with Kafka Streams and with plain loops, on the same brokers in one run.
//
//	go run . [flags]
//
// It starts a real Kafka, warms it up, and runs the cases of the packages backlog, localstate, postgres,
// latency, live, write, keys, peakmemory, recovery and restart, each of which describes its method. It prints one JSON object per
// line to standard output: a description of the run, then the results. Progress goes to standard error. In a
// comparison, a ratio above 1 means that this library is better.
//
// With -headline it runs the suite of package headline instead, and replaces the file from which
// go run ./report generates docs/reference/performance.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/kafkafence/persistence/benchmarks/backlog"
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/headline"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/benchmarks/internal/revision"
	"github.com/kafkafence/persistence/benchmarks/keys"
	"github.com/kafkafence/persistence/benchmarks/latency"
	"github.com/kafkafence/persistence/benchmarks/live"
	"github.com/kafkafence/persistence/benchmarks/localstate"
	"github.com/kafkafence/persistence/benchmarks/peakmemory"
	"github.com/kafkafence/persistence/benchmarks/postgres"
	"github.com/kafkafence/persistence/benchmarks/recovery"
	"github.com/kafkafence/persistence/benchmarks/restart"
	"github.com/kafkafence/persistence/benchmarks/write"
)

func cases() []bench.Case {
	return slices.Concat(backlog.Cases(), localstate.Cases(), postgres.Cases(), latency.Cases(), live.Cases(), write.Cases(), keys.Cases(),
		peakmemory.Cases(), recovery.Cases(), restart.Cases())
}

func main() {
	child.Main(keys.Child, localstate.Member, recovery.Child, restart.Child, programs.Child, tablejobs.Child, backlog.SlidingChild, postgres.Child,
		peakmemory.Child)
	headline.WorkerMain(cases())
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // the second Ctrl-C ends the program at once
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// config holds the parsed flags.
type config struct {
	brokers  []string
	networks []kafka.Network
	rounds   int
	scale    float64
	cases    []bench.Case
	java     bool
	warm     time.Duration
	profile  string
	peers    *regexp.Regexp
	events   int
	against  string
	baseline *bench.Baseline // built from against

	headline bool
	results  string
	rerun    []string
	limit    time.Duration
}

// run is the whole program. It returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	cfg, err := parse(args, stderr)
	switch {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		fmt.Fprintln(stderr, err)
		return 2
	}
	began := time.Now()
	progress := func(format string, args ...any) {
		fmt.Fprintf(stderr, "%6s  %s\n", time.Since(began).Round(time.Second), fmt.Sprintf(format, args...))
	}
	if err := cfg.execute(ctx, stdout, stderr, progress); err != nil {
		fmt.Fprintln(stderr, "failed:", err)
		return 1
	}
	return 0
}

// execute builds the baseline, if there is one, and runs the suite or the chosen cases.
func (cfg config) execute(ctx context.Context, stdout, stderr io.Writer, progress func(string, ...any)) error {
	if cfg.against != "" {
		dir, err := os.MkdirTemp("", "bench-baseline-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		progress("building with the library of %s", cfg.against)
		cfg.baseline, err = revision.Build(ctx, cfg.against, dir)
		if err != nil {
			return err
		}
	}
	if cfg.headline {
		return cfg.runHeadline(ctx, stderr, progress)
	}
	return cfg.measureAll(ctx, stdout, progress)
}

// runHeadline builds the peers, so that no step's time limit includes that, and runs the headline suite.
func (cfg config) runHeadline(ctx context.Context, log io.Writer, progress func(string, ...any)) error {
	if len(cfg.brokers) > 0 || os.Getenv("KAFKA_BROKERS") != "" {
		return errors.New("-headline starts a cluster for each of its networks; remove -brokers and KAFKA_BROKERS")
	}
	if cfg.java {
		if err := peer.Missing(); err != nil {
			return err
		}
		if err := peer.Build(ctx, progress); err != nil {
			return err
		}
	}
	runner := headline.Runner{Steps: headline.Suite(), Results: cfg.results, Rerun: cfg.rerun, Rounds: cfg.rounds, Scale: cfg.scale,
		Java: cfg.java, Baseline: cfg.baseline, Warm: cfg.warm, Limit: cfg.limit, Log: log, Progress: progress}
	return runner.Run(ctx)
}

// measureAll runs the cases on one network after another.
func (cfg config) measureAll(ctx context.Context, stdout io.Writer, progress func(string, ...any)) error {
	for _, n := range cfg.networks {
		if err := cfg.measure(ctx, n, result.NewLines(stdout), progress); err != nil {
			return err
		}
	}
	return nil
}

// measure runs the cases on one network.
func (cfg config) measure(ctx context.Context, n kafka.Network, out *result.Lines, progress func(string, ...any)) (err error) {
	cluster, err := kafka.Start(ctx, cfg.brokers, n, progress)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Close()) }()
	if cfg.warm > 0 {
		progress("warming the brokers up for %v", cfg.warm)
		if err := cluster.WarmUp(ctx, cfg.warm); err != nil {
			return err
		}
	}
	env := bench.Env{Brokers: cluster.Brokers, BrokerPids: cluster.Pids, Rounds: cfg.rounds, Scale: cfg.scale, Peers: cfg.peers, Out: out.On(n.String()), Progress: progress,
		Events: cfg.events, Profile: cfg.profile, Baseline: cfg.baseline}
	run, err := result.Begin(cluster.Version, cfg.rounds, cfg.scale)
	if err == nil {
		err = env.Out.Write(run)
	}
	if err != nil {
		return err
	}
	if cfg.java {
		if peer.Missing() == nil { // otherwise the first case that needs Java reports it
			if err := peer.Build(ctx, progress); err != nil {
				return err
			}
		}
		env.Java = peer.NewPool(cluster.Brokers, progress)
		defer env.Java.Close()
	}
	stop, err := result.Profile(cfg.profile)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()
	for i, c := range cfg.cases {
		progress("%s (%d of %d)", c.Name, i+1, len(cfg.cases))
		if err := c.Run(ctx, env); err != nil {
			return fmt.Errorf("%s: %w", c.Name, err)
		}
	}
	return nil
}

func parse(args []string, stderr io.Writer) (cfg config, err error) {
	fs := flag.NewFlagSet("benchmarks", flag.ContinueOnError)
	fs.SetOutput(stderr)
	brokers := fs.String("brokers", "", "use these brokers, `host:port,...`; the default is KAFKA_BROKERS, or else a new cluster")
	networks := fs.String("network", kafka.Local, "the clusters to start, one after another: `"+strings.Join(kafka.Networks(), ",")+"`")
	fs.IntVar(&cfg.rounds, "rounds", 3, "the number of measured rounds, after the warm-up")
	fs.Float64Var(&cfg.scale, "scale", 1, "multiplies each case's size, and the 10 s of a throughput case's round; smaller is quicker and less accurate")
	fs.IntVar(&cfg.events, "events", 0, "the events in a round of a throughput case; by default, the contestants' rates decide")
	fs.StringVar(&cfg.against, "against", "", "add the library of this Git `revision` as a peer to the throughput and live cases (to fewer before release 0.8); with -headline, only to job-defaults")
	pattern := fs.String("case", "", "run only the cases whose name matches this `regexp`")
	peers := fs.String("peers", "", "run only the peers whose name matches this `regexp`")
	list := fs.Bool("list", false, "list the cases, or the steps of -headline, and exit")
	fs.BoolVar(&cfg.java, "java", true, "include the Java peers, which need Java 25 and Maven")
	fs.DurationVar(&cfg.warm, "warm", 20*time.Second, "how long to warm up the brokers; a new broker is several times slower")
	fs.StringVar(&cfg.profile, "cpuprofile", "", "write a CPU profile to this `file`; in a throughput case, that of this library's last process")
	fs.BoolVar(&cfg.headline, "headline", false, "run the suite of docs/reference/performance.md, which chooses its own cases, peers and networks")
	fs.StringVar(&cfg.results, "results", "../docs/reference/performance/results.jsonl", "with -headline, the `file` to replace")
	rerun := fs.String("rerun", "", "with -headline, run only these `steps`, separated by commas, and replace or add them in the file")
	fs.DurationVar(&cfg.limit, "limit", 2*time.Hour, "with -headline, leave out rounds to end within this time, and skip the steps that remain after it")
	if err := fs.Parse(args); err != nil {
		return cfg, err
	}
	var errs []error
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	fs.Visit(func(f *flag.Flag) {
		switch {
		case cfg.headline && slices.Contains([]string{"network", "case", "peers", "events", "cpuprofile"}, f.Name):
			invalid("-%s cannot be combined with -headline", f.Name)
		case !cfg.headline && slices.Contains([]string{"results", "rerun", "limit"}, f.Name):
			invalid("-%s needs -headline", f.Name)
		}
	})
	if *rerun != "" {
		cfg.rerun = strings.Split(*rerun, ",")
	}
	if cfg.peers, err = regexp.Compile(*peers); err != nil {
		invalid("-peers %q: a regular expression is expected: %w", *peers, err)
	}
	if *brokers != "" {
		cfg.brokers = strings.Split(*brokers, ",")
	}
	for name := range strings.SplitSeq(*networks, ",") {
		n, err := kafka.ParseNetwork(name)
		if err != nil {
			invalid("-network %q: %w", name, err)
		}
		cfg.networks = append(cfg.networks, n)
	}
	matching, err := regexp.Compile(*pattern)
	if err != nil {
		invalid("-case %q: a regular expression is expected: %w", *pattern, err)
	} else if cfg.cases = slices.DeleteFunc(cases(), func(c bench.Case) bool { return !matching.MatchString(c.Name) }); len(cfg.cases) == 0 {
		invalid("-case %q matches none of the cases; -list has their names", *pattern)
	}
	if fs.NArg() > 0 {
		invalid("unexpected argument %q", fs.Arg(0))
	}
	if cfg.rounds < 1 {
		invalid("-rounds %d: at least 1 is needed", cfg.rounds)
	}
	if cfg.scale <= 0 {
		invalid("-scale %v: more than 0 is allowed", cfg.scale)
	}
	if cfg.events < 0 {
		invalid("-events %d: 0 or more is allowed", cfg.events)
	}
	if cfg.warm < 0 {
		invalid("-warm %v: 0 or more is allowed", cfg.warm)
	}
	if len(errs) == 0 && *list && cfg.headline {
		for _, s := range headline.Suite() {
			fmt.Fprintf(stderr, "%-30s %-36s about %v\n", s.ID(), s.Case, s.Expected)
		}
		return cfg, flag.ErrHelp
	}
	if len(errs) == 0 && *list {
		for _, c := range cfg.cases {
			fmt.Fprintln(stderr, c.Name)
		}
		return cfg, flag.ErrHelp
	}
	return cfg, errors.Join(errs...)
}
