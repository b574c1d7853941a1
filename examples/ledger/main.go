// Ledger transfers money between accounts with a flow. It emits a notification for each payment and
// sends overdrafts to a dead-letter topic. One of two members is disconnected halfway through. A
// final audit checks that no money was created or lost and that each notification was written once.
//
// The service is in account.go, and the audit in audit.go.
package main

import (
	"context"
	"fmt"
	"math/rand/v2"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/stage"
)

var example = stage.Example{Name: "ledger", Tell: tell, About: `Transfers money between accounts, disconnects one of two members, and audits
the balances.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

const (
	accounts  = 50
	opening   = 1_000
	transfers = 3_000
)

func tell(ctx context.Context, s *stage.Stage) (string, error) {
	topics, err := s.Topics(ctx, "ledger", "ledger-notifications", "ledger-refused")
	if err != nil {
		return "", err
	}
	l := ledger{input: topics[0], snapshots: s.Topic("ledger-accounts"), notifications: topics[1], refused: topics[2]}
	group := s.Group("ledger")

	a := s.Start(ctx, "A", group, l.input, l.run)
	b := s.Start(ctx, "B", group, l.input, l.run)
	if err := b.Own(ctx); err != nil {
		return "", err
	}
	s.Say("opening %d accounts with a balance of %d each", accounts, opening)
	for i := range accounts {
		if err := s.Produce(ctx, record(l.input, name(i), event{ID: fmt.Sprint("o", i), Kind: "open", Amount: opening})); err != nil {
			return "", err
		}
	}
	if err := s.Settle(ctx, group, l.input, a, b); err != nil {
		return "", err
	}

	s.Say("producing %d transfers", transfers)
	rng := rand.New(rand.NewPCG(1, 1))
	var batch []*kgo.Record
	for i := range transfers {
		from, to := rng.IntN(accounts), rng.IntN(accounts)
		batch = append(batch, record(l.input, name(from), event{ID: fmt.Sprint("t", i), Kind: "transfer", Amount: 1 + rng.IntN(200), To: name(to)}))
		if len(batch) == 100 {
			if err := s.Produce(ctx, batch...); err != nil {
				return "", err
			}
			batch = nil
		}
		if i == transfers/2 {
			b.CutOff()
		}
	}
	c := s.Start(ctx, "C", group, l.input, l.run)
	if err := s.Settle(ctx, group, l.input, a, c); err != nil {
		return "", err
	}
	s.Say("all events are processed")
	if err := a.Stop(); err != nil {
		return "", err
	}
	if err := c.Stop(); err != nil {
		return "", err
	}
	b.Await()

	books, err := read(ctx, s, l)
	if err != nil {
		return "", err
	}
	if err := books.audit(accounts*opening, transfers); err != nil {
		return "", err
	}
	return fmt.Sprintf("accounts=%d money=%d transfers=%d refused=%d notifications=%d lost=0 duplicated=0",
		len(books.balances), accounts*opening, transfers, len(books.refused), len(books.notifications)), nil
}

func name(i int) string { return fmt.Sprintf("account-%02d", i) }
