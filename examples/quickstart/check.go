package main

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

// readAccounts returns the committed accounts. Any read_committed consumer can read a snapshot topic.
func readAccounts(ctx context.Context, env *demo.Env, snapshotTopic string) (map[string]*account, error) {
	states, err := env.States(ctx, snapshotTopic)
	if err != nil {
		return nil, err
	}

	accounts := make(map[string]*account)
	for key, state := range states {
		a := new(account)
		if err := json.Unmarshal(state, a); err != nil {
			return nil, fmt.Errorf("decoding the snapshot of %s: %w", key, err)
		}
		accounts[key] = a
	}
	return accounts, nil
}

// auditResult counts the events that were lost or counted twice.
type auditResult struct {
	lost       int64
	duplicated int64
	problem    string // describes the incorrect accounts; empty if there are none
}

// compare checks the committed accounts against the expected totals.
func (l ledger) compare(accounts map[string]*account) (result auditResult) {
	var wrong []string
	for key, want := range l {
		a := accounts[key]
		if a == nil {
			a = new(account)
		}
		result.lost += a.Lost + want.events - a.Last
		result.duplicated += a.Duplicated

		totalsMatch := a.Balance == want.balance && a.Events == want.events && a.Last == want.events
		if !totalsMatch || a.Lost > 0 || a.Duplicated > 0 {
			wrong = append(wrong, fmt.Sprintf("%s is %+v, want %d events and a balance of %d", key, *a, want.events, want.balance))
		}
	}

	for key, a := range accounts {
		if _, ok := l[key]; !ok {
			wrong = append(wrong, fmt.Sprintf("%s is %+v, but should not exist", key, *a))
		}
	}

	if len(wrong) > 0 {
		slices.Sort(wrong)
		result.problem = fmt.Sprintf("%d accounts are wrong, for example: %s", len(wrong), wrong[0])
	}
	return result
}
