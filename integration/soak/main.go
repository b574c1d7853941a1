// Soak runs a flow for a long time while its processes and brokers are killed and paused
// at random. It then checks that a read_committed consumer sees the effect of every input
// exactly once, in the outputs, dead letters and state. It also fails if a member exits by
// itself. The last line of its output begins with "ok" or "failed".
//
// The same processes run a service on Module.ProcessAtomically, or with -sequential on ProcessSequentially,
// which is checked like the flow, and a job with links, whose results must equal those of a model. Neither runs with -store or
// -fence off. With -tables, the job has tables too, and so many steps that a small machine
// needs a slower -pace.
//
// With -store DIR, the members keep their state on disk and have standbys. There is
// then one broker, and the only fault is SIGKILL of members, -kills times.
//
//	main.go       starts the cluster and runs the test
//	env.go        the topics and the group
//	member.go     the three members, each a copy of this program
//	loop.go       the service on an atomic loop, with shared states
//	naive.go      a member without fencing, which the check must catch
//	chaos.go      seeded kills and pauses
//	disturb.go    network faults and operator actions
//	disk.go       a member's store, and the events that it reports
//	kills.go      the faults with -store
//	feed.go       produces numbered inputs
//	reader.go     reads committed records as they arrive
//	evidence.go   the logs and records that a failed run keeps
//	check.go      compares the logs with a model, without I/O
//	job.go        the job: a fold in time order, and a count that a second window rolls up
//	jobcheck.go   compares the job's results with a model, without I/O
//	tables.go     the job's tables: a foreign-key join, its sums, an updating count and a lookup
//	tablecheck.go compares those with a model, without I/O
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/kafkafence/persistence/integration/kafkatest"
)

func main() {
	memberMain()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // the second Ctrl-C ends the program at once
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// config holds the flags.
type config struct {
	duration   time.Duration
	seed       uint64
	fence      bool
	tables     bool
	sequential bool
	persist    time.Duration // 0: each event
	rate       int           // inputs per second
	pace       time.Duration // average interval between faults
	store      string        // the directory in which the members' stores are created; empty: state in memory
	kills      int           // with store, the minimum number of SIGKILLs
}

func parse(args []string, stderr io.Writer) (config, error) {
	cfg := config{}
	fs := flag.NewFlagSet("soak", flag.ContinueOnError)
	fs.SetOutput(stderr)
	fs.DurationVar(&cfg.duration, "for", 10*time.Minute, "how long to inject faults")
	fs.Uint64Var(&cfg.seed, "seed", 0, "seed of the faults; 0 chooses a random one")
	fence := fs.String("fence", "on", "on or off; off replaces the library with a plain producer and ordinary commits, and is expected to fail")
	fs.DurationVar(&cfg.persist, "persist", 100*time.Millisecond, "how often state is persisted; 0: with each event")
	fs.BoolVar(&cfg.tables, "tables", false, "add a foreign-key join, its sums, an updating count and a lookup to the job")
	fs.BoolVar(&cfg.sequential, "sequential", false, "run the loop's service on ProcessSequentially instead of ProcessAtomically")
	fs.IntVar(&cfg.rate, "rate", 300, "inputs per second")
	fs.DurationVar(&cfg.pace, "pace", 4*time.Second, "average interval between the kills or pauses of members, and of brokers")
	fs.StringVar(&cfg.store, "store", "", "keep the state on disk, with standbys, in a temporary directory below this one; -kills then replaces -for and -pace")
	fs.IntVar(&cfg.kills, "kills", 200, "with -store, the minimum number of kills")
	if err := fs.Parse(args); err != nil {
		return cfg, err
	}
	cfg.fence = *fence == "on"
	given := make(map[string]bool)
	fs.Visit(func(f *flag.Flag) { given[f.Name] = true })
	switch {
	case cfg.store != "" && (given["for"] || given["pace"] || given["fence"]):
		return cfg, errors.New("-for, -pace and -fence do not apply with -store; use -kills")
	case given["kills"] && (cfg.store == "" || cfg.kills < 1):
		return cfg, fmt.Errorf("-kills %d: at least 1 is allowed, and only with -store", cfg.kills)
	case fs.NArg() > 0:
		return cfg, fmt.Errorf("unexpected argument %q", fs.Arg(0))
	case *fence != "on" && *fence != "off":
		return cfg, fmt.Errorf("-fence %q: on and off are allowed", *fence)
	case cfg.tables && (cfg.store != "" || !cfg.fence):
		return cfg, errors.New("-tables needs the job, which does not run with -store or -fence off")
	case cfg.duration < time.Second || cfg.pace < 100*time.Millisecond:
		return cfg, fmt.Errorf("-for %v, -pace %v: at least 1s and 100ms are allowed", cfg.duration, cfg.pace)
	case cfg.rate < 1 || cfg.persist < 0:
		return cfg, fmt.Errorf("-rate %d, -persist %v: at least 1 and 0 are allowed", cfg.rate, cfg.persist)
	}
	if cfg.seed == 0 {
		cfg.seed = rand.Uint64()
	}
	return cfg, nil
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
	logf := func(format string, args ...any) {
		fmt.Fprintf(stderr, "%6.1fs  %s\n", time.Since(began).Seconds(), fmt.Sprintf(format, args...))
	}
	cluster, err := kafkatest.New(ctx, append(cfg.nodes(), kafkatest.Logf(logf))...)
	if err != nil {
		fmt.Fprintln(stdout, "failed:", err)
		return 1
	}
	defer cluster.Close()
	return report(ctx, cfg, cluster, stdout, logf)
}

// nodes returns the options of the cluster that the run needs.
func (cfg config) nodes() []kafkatest.Option {
	if cfg.store != "" {
		return nil
	}
	return []kafkatest.Option{kafkatest.Nodes(3), kafkatest.NodeControl()}
}

// report runs the test, prints the result, and returns the exit status.
func report(ctx context.Context, cfg config, cluster *kafkatest.Cluster, stdout io.Writer, logf func(string, ...any)) int {
	evidenceDir, err := os.MkdirTemp("", "soak-evidence-")
	if err != nil {
		fmt.Fprintln(stdout, "failed:", err)
		return 1
	}

	res, err := soak(ctx, cfg, cluster, evidenceDir, logf)
	hasPassed := err == nil && res.ok()
	if hasPassed || !cfg.fence { // without the fence, a failure is expected
		os.RemoveAll(evidenceDir)
	} else {
		logf("the members' logs and the records are kept in %s", evidenceDir)
	}

	if err != nil {
		fmt.Fprintln(stdout, "failed:", err)
		return 1
	}
	fmt.Fprintln(stdout, res)
	if !hasPassed {
		return 1
	}
	return 0
}

// soak runs the test. An error means that it could not finish; violations are in the result.
func soak(ctx context.Context, cfg config, cluster *kafkatest.Cluster, evidenceDir string, logf func(string, ...any)) (result, error) {
	runLog, err := os.Create(filepath.Join(evidenceDir, "run.log"))
	if err != nil {
		return result{}, err
	}
	defer runLog.Close()
	logf = alsoLogTo(runLog, logf)

	stores := make([]string, memberCount)
	if cfg.store == "" {
		logf("seed %d, fence %v, for %v", cfg.seed, cfg.fence, cfg.duration)
	} else {
		dir, err := os.MkdirTemp(cfg.store, "soak-")
		if err != nil {
			return result{}, fmt.Errorf("-store: %w", err)
		}
		defer os.RemoveAll(dir)
		for i := range stores {
			stores[i] = filepath.Join(dir, fmt.Sprint("store-", i))
		}
		cfg.duration = time.Duration(cfg.kills) * 15 * time.Second // only a limit
		logf("seed %d, %d kills, stores in %s", cfg.seed, cfg.kills, dir)
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.duration+5*time.Minute)
	defer cancel()
	logf("Kafka %s from %s, brokers: %d", cluster.Version(), cluster.Backend(), len(cluster.Brokers()))
	w, err := newEnv(ctx, cfg, cluster.Brokers())
	if err != nil {
		return result{}, err
	}
	defer w.close()

	stopRecording, err := w.record(ctx, evidenceDir)
	if err != nil {
		return result{}, err
	}
	defer func() {
		if err := stopRecording(); err != nil {
			logf("records.log is incomplete: %v", err)
		}
	}()

	members := newMembers(cfg, w, evidenceDir, logf)
	defer members.killAll()
	for _, store := range stores {
		if _, err := members.start(store); err != nil {
			return result{}, err
		}
	}
	reader, err := w.read(ctx, w.checked...)
	if err != nil {
		return result{}, err
	}
	defer reader.Close()
	feed := w.feed(ctx, cfg.rate)
	defer feed.stop()

	var injected faultStats
	if cfg.store == "" {
		injected, err = chaos(ctx, cfg, w, cluster, members, reader, feed, logf)
	} else {
		injected, err = killRepeatedly(ctx, cfg, w, members, reader, logf)
	}
	if err != nil {
		return result{}, err
	}

	logf("fault injection has ended; waiting until all inputs are committed")
	if err := feed.stop(); err != nil {
		return result{}, fmt.Errorf("the test's own producer failed: %w", err)
	}
	if w.job != nil {
		if err := w.awaitJob(ctx, members, reader, logf); err != nil {
			return result{}, err
		}
	}
	for _, service := range w.readersOfInput() {
		if err := service.awaitCommitted(ctx, members, logf); err != nil {
			return result{}, err
		}
	}
	if err := members.stopAll(ctx); err != nil {
		return result{}, err
	}
	return checkResults(ctx, w, reader, feed, injected, logf)
}

// checkResults reads the final logs and checks them.
func checkResults(ctx context.Context, w *env, reader *reader, feed *feed, injected faultStats, logf func(string, ...any)) (result, error) {
	logf("reading everything that is committed")
	if err := reader.CatchUp(ctx); err != nil {
		return result{}, err
	}

	v, err := checkService(ctx, reader, feed, injected.suspects)
	if err != nil {
		return result{}, err
	}
	v.kills, v.pauses, v.others = injected.kills, injected.pauses, injected.others
	v.disk = injected.disk

	if w.hasLoop {
		loop, err := checkService(ctx, reader.of(w.withLoopNames()), feed, injected.suspects)
		if err != nil {
			return result{}, err
		}
		v.addLoop(loop)
	}
	if w.job != nil {
		v.checkJob(reader.jobLogs())
	}
	if w.tables {
		v.checkTables(reader.tableLogs(), v.inputs)
	}
	return v, nil
}

// checkService reads the final states of the reader's group, and checks them with its outputs, dead letters and offsets.
func checkService(ctx context.Context, reader *reader, feed *feed, suspects []suspect) (result, error) {
	states, err := reader.w.read(ctx, reader.w.state)
	if err != nil {
		return result{}, err
	}
	defer states.Close()
	if err := states.CatchUp(ctx); err != nil {
		return result{}, err
	}

	logs := reader.logs()
	logs.acknowledged = feed.acknowledged()
	logs.states = states.states()
	logs.hasTotals = reader.w.hasTotals
	v := check(logs)
	v.ahead = reader.ahead(suspects)
	return v, nil
}
