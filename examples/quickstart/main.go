// Quickstart keeps account balances with the core API, without package flow.
//
// Two members share the partitions. One is disconnected halfway through, the other takes over, and a
// third joins. A final recovery reads the balances and checks that no event was lost or counted
// twice.
//
// member.go shows how to use the library, and fold.go how to skip replayed events.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/stage"
)

func main() { new(story).example().Main() }

// scenario holds the flag values and the fold, which tests replace with faulty ones.
type story struct {
	events     int
	keys       int
	partitions int
	seed       uint64
	fold       func(*account, *kgo.Record) (bool, error)
}

func (s *story) example() stage.Example {
	if s.fold == nil {
		s.fold = fold
	}
	return stage.Example{Name: "quickstart", Tell: s.tell, Check: s.check, About: `Folds events into snapshots while members fail and join, and checks that no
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

func (s *story) check() error {
	switch {
	case s.partitions < 2:
		return fmt.Errorf("-partitions %d: at least 2 are needed, one for each member", s.partitions)
	case s.keys < 1 || s.events < s.keys:
		return fmt.Errorf("-events %d -keys %d: need at least one key and one event for each key", s.events, s.keys)
	}
	return nil
}

func (s *story) tell(ctx context.Context, on *stage.Stage) (string, error) {
	on.Partitions = s.partitions
	topics, err := on.Topics(ctx, "quickstart-events")
	if err != nil {
		return "", err
	}
	svc := &service{stage: on, snapshots: on.Topic("quickstart-accounts"), fold: s.fold, tally: new(tally)}
	input, group := topics[0], on.Group("quickstart")

	// Disconnect the member that writes first, since with few keys the other may have nothing to write.
	var members []*stage.Member
	wrote := make(chan int, 2)
	for i, name := range []string{"A", "B"} {
		own := *svc
		own.written = sync.OnceFunc(func() { wrote <- i })
		members = append(members, on.Start(ctx, name, group, input, own.run))
	}
	if err := members[1].Own(ctx); err != nil {
		return "", err
	}
	var gone, stays *stage.Member
	cutOff := func(i int) {
		gone, stays = members[i], members[1-i]
		gone.CutOff()
	}
	on.Say("producing %d events for %d accounts", s.events, s.keys)
	books := make(ledger)
	rng := rand.New(rand.NewPCG(s.seed, 0))
	var batch []*kgo.Record
	for made := range s.events {
		key := made // use each key once, then random keys
		if key >= s.keys {
			key = rng.IntN(s.keys)
		}
		batch = append(batch, books.draw(input, fmt.Sprintf("account-%d", key+1), rng))
		if len(batch) < 100 && made < s.events-1 {
			continue
		}
		if err := on.Produce(ctx, batch...); err != nil {
			return "", err
		}
		batch = nil
		if made >= s.events/2 && gone == nil {
			select {
			case i := <-wrote:
				cutOff(i)
			default:
			}
		}
	}
	if gone == nil {
		select {
		case i := <-wrote:
			cutOff(i)
		case <-ctx.Done():
			return "", fmt.Errorf("waiting for the first write: %w", context.Cause(ctx))
		}
	}
	c := on.Start(ctx, "C", group, input, svc.run)
	if err := on.Settle(ctx, group, input, stays, c); err != nil {
		return "", err
	}
	on.Say("all events are persisted; %d replayed events were skipped", svc.replays.Load())
	for _, m := range []*stage.Member{stays, c} {
		if err := m.Stop(); err != nil {
			return "", err
		}
	}
	gone.Await()

	accounts, err := svc.readBack(ctx, group, input)
	if err != nil {
		return "", err
	}
	v := books.compare(accounts)
	text := fmt.Sprintf("events=%d keys=%d owners=%d lost=%d duplicated=%d", s.events, len(accounts), svc.owners.Load(), v.lost, v.duplicated)
	if v.wrong != "" {
		return "", fmt.Errorf("%s: %s", text, v.wrong)
	}
	return text, nil
}

// ledger holds the expected final totals of each account.
type ledger map[string]entry

type entry struct {
	events  int64
	balance int64
}

// nextEvent returns a random event for key and adds it to the expected totals.
func (l ledger) draw(topic, key string, rng *rand.Rand) *kgo.Record {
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
