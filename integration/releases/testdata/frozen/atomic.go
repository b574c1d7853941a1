package main

import (
	"bytes"
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file has the programs of hotkeys.go under Module.ProcessAtomically. They never ask Snapshot.Contains.
// It is written against release 398cf374.

func init() {
	programs["atomic-counter"] = func(ctx context.Context) error { return processAtomically(ctx, countOrderAtomically) }
	programs["atomic-invoices"] = func(ctx context.Context) error { return processAtomically(ctx, billAtomically) }
}

func processAtomically(ctx context.Context, fn func(*persistence.Module, *kgo.Record) error) error {
	return serve(ctx, func(ctx context.Context, module *persistence.Module) error {
		return module.ProcessAtomically(ctx, func(e *kgo.Record) error {
			hangIfKeyIs(*stuckKey, e)
			if bytes.HasPrefix(e.Key, []byte("hot")) {
				time.Sleep(hotKeyDelay)
			}
			return fn(module, e)
		})
	}, *input)
}

// countOrderAtomically makes the same calls as the README's function.
func countOrderAtomically(module *persistence.Module, order *kgo.Record) error {
	return addAmount(module, order, *statePrefix+string(order.Key), 1)
}

// billAtomically is like bill, but adds each charge in two writes.
func billAtomically(module *persistence.Module, e *kgo.Record) error {
	closedKey := "closed/" + string(e.Key)
	if string(e.Value) == "close" {
		return addAmount(module, e, closedKey, 1)
	}

	cents, err := strconv.Atoi(string(e.Value))
	if err != nil {
		return err
	}
	closed, _, err := module.Recover(e.Context, []byte(closedKey))
	if err != nil {
		return err
	}

	n, _ := strconv.Atoi(string(closed.Value)) // 0 for a new customer
	invoiceKey := fmt.Sprintf("invoice/%d/%s", n+1, e.Key)
	if err := addAmount(module, e, invoiceKey, cents/2); err != nil {
		return err
	}
	return addAmount(module, e, invoiceKey, cents-cents/2)
}

func addAmount(module *persistence.Module, e *kgo.Record, stateKey string, amount int) error {
	s, _, err := module.Recover(e.Context, []byte(stateKey))
	if err != nil {
		return err
	}

	n, _ := strconv.Atoi(string(s.Value)) // 0 for a new state
	return module.Write(e.Context, s.Update(e, []byte(strconv.Itoa(n+amount))))
}
