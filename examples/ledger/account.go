package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// This file is the service: accounts and transfers between them.
//
// The two accounts of a transfer may belong to different members, and a fold can change only its own
// key. So the fold debits the sender and emits a credit event for the receiver to the input topic.
// The debit and the credit event commit in one transaction, so no money is lost.

// event is the value of an input record. The record's key is the account.
type event struct {
	ID     string `json:"id"`
	Kind   string `json:"kind"` // open, transfer or credit
	Amount int    `json:"amount"`
	To     string `json:"to,omitempty"`   // receiver of a transfer
	From   string `json:"from,omitempty"` // sender of a credit
}

// account is the state of a key.
type account struct {
	Balance int `json:"balance"`
}

// notification tells an account holder about a debit or credit.
type notification struct {
	ID      string `json:"id"` // transfer ID
	Account string `json:"account"`
	Amount  int    `json:"amount"` // negative for a debit
}

var errOverdraft = errors.New("overdraft")

// ledger is the service. Its fields are topic names.
type ledger struct{ input, snapshots, notifications, deadLetters string }

// fold applies one event to its account.
func (l ledger) fold(_ context.Context, k *flow.Key[account], r *kgo.Record) error {
	var e event
	if err := json.Unmarshal(r.Value, &e); err != nil {
		return err // Spec.Poison sends failed events to the dead-letter topic
	}
	switch e.Kind {
	case "open":
		k.State.Balance += e.Amount
	case "transfer":
		if e.Amount > k.State.Balance {
			return fmt.Errorf("%w: amount %d exceeds balance %d", errOverdraft, e.Amount, k.State.Balance)
		}
		k.State.Balance -= e.Amount
		k.Emit(jsonRecord(l.input, e.To, event{ID: e.ID, Kind: "credit", Amount: e.Amount, From: string(r.Key)}),
			jsonRecord(l.notifications, string(r.Key), notification{e.ID, string(r.Key), -e.Amount}))
	case "credit":
		k.State.Balance += e.Amount
		k.Emit(jsonRecord(l.notifications, string(r.Key), notification{e.ID, string(r.Key), e.Amount}))
	default:
		return fmt.Errorf("unknown event kind %q: use open, transfer or credit", e.Kind)
	}
	return nil
}

// run runs one member of the service until ctx is canceled.
func (l ledger) run(ctx context.Context, opts ...persistence.Option) error {
	accounts, err := flow.New(flow.Spec[account]{
		Codec:  flow.JSON[account](1),
		Fold:   l.fold,
		Poison: flow.DeadLetters(l.deadLetters),
	})
	if err != nil {
		return err
	}
	// There is no DeadLetterLimit, because most transfers of a backlog can be overdrafts until their credits arrive.
	module, err := persistence.New(append(opts, persistence.SnapshotTopic(l.snapshots), persistence.CreateSnapshotTopic(-1, nil))...)
	if err != nil {
		return err
	}
	return errors.Join(accounts.Run(ctx, module), module.Close(context.Background()))
}

func jsonRecord(topic, key string, value any) *kgo.Record {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // unreachable for this example's types
	}
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: text}
}
