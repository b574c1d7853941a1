package main

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// service holds the settings for running a member.
type service struct {
	snapshotTopic string
	fold          func(*account, *kgo.Record) error
	trace         persistence.Trace // lets the scenario watch the member
}

// run runs one member of the service until ctx is canceled.
func (s *service) run(ctx context.Context, opts ...persistence.Option) (err error) {
	module, err := persistence.New(append(opts,
		persistence.SnapshotTopic(s.snapshotTopic),
		persistence.CreateSnapshotTopic(-1, nil), // or create it yourself: compacted, with as many partitions as the input
	)...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, module.Close(context.Background())) }()

	if err := module.AddTrace(s.trace); err != nil {
		return err
	}
	return module.ProcessSequentially(ctx, func(r *kgo.Record) error { return s.book(module, r) })
}

// book applies one event to its account. The new state commits together with the event's offset, so book
// needs no check for redelivered events.
func (s *service) book(module *persistence.Module, r *kgo.Record) error {
	state, found, err := module.Recover(r.Context, r.Key)
	if err != nil {
		return err
	}

	var a account
	if found {
		if err := json.Unmarshal(state.Value, &a); err != nil {
			return err
		}
	}
	if err := s.fold(&a, r); err != nil {
		return err
	}

	value, err := json.Marshal(a)
	if err != nil {
		return err
	}
	return module.Write(r.Context, state.Update(r, value))
}
