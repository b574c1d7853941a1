package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

// books holds the committed contents of the service's topics.
type books struct {
	// transfers holds the requested transfers by ID.
	transfers map[string]event
	// senders maps each transfer ID to the debited account.
	senders map[string]string
	// openingBalances and balances are the initial and final amounts per account.
	openingBalances map[string]int
	balances        map[string]int
	notifications   []notification
	rejected        []string // IDs of dead-lettered transfers
}

func readBooks(ctx context.Context, env *demo.Env, l ledger) (books, error) {
	b := books{transfers: make(map[string]event), senders: make(map[string]string), openingBalances: make(map[string]int), balances: make(map[string]int)}
	input, err := env.ReadCommitted(ctx, l.input)
	if err != nil {
		return b, err
	}
	for _, r := range input {
		var e event
		if err := json.Unmarshal(r.Value, &e); err != nil {
			return b, err
		}
		switch e.Kind {
		case "open":
			b.openingBalances[string(r.Key)] += e.Amount
		case "transfer":
			b.transfers[e.ID], b.senders[e.ID] = e, string(r.Key)
		}
	}
	notifications, err := env.ReadCommitted(ctx, l.notifications)
	if err != nil {
		return b, err
	}
	for _, r := range notifications {
		var n notification
		if err := json.Unmarshal(r.Value, &n); err != nil {
			return b, err
		}
		b.notifications = append(b.notifications, n)
	}
	rejected, err := env.ReadCommitted(ctx, l.deadLetters)
	if err != nil {
		return b, err
	}
	for _, r := range rejected {
		var e event
		if err := json.Unmarshal(r.Value, &e); err != nil {
			return b, err
		}
		b.rejected = append(b.rejected, e.ID)
	}
	states, err := env.States(ctx, l.snapshots)
	if err != nil {
		return b, err
	}
	for key, text := range states {
		var a account
		if err := json.Unmarshal(text, &a); err != nil {
			return b, err
		}
		b.balances[key] = a.Balance
	}
	return b, nil
}

// audit checks that every transfer was either completed, with one notification per side, or rejected
// once. It also checks that the balances match the notifications and add up to money.
func (b books) audit(money, transfers int) error {
	if len(b.transfers) != transfers {
		return fmt.Errorf("%d transfers were produced, but %d are in the input", transfers, len(b.transfers))
	}
	paid, received, rejected := make(map[string]int), make(map[string]int), make(map[string]int)
	balances := maps.Clone(b.openingBalances)
	for _, n := range b.notifications {
		if n.Amount < 0 {
			paid[n.ID]++
		} else {
			received[n.ID]++
		}
		balances[n.Account] += n.Amount
	}
	for _, id := range b.rejected {
		rejected[id]++
	}
	for _, id := range slices.Sorted(maps.Keys(b.transfers)) {
		completed := paid[id] == 1 && received[id] == 1 && rejected[id] == 0
		wasRejected := paid[id] == 0 && received[id] == 0 && rejected[id] == 1
		if !completed && !wasRejected {
			return fmt.Errorf("transfer %s of %d from %s to %s was paid %d times, received %d times and rejected %d times",
				id, b.transfers[id].Amount, b.senders[id], b.transfers[id].To, paid[id], received[id], rejected[id])
		}
	}
	sum := 0
	for _, key := range slices.Sorted(maps.Keys(balances)) {
		got, ok := b.balances[key]
		switch {
		case !ok:
			return fmt.Errorf("%s has no state", key)
		case got != balances[key]:
			return fmt.Errorf("%s has %d, but its notifications imply %d", key, got, balances[key])
		case got < 0:
			return fmt.Errorf("%s is overdrawn: %d", key, got)
		}
		sum += got
	}
	if sum != money || len(b.balances) != len(balances) {
		return fmt.Errorf("the %d accounts have %d in total, want %d accounts with %d", len(b.balances), sum, len(balances), money)
	}
	return nil
}
