package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/answers"
)

// This file is the service. It keeps the highest bid of each open auction, and announces the result when the auction ends.

// event is an input record's value, and its key is the lot. An event with an end opens an auction, and any other event is a bid.
type event struct {
	Ends   time.Time `json:",omitzero"`
	Bidder string    `json:",omitempty"`
	Euros  int       `json:",omitempty"`
}

// auction is the state of an open auction, and also its result.
type auction struct {
	Ends   time.Time
	Bidder string // the highest bidder; empty if there is no bid
	Euros  int
}

// house is one member of the service.
type house struct {
	snapshots, results, deadLetters string // topics

	mux    *http.ServeMux
	module *persistence.Module // set by run
}

// run runs the member until ctx is canceled.
func (h *house) run(ctx context.Context, opts ...persistence.Option) (err error) {
	h.module, err = persistence.New(append(opts, persistence.SnapshotTopic(h.snapshots), persistence.CreateSnapshotTopic(-1, nil))...)
	if err != nil {
		return err
	}

	queries := &answers.Handler[auction]{Module: h.module}
	h.mux.Handle("GET /auctions/{key...}", queries)
	h.mux.Handle("GET /auctions", queries.Pages())

	h.module.OnTick(time.Second, h.closeEnded)
	err = h.module.ProcessSequentially(ctx, h.apply)
	return errors.Join(err, h.module.Close(context.Background()))
}

// apply opens an auction, or records a higher bid. It ignores a bid for an auction that is not open.
func (h *house) apply(record *kgo.Record) error {
	var e event
	if err := json.Unmarshal(record.Value, &e); err != nil {
		return h.module.DeadLetter(record, h.deadLetters, err)
	}
	if len(record.Key) == 0 {
		return h.module.DeadLetter(record, h.deadLetters, errors.New("no lot"))
	}

	state, isOpen, err := h.module.Recover(record.Context, record.Key)
	if err != nil {
		return err
	}
	var a auction
	if isOpen {
		if err := json.Unmarshal(state.Value, &a); err != nil {
			return err
		}
	}

	switch isBid := e.Ends.IsZero(); {
	case !isBid && !isOpen:
		a.Ends = e.Ends
	case isBid && isOpen && e.Euros > a.Euros:
		a.Bidder = e.Bidder
		a.Euros = e.Euros
	default:
		return nil
	}

	value, err := json.Marshal(a)
	if err != nil {
		return err
	}
	return h.module.Write(record.Context, state.Update(record, value))
}

// closeEnded announces the results of the partition's auctions that have ended. It compares their ends with the tick's time. On a
// backlog, the wall clock would close an auction before its bids are read.
//
// Each tick reads all open auctions. For many states, give each a deadline instead, as in docs/loop/states.md#a-timeout.
func (h *house) closeEnded(tick *kgo.Record) error {
	for state, err := range h.module.Scan(tick.Context, nil) {
		if err != nil {
			return err
		}
		var a auction
		if err := json.Unmarshal(state.Value, &a); err != nil {
			return err
		}
		if a.Ends.After(tick.Timestamp) {
			continue
		}

		// The result and the deletion commit together.
		if err := h.module.Emit(tick.Context, &kgo.Record{Topic: h.results, Key: state.Key, Value: state.Value}); err != nil {
			return err
		}
		if err := h.module.Write(tick.Context, state.Update(tick, nil)); err != nil {
			return err
		}
	}
	return nil
}
