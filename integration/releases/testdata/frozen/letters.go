package main

import (
	"bytes"
	"context"
	"errors"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file is written against release 398cf374. Its programs count like "process", and write a dead letter for each bad event.

const lettersTopic = "letters"

var errBadEvent = errors.New("the event is bad")

func init() {
	programs["letters"] = func(ctx context.Context) error { return process(ctx, rejectOrCount) }
	programs["atomic"] = func(ctx context.Context) error { return processAtomically(ctx, countThenReject) }
}

func isBad(e *kgo.Record) bool { return bytes.HasPrefix(e.Value, []byte("bad")) }

func rejectOrCount(module *persistence.Module, e *kgo.Record) error {
	if isBad(e) {
		return module.DeadLetter(e, lettersTopic, errBadEvent)
	}
	return applyCount(module, e)
}

// countThenReject never asks Snapshot.Contains. It also counts a bad event, because the dead letter replaces the call's writes.
func countThenReject(module *persistence.Module, e *kgo.Record) error {
	s, _, err := module.Recover(e.Context, e.Key)
	if err != nil {
		return err
	}

	n, _ := strconv.Atoi(string(s.Value))
	n++
	var value []byte
	if limit := 2 + int(e.Key[0]-'a'); n < limit {
		value = []byte(strconv.Itoa(n))
	}

	err = module.Apply(e.Context, persistence.Batch{
		Snapshots: []persistence.Snapshot{s.Update(e, value)},
		Outputs:   []*kgo.Record{output(string(e.Value), n)},
	})
	if err != nil || !isBad(e) {
		return err
	}
	return module.DeadLetter(e, lettersTopic, errBadEvent)
}
