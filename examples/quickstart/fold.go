package main

import (
	"encoding/json"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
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

	// sourceOffset is the offset of the last event folded. It is stored in Snapshot.SourceOffset, not in
	// the JSON value.
	sourceOffset int64
}

// newAccount returns an empty account. Its source offset is -1 because 0 is a valid offset.
func newAccount() *account { return &account{sourceOffset: -1} }

// fold applies an input record to its account and reports whether the account changed.
//
// A takeover can replay events, because the group's committed offset may be behind some snapshots,
// though never ahead. An event at or below the source offset is already in the state. Skipping it
// makes each event count exactly once.
func fold(a *account, r *kgo.Record) (changed bool, err error) {
	if r.Offset <= a.sourceOffset {
		return false, nil
	}
	var e event
	if err := json.Unmarshal(r.Value, &e); err != nil {
		return false, fmt.Errorf("decoding the event at offset %d of partition %d: %w", r.Offset, r.Partition, err)
	}
	a.sourceOffset = r.Offset

	switch next := a.Last + 1; {
	case e.N > next:
		a.Lost += e.N - next
	case e.N < next:
		a.Duplicated++
	}
	a.Last = max(a.Last, e.N)
	a.Balance += e.Amount
	a.Events++
	return true, nil
}

// snapshot encodes the account for Partition.Write.
func (a *account) snapshot(key string) (persistence.Snapshot, error) {
	value, err := json.Marshal(a)
	return persistence.Snapshot{Key: []byte(key), Value: value, SourceOffset: a.sourceOffset}, err
}

// load stores a recovered snapshot in accounts, replacing any earlier one of the key. A tombstone
// leaves an empty account that keeps the source offset, so that replayed events cannot restore the
// deleted key.
func load(accounts map[string]*account, s persistence.Snapshot) error {
	a := newAccount()
	if s.Value != nil {
		if err := json.Unmarshal(s.Value, a); err != nil {
			return fmt.Errorf("decoding the snapshot of %s at offset %d: %w", s.Key, s.LogOffset, err)
		}
	}
	a.sourceOffset = s.SourceOffset
	accounts[string(s.Key)] = a
	return nil
}
