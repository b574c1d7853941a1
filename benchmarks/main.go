// Benchmarks measures this library beside its peers: a plain producer, franz-go's own
// loops, Apache's Java client and Kafka Streams, on the same broker in one run.
//
//	go run . [flags]
//
// It starts a real Kafka, warms it up, and runs the cases of the packages write, flow,
// keys, recovery, ownership and localstate, each of which says what it compares and why that is
// fair. Each result is a JSON object on a line of the standard output, behind one that describes
// the run; the rest goes to the standard error. In a comparison a ratio above 1 means that this
// library is better. With -results, a file gets the lines too, and go run ./report makes
// docs/performance.md of it.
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

	"github.com/kafkafence/persistence/benchmarks/flow"
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/benchmarks/keys"
	"github.com/kafkafence/persistence/benchmarks/localstate"
	"github.com/kafkafence/persistence/benchmarks/ownership"
	"github.com/kafkafence/persistence/benchmarks/recovery"
	"github.com/kafkafence/persistence/benchmarks/write"
)

// cases are all that there are.
func cases() []bench.Case {
	return slices.Concat(write.Cases(), flow.Cases(), keys.Cases(), recovery.Cases(), ownership.Cases(), localstate.Cases())
}

func main() {
	child.Main(keys.Holding, keys.Serving, localstate.Member, recovery.Child, ownership.Child, ownership.Restarted)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // the second Ctrl-C ends the program at once
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// config is what the flags say.
type config struct {
	brokers  []string
	networks []kafka.Network
	rounds   int
	scale    float64
	cases    []bench.Case
	java     bool
	warm     time.Duration
	profile  string
	results  string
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
	if err := cfg.measureAll(ctx, stdout, progress); err != nil {
		fmt.Fprintln(stderr, "failed:", err)
		return 1
	}
	return 0
}

// measureAll runs the cases on one network after another.
func (cfg config) measureAll(ctx context.Context, stdout io.Writer, progress func(string, ...any)) (err error) {
	if cfg.results != "" {
		file, err := result.Append(cfg.results)
		if err != nil {
			return fmt.Errorf("-results: %w", err)
		}
		defer file.Close()
		stdout = io.MultiWriter(stdout, file)
	}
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
		if err := kafka.WarmUp(ctx, cluster.Brokers, cfg.warm); err != nil {
			return err
		}
	}
	env := bench.Env{Brokers: cluster.Brokers, Rounds: cfg.rounds, Scale: cfg.scale, Out: out.On(n.String()), Progress: progress}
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
	brokers := fs.String("brokers", "", "measure on these brokers, `host:port,...`; without it, on KAFKA_BROKERS or a Kafka that is started for it")
	networks := fs.String("network", kafka.Local, "how the Kafka that is started is reached, one after another: `"+strings.Join(kafka.Networks(), ",")+"`")
	fs.IntVar(&cfg.rounds, "rounds", 5, "how many rounds are measured, after one that is not")
	fs.Float64Var(&cfg.scale, "scale", 1, "how much there is to do, to the full amount; less is quicker and says less")
	pattern := fs.String("case", "", "measure only the cases whose name matches this `regexp`; -list has the names")
	list := fs.Bool("list", false, "list the cases and end")
	fs.BoolVar(&cfg.java, "java", true, "with the peers in Java, which need Java 17 and Maven")
	fs.DurationVar(&cfg.warm, "warm", 30*time.Second, "how long the brokers are kept busy first; one that was just started is several times slower")
	fs.StringVar(&cfg.results, "results", "", "append the results to this `file` too")
	fs.StringVar(&cfg.profile, "cpuprofile", "", "write a profile of the Go side to this `file`")
	if err := fs.Parse(args); err != nil {
		return cfg, err
	}
	var faults []error
	fault := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }
	if *brokers != "" {
		cfg.brokers = strings.Split(*brokers, ",")
	}
	for name := range strings.SplitSeq(*networks, ",") {
		n, err := kafka.ParseNetwork(name)
		if err != nil {
			fault("-network %q: %w", name, err)
		}
		cfg.networks = append(cfg.networks, n)
	}
	matching, err := regexp.Compile(*pattern)
	if err != nil {
		fault("-case %q: a regular expression is expected: %w", *pattern, err)
	} else if cfg.cases = slices.DeleteFunc(cases(), func(c bench.Case) bool { return !matching.MatchString(c.Name) }); len(cfg.cases) == 0 {
		fault("-case %q matches none of the cases; -list has their names", *pattern)
	}
	if fs.NArg() > 0 {
		fault("unexpected argument %q", fs.Arg(0))
	}
	if cfg.rounds < 1 {
		fault("-rounds %d: at least 1 is needed", cfg.rounds)
	}
	if cfg.scale <= 0 || cfg.scale > 1 {
		fault("-scale %v: more than 0 and at most 1 is allowed", cfg.scale)
	}
	if cfg.warm < 0 {
		fault("-warm %v: 0 or more is allowed", cfg.warm)
	}
	if len(faults) == 0 && *list {
		for _, c := range cfg.cases {
			fmt.Fprintln(stderr, c.Name)
		}
		return cfg, flag.ErrHelp
	}
	return cfg, errors.Join(faults...)
}
