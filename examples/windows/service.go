package main

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
)

// This file is the service. It rekeys page views from user to page, and counts them per minute.

// view is an input event. Its record key is the user.
type view struct {
	Page string    `json:"page"`
	Time time.Time `json:"time"`
}

func parseView(event *kgo.Record) (v view, err error) {
	err = json.Unmarshal(event.Value, &v)
	return v, err
}

// pageCount is the output for a closed window.
type pageCount struct {
	Page   string    `json:"page"`
	Minute time.Time `json:"minute"`
	Views  int64     `json:"views"`
}

// grace is how long a window waits for views that are out of order.
const grace = 10 * time.Second

// counter is the service: its topic names.
type counter struct {
	views, byPage, snapshots, counts, late string
}

func (c counter) output(r window.Result[int64]) (*kgo.Record, error) {
	text, err := json.Marshal(pageCount{string(r.Key), r.Start, r.Value})
	return &kgo.Record{Topic: c.counts, Value: text}, err
}

// run runs one member of the service until ctx is canceled.
func (c counter) run(ctx context.Context, opts ...persistence.Option) error {
	spec, err := window.Count(window.Tumbling(time.Minute, grace), window.Final, c.output)
	if err != nil {
		return err
	}
	spec.Timestamp = func(event *kgo.Record) (time.Time, error) {
		v, err := parseView(event)
		return v.Time, err
	}
	spec.Rekey = []flow.Rekey{{From: c.views, To: c.byPage, Key: func(event *kgo.Record) ([]byte, error) {
		v, err := parseView(event)
		return []byte(v.Page), err
	}}}
	spec.LateTopic = c.late
	f, err := flow.New(spec)
	if err != nil {
		return err
	}
	module, err := persistence.New(append(opts, persistence.Kafka(kgo.ConsumeTopics(c.views, c.byPage)),
		persistence.SnapshotTopic(c.snapshots), persistence.CreateSnapshotTopic(-1, nil))...)
	if err != nil {
		return err
	}
	return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
}
