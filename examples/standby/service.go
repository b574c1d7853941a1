package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

// This file is the service. It stores the newest revision of each document, and emits the revision's number.

// document is the state of one key.
type document struct {
	Revision int    `json:"revision"`
	Content  []byte `json:"content"`
}

// documents is the service: its topic names and the number of standbys.
type documents struct {
	input, snapshots, revisions string
	standbys                    int
}

// observer lets the scenario watch one member.
type observer struct {
	started func(*persistence.Module)
	folded  func()
}

// run runs one member of the service until ctx is canceled.
func (s documents) run(ctx context.Context, o observer, opts ...persistence.Option) error {
	f, err := flow.New(flow.Spec[document]{
		Codec: flow.JSON[document](1),
		Fold: func(_ context.Context, k *flow.Key[document], edit *kgo.Record) error {
			o.folded()
			k.State.Revision++
			k.State.Content = edit.Value
			k.Emit(&kgo.Record{Topic: s.revisions, Key: k.Key(), Value: fmt.Append(nil, k.State.Revision)})
			return nil
		},
	})
	if err != nil {
		return err
	}
	module, err := persistence.New(append(opts,
		persistence.SnapshotTopic(s.snapshots),
		persistence.CreateSnapshotTopic(-1, nil),
		persistence.Standbys(s.standbys), // the copies are in memory; add persistence.LocalStore to keep them on disk
	)...)
	if err != nil {
		return err
	}
	o.started(module)
	return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
}
