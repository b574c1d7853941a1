// Quickstart keeps account balances with Module.ProcessSequentially, Module.Recover and Module.Write.
//
// Two members share the partitions. One is disconnected halfway through, the other takes over, and a
// third joins. A final audit reads the balances and checks that no event was lost or counted twice.
//
// member.go shows how to use the library.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/examples/internal/demo"
)

func main() { new(scenario).example().Main() }

// scenario holds the flag values and the fold, which tests replace with faulty ones.
type scenario struct {
	events     int
	keys       int
	partitions int
	seed       uint64
	fold       func(*account, *kgo.Record) error
}

func (s *scenario) example() demo.Example {
	if s.fold == nil {
		s.fold = fold
	}
	return demo.Example{Name: "quickstart", Scenario: s.run, Check: s.validate, About: `Folds events into snapshots while members fail and join, and checks that no
event was lost or counted twice.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`,
		Flags: func(fs *flag.FlagSet) {
			fs.IntVar(&s.events, "events", 60_000, "number of events to produce")
			fs.IntVar(&s.keys, "keys", 3_000, "number of distinct keys")
			fs.IntVar(&s.partitions, "partitions", 6, "number of partitions per topic")
			fs.Uint64Var(&s.seed, "seed", 1, "random seed for the events")
		}}
}

func (s *scenario) validate() error {
	switch {
	case s.partitions < 2:
		return fmt.Errorf("-partitions %d: at least 2 are needed, one for each member", s.partitions)
	case s.keys < 1 || s.events < s.keys:
		return fmt.Errorf("-events %d -keys %d: need at least one key and one event for each key", s.events, s.keys)
	}
	return nil
}

func (s *scenario) run(ctx context.Context, env *demo.Env) (string, error) {
	env.Partitions = s.partitions
	topics, err := env.CreateTopics(ctx, "quickstart-events")
	if err != nil {
		return "", err
	}
	svc := &service{snapshotTopic: env.TopicName("quickstart-accounts"), fold: s.fold}
	input, group := topics[0], env.GroupName("quickstart")

	var takeovers atomic.Int64
	start := func(name string, onWrite func()) *demo.Member {
		instance := *svc
		instance.trace = persistence.Trace{
			TakenOver: func(persistence.TakeoverInfo) { takeovers.Add(1) },
			Transaction: func(t persistence.TransactionInfo) {
				if t.Err == nil && t.Records > 0 {
					onWrite()
				}
			},
		}
		return env.Start(ctx, name, group, input, instance.run)
	}

	// Disconnect the member that writes first, since with few keys the other may have nothing to write.
	var members []*demo.Member
	wrote := make(chan int, 2)
	for i, name := range []string{"A", "B"} {
		members = append(members, start(name, sync.OnceFunc(func() { wrote <- i })))
	}
	if err := members[1].WaitForPartition(ctx); err != nil {
		return "", err
	}
	var disconnected, survivor *demo.Member
	disconnect := func(i int) {
		disconnected, survivor = members[i], members[1-i]
		disconnected.Disconnect()
	}
	env.Logf("producing %d events for %d accounts", s.events, s.keys)
	expected := make(ledger)
	rng := rand.New(rand.NewPCG(s.seed, 0))
	var batch []*kgo.Record
	for n := range s.events {
		key := n // use each key once, then random keys
		if key >= s.keys {
			key = rng.IntN(s.keys)
		}
		batch = append(batch, expected.nextEvent(input, fmt.Sprintf("account-%d", key+1), rng))
		if len(batch) < 100 && n < s.events-1 {
			continue
		}
		if err := env.Produce(ctx, batch...); err != nil {
			return "", err
		}
		batch = nil
		if n >= s.events/2 && disconnected == nil {
			select {
			case i := <-wrote:
				disconnect(i)
			default:
			}
		}
	}
	if disconnected == nil {
		select {
		case i := <-wrote:
			disconnect(i)
		case <-ctx.Done():
			return "", fmt.Errorf("waiting for the first write: %w", context.Cause(ctx))
		}
	}
	c := start("C", func() {})
	if err := env.WaitUntilProcessed(ctx, group, input, survivor, c); err != nil {
		return "", err
	}
	env.Logf("all events are persisted")
	for _, m := range []*demo.Member{survivor, c} {
		if err := m.Stop(); err != nil {
			return "", err
		}
	}
	disconnected.StopDisconnected()

	accounts, err := readAccounts(ctx, env, svc.snapshotTopic)
	if err != nil {
		return "", err
	}
	result := expected.compare(accounts)
	text := fmt.Sprintf("events=%d keys=%d owners=%d lost=%d duplicated=%d", s.events, len(accounts), takeovers.Load(), result.lost, result.duplicated)
	if result.problem != "" {
		return "", fmt.Errorf("%s: %s", text, result.problem)
	}
	return text, nil
}

// ledger holds the expected final totals of each account.
type ledger map[string]totals

type totals struct {
	events  int64
	balance int64
}

// nextEvent returns a random event for key and adds it to the expected totals.
func (l ledger) nextEvent(topic, key string, rng *rand.Rand) *kgo.Record {
	e := l[key]
	amount := rng.Int64N(201) - 100
	e.events++
	e.balance += amount
	l[key] = e
	value, err := json.Marshal(event{N: e.events, Amount: amount})
	if err != nil {
		panic(err) // unreachable for a struct of integers
	}
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: value}
}
