// Zombie shows how a stale owner corrupts state, and how fencing prevents it.
//
// An account receives deposits of 10. Its owner has written a snapshot of 100, folds one more
// deposit, and pauses before writing 110. The group reassigns the partition to a second owner, which
// writes 150 and commits its offset. The first owner then resumes, unaware of the rebalance, and
// writes 110.
//
// The scenario runs twice, concurrently and on separate topics:
//
//	plain.go   without the library: the write is accepted
//	fenced.go  with the library: the write is rejected
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"sync"
	"text/tabwriter"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

var example = demo.Example{Name: "zombie", Scenario: runScenario, About: `Lets a stale owner write a snapshot, with and without fencing, and compares
the resulting state.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

// The balance at each step of the scenario is the input offset times deposit.
const (
	account = "account-1"
	deposit = 10

	firstOffset = 10 // owner 1 writes 100
	staleOffset = 11 // owner 1 pauses with 110
	newerOffset = 15 // owner 2 writes 150
	finalOffset = 17 // owner 3 should reach 170
)

// outcome is the result of one variant of the scenario.
type outcome struct {
	stale     int   // owner 1's unwritten balance when it paused
	newer     int   // the balance that owner 2 wrote
	writeErr  error // the error of owner 1's stale write
	rejected  bool
	byBroker  bool  // the rejection came from a broker, not from the member
	committed int64 // the group's offset after the stale write
	recovered int   // the balance that owner 3 recovered
	resumed   int64 // the offset at which owner 3 resumed
	final     int   // the balance after two more deposits
}

func (o outcome) rejectedBy() string {
	if o.byBroker {
		return "the broker"
	}
	return "the member itself"
}

// runScenario runs both variants concurrently and compares them.
func runScenario(ctx context.Context, env *demo.Env) (string, error) {
	env.Partitions = 1
	var plain, fenced outcome
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var wg sync.WaitGroup
	start := func(name string, run func(context.Context, *variant) (outcome, error), result *outcome) error {
		v, err := newVariant(ctx, env, name)
		if err != nil {
			return err
		}
		wg.Go(func() {
			var err error
			if *result, err = run(ctx, v); err != nil {
				cancel(fmt.Errorf("%s: %w", name, err))
			}
		})
		return nil
	}
	err := start("without", runPlain, &plain)
	if err == nil {
		err = start("with", runFenced, &fenced)
	}
	if err != nil {
		cancel(err)
	}
	wg.Wait()
	if err := context.Cause(ctx); err != nil {
		return "", err
	}

	printComparison(env.Out, plain, fenced)
	lost := finalOffset*deposit - plain.final
	switch {
	case fenced.final != finalOffset*deposit || !fenced.rejected:
		return "", fmt.Errorf("with the library the balance is %d, want %d", fenced.final, finalOffset*deposit)
	case lost == 0:
		return "", errors.New("inconclusive run: the unfenced write lost no deposits")
	}
	return fmt.Sprintf("without the library %d of %d were lost; with it the stale write was refused by %s and nothing was lost",
		lost, finalOffset*deposit, fenced.rejectedBy()), nil
}

// printComparison prints the two outcomes as a table.
func printComparison(w io.Writer, plain, fenced outcome) {
	fmt.Fprintln(w)
	tw := tabwriter.NewWriter(w, 0, 0, 3, ' ', 0)
	row := func(label string, cell func(o outcome) string) {
		fmt.Fprintf(tw, "%s\t%s\t%s\n", label, cell(plain), cell(fenced))
	}
	fmt.Fprintln(tw, "\twithout the library\twith the library")
	row("owner 1 pauses with", func(o outcome) string { return strconv.Itoa(o.stale) })
	row("owner 2 writes", func(o outcome) string { return strconv.Itoa(o.newer) })
	row("owner 1 wakes up and writes", func(o outcome) string {
		if o.rejected {
			return "rejected"
		}
		return "accepted"
	})
	row("committed offset", func(o outcome) string { return strconv.FormatInt(o.committed, 10) })
	row("owner 3 recovers", func(o outcome) string { return fmt.Sprintf("%d, resumes at %d", o.recovered, o.resumed) })
	row("two deposits later", func(o outcome) string { return strconv.Itoa(o.final) })
	row(fmt.Sprintf("compared with the correct %d", finalOffset*deposit), func(o outcome) string {
		return fmt.Sprintf("%d lost", finalOffset*deposit-o.final)
	})
	tw.Flush()
	fmt.Fprintf(w, "\nrejected by %s:\n  %v\n\n", fenced.rejectedBy(), fenced.writeErr)
}

// variant holds the topics and the group of one run, with or without the library.
type variant struct {
	env       *demo.Env
	name      string
	input     string
	snapshots string
	group     string
	deposits  int
}

func newVariant(ctx context.Context, env *demo.Env, name string) (*variant, error) {
	inputs, err := env.CreateTopics(ctx, "zombie-"+name+"-deposits")
	if err != nil {
		return nil, err
	}
	v := &variant{env: env, name: name, input: inputs[0], snapshots: env.TopicName("zombie-" + name + "-balances"), group: env.GroupName("zombie-" + name)}
	compact := "compact"
	return v, env.CreateTopic(ctx, v.snapshots, env.Partitions, map[string]*string{"cleanup.policy": &compact})
}

func (v *variant) logf(format string, args ...any) {
	v.env.Logf("%-8s %s", v.name, fmt.Sprintf(format, args...))
}

// depositUntil produces deposits until the input's end offset equals offset.
func (v *variant) depositUntil(ctx context.Context, offset int) error {
	for ; v.deposits < offset; v.deposits++ {
		r := &kgo.Record{Topic: v.input, Key: []byte(account), Value: []byte(strconv.Itoa(deposit))}
		if err := v.env.Produce(ctx, r); err != nil {
			return err
		}
	}
	return nil
}

// groupOptions returns the kgo options that all owners share.
func (v *variant) groupOptions() []kgo.Opt {
	return []kgo.Opt{kgo.SeedBrokers(v.env.Brokers...), kgo.ConsumerGroup(v.group), kgo.ConsumeTopics(v.input),
		kgo.SessionTimeout(v.env.SessionTimeout), kgo.HeartbeatInterval(v.env.SessionTimeout / 10)}
}

func parseAmount(text []byte) (int, error) {
	n, err := strconv.Atoi(string(text))
	if err != nil {
		return 0, fmt.Errorf("parsing the amount: %w", err)
	}
	return n, nil
}
