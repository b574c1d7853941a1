package main

import (
	"flag"
	"fmt"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file's functions keep sums in their states, and have no outputs.

var statePrefix = flag.String("state-prefix", "", `the prefix of the state keys of the programs with "-counter"`)

func init() {
	addPrograms("-counter", countOrder(addAmount), countOrder(addOnce))
	addPrograms("-invoices", bill(addInTwoWrites), billOnce)
	addPrograms("-twice", countTwice(addAmount), countTwice(addOnce))
	addPrograms("-pool", addToPool(addAmount), addToPool(addOnce))
}

// addFunc adds an event's amount to a state.
type addFunc = func(module *persistence.Module, e *kgo.Record, stateKey string, amount int) error

// countOrder makes the same calls as the README's function.
func countOrder(add addFunc) recordFunc {
	return func(module *persistence.Module, order *kgo.Record) error {
		return add(module, order, *statePrefix+string(order.Key), 1)
	}
}

// countTwice counts each event with two writes: under its own key, and under a prefixed key.
func countTwice(add addFunc) recordFunc {
	return func(module *persistence.Module, e *kgo.Record) error {
		if err := add(module, e, string(e.Key), 1); err != nil {
			return err
		}
		return add(module, e, "again/"+string(e.Key), 1)
	}
}

// addToPool counts the events of all keys in one state for each partition.
func addToPool(add addFunc) recordFunc {
	return func(module *persistence.Module, e *kgo.Record) error {
		return add(module, e, fmt.Sprint("pool-", e.Partition), 1)
	}
}

// bill keeps several states for a customer: the number of closed invoices, and the sum of each invoice. An event is either
// "close" or a charge in cents. A charge that is replayed after a later "close" would be added to a second invoice.
func bill(add addFunc) recordFunc {
	return func(module *persistence.Module, e *kgo.Record) error {
		closedKey := closedKeyOf(e)
		if string(e.Value) == "close" {
			return add(module, e, closedKey, 1)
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
		return add(module, e, fmt.Sprintf("invoice/%d/%s", n+1, e.Key), cents)
	}
}

// billOnce also asks the state that a charge only reads. A handler needs that, because it gets finished records again.
func billOnce(module *persistence.Module, e *kgo.Record) error {
	closed, _, err := module.Recover(e.Context, []byte(closedKeyOf(e)))
	if err != nil || closed.Contains(e) {
		return err
	}
	return bill(addOnce)(module, e)
}

func closedKeyOf(e *kgo.Record) string { return "closed/" + string(e.Key) }

func addAmount(module *persistence.Module, e *kgo.Record, stateKey string, amount int) error {
	s, _, err := module.Recover(e.Context, []byte(stateKey))
	if err != nil {
		return err
	}

	n, _ := strconv.Atoi(string(s.Value)) // 0 for a new state
	return module.Write(e.Context, s.Update(e, []byte(strconv.Itoa(n+amount))))
}

func addInTwoWrites(module *persistence.Module, e *kgo.Record, stateKey string, amount int) error {
	if err := addAmount(module, e, stateKey, amount/2); err != nil {
		return err
	}
	return addAmount(module, e, stateKey, amount-amount/2)
}

// addOnce adds an amount to a state that does not contain the event yet.
func addOnce(module *persistence.Module, e *kgo.Record, stateKey string, amount int) error {
	s, _, err := module.Recover(e.Context, []byte(stateKey))
	if err != nil || s.Contains(e) {
		return err
	}
	return addAmount(module, e, stateKey, amount)
}
