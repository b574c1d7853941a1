package main

import (
	"encoding/json"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"
)

// event is a deposit or withdrawal. N is its sequence number within the key, starting at 1.
type event struct {
	N      int64 `json:"n"`
	Amount int64 `json:"amount"`
}

// account is the state of one key.
type account struct {
	Balance int64 `json:"balance"`
	Events  int64 `json:"events"` // number of events folded
	Last    int64 `json:"last"`   // highest sequence number folded

	// Lost and Duplicated count gaps and repeats in the sequence numbers. They are part of the state so
	// that a crash cannot hide them.
	Lost       int64 `json:"lost"`
	Duplicated int64 `json:"duplicated"`
}

// fold applies an input record to its account.
func fold(a *account, r *kgo.Record) error {
	var e event
	if err := json.Unmarshal(r.Value, &e); err != nil {
		return fmt.Errorf("decoding the event: %w", err)
	}

	switch next := a.Last + 1; {
	case e.N > next:
		a.Lost += e.N - next
	case e.N < next:
		a.Duplicated++
	}
	a.Last = max(a.Last, e.N)
	a.Balance += e.Amount
	a.Events++
	return nil
}
