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

	"github.com/kafkafence/persistence/examples/internal/stage"
)

var example = stage.Example{Name: "zombie", Tell: tell, About: `Lets a stale owner write a snapshot, with and without fencing, and compares
the resulting state.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

// The balance at each step of the scenario is the input offset times deposit.
const (
	account = "account-1"
	deposit = 10

	first  = 10 // owner 1 writes 100
	stale  = 11 // owner 1 pauses with 110
	newer  = 15 // owner 2 writes 150
	ending = 17 // owner 3 should reach 170
)

// outcome is the result of one variant of the scenario.
type outcome struct {
	stale     int   // owner 1's unwritten balance when it paused
	newer     int   // the balance that owner 2 wrote
	write     error // the error of owner 1's stale write
	refused   bool
	byBroker  bool  // the rejection came from a broker, not from the member
	committed int64 // the group's offset after the stale write
	recovered int   // the balance that owner 3 recovered
	resumed   int64 // the offset at which owner 3 resumed
	final     int   // the balance after two more deposits
}

func (o outcome) fence() string {
	if o.byBroker {
		return "the broker"
	}
	return "the member itself"
}

// runScenario runs both variants concurrently and compares them.
func tell(ctx context.Context, on *stage.Stage) (string, error) {
	on.Partitions = 1
	var plain, fenced outcome
	ctx, abandon := context.WithCancelCause(ctx)
	defer abandon(nil)
	var both sync.WaitGroup
	one := func(name string, tell func(context.Context, *scene) (outcome, error), into *outcome) error {
		s, err := newScene(ctx, on, name)
		if err != nil {
			return err
		}
		both.Go(func() {
			var err error
			if *into, err = tell(ctx, s); err != nil {
				abandon(fmt.Errorf("%s: %w", name, err))
			}
		})
		return nil
	}
	err := one("without", tellPlain, &plain)
	if err == nil {
		err = one("with", tellFenced, &fenced)
	}
	if err != nil {
		abandon(err)
	}
	both.Wait()
	if err := context.Cause(ctx); err != nil {
		return "", err
	}

	compare(on.Out, plain, fenced)
	lost := ending*deposit - plain.final
	switch {
	case fenced.final != ending*deposit || !fenced.refused:
		return "", fmt.Errorf("with the library the balance is %d, want %d", fenced.final, ending*deposit)
	case lost == 0:
		return "", errors.New("inconclusive run: the unfenced write lost no deposits")
	}
	return fmt.Sprintf("without the library %d of %d were lost; with it the stale write was refused by %s and nothing was lost",
		lost, ending*deposit, fenced.fence()), nil
}

// printComparison prints the two outcomes as a table.
func compare(w io.Writer, plain, fenced outcome) {
	fmt.Fprintln(w)
	tw := tabwriter.NewWriter(w, 0, 0, 3, ' ', 0)
	row := func(what string, cell func(o outcome) string) {
		fmt.Fprintf(tw, "%s\t%s\t%s\n", what, cell(plain), cell(fenced))
	}
	fmt.Fprintln(tw, "\twithout the library\twith the library")
	row("owner 1 pauses with", func(o outcome) string { return strconv.Itoa(o.stale) })
	row("owner 2 writes", func(o outcome) string { return strconv.Itoa(o.newer) })
	row("owner 1 wakes up and writes", func(o outcome) string {
		if o.refused {
			return "rejected"
		}
		return "accepted"
	})
	row("committed offset", func(o outcome) string { return strconv.FormatInt(o.committed, 10) })
	row("owner 3 recovers", func(o outcome) string { return fmt.Sprintf("%d, resumes at %d", o.recovered, o.resumed) })
	row("two deposits later", func(o outcome) string { return strconv.Itoa(o.final) })
	row(fmt.Sprintf("compared with the correct %d", ending*deposit), func(o outcome) string {
		return fmt.Sprintf("%d lost", ending*deposit-o.final)
	})
	tw.Flush()
	fmt.Fprintf(w, "\nrejected by %s:\n  %v\n\n", fenced.fence(), fenced.write)
}

// variant holds the topics and the group of one run, with or without the library.
type scene struct {
	on        *stage.Stage
	name      string
	input     string
	snapshots string
	group     string
	deposits  int
}

func newScene(ctx context.Context, on *stage.Stage, name string) (*scene, error) {
	inputs, err := on.Topics(ctx, "zombie-"+name+"-deposits")
	if err != nil {
		return nil, err
	}
	s := &scene{on: on, name: name, input: inputs[0], snapshots: on.Topic("zombie-" + name + "-balances"), group: on.Group("zombie-" + name)}
	compact := "compact"
	return s, on.CreateTopic(ctx, s.snapshots, on.Partitions, map[string]*string{"cleanup.policy": &compact})
}

func (s *scene) say(format string, args ...any) {
	s.on.Say("%-8s %s", s.name, fmt.Sprintf(format, args...))
}

// depositUntil produces deposits until the input's end offset equals offset.
func (s *scene) depositUntil(ctx context.Context, offset int) error {
	for ; s.deposits < offset; s.deposits++ {
		r := &kgo.Record{Topic: s.input, Key: []byte(account), Value: []byte(strconv.Itoa(deposit))}
		if err := s.on.Produce(ctx, r); err != nil {
			return err
		}
	}
	return nil
}

// groupOptions returns the kgo options that all owners share.
func (s *scene) member() []kgo.Opt {
	return []kgo.Opt{kgo.SeedBrokers(s.on.Brokers...), kgo.ConsumerGroup(s.group), kgo.ConsumeTopics(s.input),
		kgo.SessionTimeout(s.on.Session), kgo.HeartbeatInterval(s.on.Session / 10)}
}

func amount(text []byte) (int, error) {
	n, err := strconv.Atoi(string(text))
	if err != nil {
		return 0, fmt.Errorf("parsing the amount: %w", err)
	}
	return n, nil
}
