// Soak runs a flow for a long time while its processes and its brokers are killed
// and paused at random, and checks in the end that the effect of every input is
// there exactly once, in outputs, dead letters and state, for a read_committed
// reader. The last line begins with ok or failed.
//
// With -store DIR, the members keep their state on disk and have standbys. There is
// then one broker, and the only fault is SIGKILL of members, -kills times.
//
//	run      starts a cluster of three nodes, and tells the story        main.go
//	members  three processes, this program started again, of one group   member.go
//	naive    the same without the fence, which the check must see        naive.go
//	chaos    kills and pauses, from a seed                                chaos.go
//	disturb  what histories of internal/testing/explore do, besides               disturb.go
//	disk     a member's store, and the events that it reports             disk.go
//	kills    the chaos with -store                                        kills.go
//	feed     numbered inputs, all the while                               feed.go
//	reader   everything that is committed, as it comes                    reader.go
//	check    what is wrong with it, without I/O                           check.go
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

// config is what the flags say.
type config struct {
	lasts   time.Duration
	seed    uint64
	fence   bool
	persist time.Duration // 0: each event
	rate    int           // inputs a second
	pace    time.Duration // about how often something is killed or paused
	store   string        // the directory in which the members' stores are created; empty: state in memory
	kills   int           // with store, the least number of SIGKILLs
}

func parse(args []string, stderr io.Writer) (config, error) {
	cfg := config{}
	fs := flag.NewFlagSet("soak", flag.ContinueOnError)
	fs.SetOutput(stderr)
	fs.DurationVar(&cfg.lasts, "for", 10*time.Minute, "how long there is chaos")
	fs.Uint64Var(&cfg.seed, "seed", 0, "of the chaos, to have the same again; 0: another each time")
	fence := fs.String("fence", "on", "off: a plain producer and ordinary commits instead of the library, which must fail")
	fs.DurationVar(&cfg.persist, "persist", 100*time.Millisecond, "how often state is persisted; 0: with each event")
	fs.IntVar(&cfg.rate, "rate", 300, "inputs a second")
	fs.DurationVar(&cfg.pace, "pace", 4*time.Second, "about how often a member and a broker are killed or paused")
	fs.StringVar(&cfg.store, "store", "", "keep the state on disk, with standbys, in a temporary directory below this one; -kills then replaces -for and -pace")
	fs.IntVar(&cfg.kills, "kills", 200, "with -store, how many times members are killed, at least")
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
	case cfg.lasts < time.Second || cfg.pace < 100*time.Millisecond:
		return cfg, fmt.Errorf("-for %v, -pace %v: at least 1s and 100ms are allowed", cfg.lasts, cfg.pace)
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
	tell := func(format string, args ...any) {
		fmt.Fprintf(stderr, "%6.1fs  %s\n", time.Since(began).Seconds(), fmt.Sprintf(format, args...))
	}
	cluster, err := kafkatest.New(ctx, append(cfg.nodes(), kafkatest.Logf(tell))...)
	if err != nil {
		fmt.Fprintln(stdout, "failed:", err)
		return 1
	}
	defer cluster.Close()
	return report(ctx, cfg, cluster, stdout, tell)
}

// nodes is the cluster that the soak needs.
func (cfg config) nodes() []kafkatest.Option {
	if cfg.store != "" {
		return nil
	}
	return []kafkatest.Option{kafkatest.Nodes(3), kafkatest.NodeControl()}
}

// report tells the story and ends with the verdict. It returns the exit status.
func report(ctx context.Context, cfg config, cluster *kafkatest.Cluster, stdout io.Writer, tell func(string, ...any)) int {
	verdict, err := soak(ctx, cfg, cluster, tell)
	if err != nil {
		fmt.Fprintln(stdout, "failed:", err)
		return 1
	}
	fmt.Fprintln(stdout, verdict)
	if !verdict.ok() {
		return 1
	}
	return 0
}

// soak is the story. The error is of what kept it from being told.
func soak(ctx context.Context, cfg config, cluster *kafkatest.Cluster, tell func(string, ...any)) (verdict, error) {
	stores := make([]string, memberCount)
	if cfg.store == "" {
		tell("seed %d, fence %v, for %v", cfg.seed, cfg.fence, cfg.lasts)
	} else {
		dir, err := os.MkdirTemp(cfg.store, "soak-")
		if err != nil {
			return verdict{}, fmt.Errorf("-store: %w", err)
		}
		defer os.RemoveAll(dir)
		for i := range stores {
			stores[i] = filepath.Join(dir, fmt.Sprint("store-", i))
		}
		cfg.lasts = time.Duration(cfg.kills) * 15 * time.Second // only a limit
		tell("seed %d, %d kills, stores in %s", cfg.seed, cfg.kills, dir)
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.lasts+5*time.Minute)
	defer cancel()
	tell("Kafka %s from %s, brokers: %d", cluster.Version(), cluster.Backend(), len(cluster.Brokers()))
	w, err := newWorld(ctx, cfg, cluster.Brokers())
	if err != nil {
		return verdict{}, err
	}
	defer w.close()

	members := newMembers(cfg, w, tell)
	defer members.killAll()
	for _, store := range stores {
		if _, err := members.start(store); err != nil {
			return verdict{}, err
		}
	}
	reader, err := w.read(ctx, w.input, w.output, w.dead)
	if err != nil {
		return verdict{}, err
	}
	defer reader.close()
	feed := w.feed(ctx, cfg.rate)
	defer feed.stop()

	var hurt injuries
	if cfg.store == "" {
		hurt, err = chaos(ctx, cfg, w, cluster, members, reader, feed, tell)
	} else {
		hurt, err = killRepeatedly(ctx, cfg, w, members, reader, tell)
	}
	if err != nil {
		return verdict{}, err
	}

	tell("the chaos is over; waiting until all inputs are committed")
	feed.stop()
	if err := w.awaitCommitted(ctx, members, tell); err != nil {
		return verdict{}, err
	}
	if err := members.stopAll(ctx); err != nil {
		return verdict{}, err
	}
	return conclude(ctx, w, reader, feed, hurt, tell)
}

// conclude reads what there is in the end, and checks it.
func conclude(ctx context.Context, w *world, reader *reader, feed *feed, hurt injuries, tell func(string, ...any)) (verdict, error) {
	tell("reading everything that is committed")
	if err := reader.catchUp(ctx); err != nil {
		return verdict{}, err
	}
	states, err := w.read(ctx, w.state)
	if err != nil {
		return verdict{}, err
	}
	defer states.close()
	if err := states.catchUp(ctx); err != nil {
		return verdict{}, err
	}
	logs := reader.logs()
	logs.acknowledged = feed.acknowledged()
	logs.states = states.states()
	v := check(logs)
	v.kills, v.pauses, v.others, v.ahead = hurt.kills, hurt.pauses, hurt.others, reader.ahead(hurt.suspects)
	v.disk = hurt.disk
	return v, nil
}
