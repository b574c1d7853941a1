package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// This file is the service. It is stateless, so it needs no snapshot topic.

// order is the parsed form of a line such as "17,ann,250".
type order struct {
	ID       int    `json:"id"`
	Customer string `json:"customer"`
	Amount   int    `json:"amount"`
}

// splitter is the service. Its fields are topic names.
type splitter struct{ input, orders, large, deadLetters string }

// parseLine converts a line to a JSON order. A large order goes to both output topics.
func (s splitter) parseLine(_ context.Context, line *kgo.Record) ([]*kgo.Record, error) {
	fields := strings.Split(string(line.Value), ",")
	if len(fields) != 3 {
		return nil, fmt.Errorf("parsing line %q: want ID,CUSTOMER,AMOUNT", line.Value)
	}
	id, err := strconv.Atoi(fields[0])
	if err != nil {
		return nil, fmt.Errorf("parsing the ID: %w", err)
	}
	amount, err := strconv.Atoi(fields[2])
	if err != nil {
		return nil, fmt.Errorf("parsing the amount: %w", err)
	}
	text, err := json.Marshal(order{id, fields[1], amount})
	if err != nil {
		return nil, err
	}
	outputs := []*kgo.Record{{Topic: s.orders, Key: []byte(fields[1]), Value: text}}
	if amount >= 900 {
		outputs = append(outputs, &kgo.Record{Topic: s.large, Key: []byte(fields[1]), Value: text})
	}
	return outputs, nil
}

// run runs one member of the service until ctx is canceled.
func (s splitter) run(ctx context.Context, opts ...persistence.Option) error {
	t, err := flow.NewTransform(flow.Transform{Each: s.parseLine, Poison: flow.DeadLetters(s.deadLetters)})
	if err != nil {
		return err
	}
	module, err := persistence.New(append(opts, persistence.Stateless(), persistence.DeadLetterLimit(100))...)
	if err != nil {
		return err
	}
	return errors.Join(t.Run(ctx, module), module.Close(context.Background()))
}
