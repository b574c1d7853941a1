package main

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

var statePrefix = flag.String("state-prefix", "", `the prefix of the state keys of the program "counter"`)

// hotKeyDelay limits a hot key's rate, so that its backlog outlasts a graceful stop however fast the broker commits.
const hotKeyDelay = 50 * time.Millisecond

func init() {
	programs["counter"] = func(ctx context.Context) error { return processWithHotKeys(ctx, countOrder) }
	programs["invoices"] = func(ctx context.Context) error { return processWithHotKeys(ctx, bill) }
}

func processWithHotKeys(ctx context.Context, fn func(*persistence.Module, *kgo.Record) error) error {
	return process(ctx, func(module *persistence.Module, e *kgo.Record) error {
		if bytes.HasPrefix(e.Key, []byte("hot")) {
			time.Sleep(hotKeyDelay)
		}
		return fn(module, e)
	})
}

// countOrder makes the same calls as the README's function.
func countOrder(module *persistence.Module, order *kgo.Record) error {
	return addOnce(module, order, *statePrefix+string(order.Key), 1)
}

// bill keeps several states for a customer: the number of closed invoices, and the sum of each invoice. An event is either
// "close" or a charge in cents. A charge that is replayed after a later "close" would be added to a second invoice.
func bill(module *persistence.Module, e *kgo.Record) error {
	closedKey := "closed/" + string(e.Key)
	if string(e.Value) == "close" {
		return addOnce(module, e, closedKey, 1)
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
	return addOnce(module, e, fmt.Sprintf("invoice/%d/%s", n+1, e.Key), cents)
}

// addOnce adds an amount to a state that does not contain the event yet.
func addOnce(module *persistence.Module, e *kgo.Record, stateKey string, amount int) error {
	s, _, err := module.Recover(e.Context, []byte(stateKey))
	if err != nil || s.Contains(e) {
		return err
	}

	n, _ := strconv.Atoi(string(s.Value)) // 0 for a new state
	return module.Write(e.Context, s.Update(e, []byte(strconv.Itoa(n+amount))))
}
