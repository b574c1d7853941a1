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

	"github.com/kafkafence/persistence/examples/internal/demo"
)

var example = demo.Example{Name: "ledger", Scenario: runScenario, About: `Transfers money between accounts, disconnects one of two members, and audits
the balances.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

const (
	accounts       = 50
	openingBalance = 1_000
	transfers      = 3_000
)

func runScenario(ctx context.Context, env *demo.Env) (string, error) {
	topics, err := env.CreateTopics(ctx, "ledger", "ledger-notifications", "ledger-refused")
	if err != nil {
		return "", err
	}
	l := ledger{input: topics[0], snapshots: env.TopicName("ledger-accounts"), notifications: topics[1], deadLetters: topics[2]}
	group := env.GroupName("ledger")

	a := env.Start(ctx, "A", group, l.input, l.run)
	b := env.Start(ctx, "B", group, l.input, l.run)
	if err := b.WaitForPartition(ctx); err != nil {
		return "", err
	}
	env.Logf("opening %d accounts with a balance of %d each", accounts, openingBalance)
	for i := range accounts {
		if err := env.Produce(ctx, jsonRecord(l.input, accountKey(i), event{ID: fmt.Sprint("o", i), Kind: "open", Amount: openingBalance})); err != nil {
			return "", err
		}
	}
	if err := env.WaitUntilProcessed(ctx, group, l.input, a, b); err != nil {
		return "", err
	}

	env.Logf("producing %d transfers", transfers)
	rng := rand.New(rand.NewPCG(1, 1))
	var batch []*kgo.Record
	for i := range transfers {
		from, to := rng.IntN(accounts), rng.IntN(accounts)
		batch = append(batch, jsonRecord(l.input, accountKey(from), event{ID: fmt.Sprint("t", i), Kind: "transfer", Amount: 1 + rng.IntN(200), To: accountKey(to)}))
		if len(batch) == 100 {
			if err := env.Produce(ctx, batch...); err != nil {
				return "", err
			}
			batch = nil
		}
		if i == transfers/2 {
			b.Disconnect()
		}
	}
	c := env.Start(ctx, "C", group, l.input, l.run)
	if err := env.WaitUntilProcessed(ctx, group, l.input, a, c); err != nil {
		return "", err
	}
	env.Logf("all events are processed")
	if err := a.Stop(); err != nil {
		return "", err
	}
	if err := c.Stop(); err != nil {
		return "", err
	}
	b.StopDisconnected()

	books, err := readBooks(ctx, env, l)
	if err != nil {
		return "", err
	}
	if err := books.audit(accounts*openingBalance, transfers); err != nil {
		return "", err
	}
	return fmt.Sprintf("accounts=%d money=%d transfers=%d refused=%d notifications=%d lost=0 duplicated=0",
		len(books.balances), accounts*openingBalance, transfers, len(books.rejected), len(books.notifications)), nil
}

func accountKey(i int) string { return fmt.Sprintf("account-%02d", i) }
