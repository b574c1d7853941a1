package main

import (
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// Release 1b02e0b has no views, and is built without this file.
func init() { readers["view"] = runView }

func runView() error {
	v, err := flow.NewView(flow.Table[int]{Topic: *state, Codec: flow.JSON[int](1)})
	if err != nil {
		return err
	}
	go func() {
		if v.Ready(ctx) == nil {
			stop(errServed)
		}
	}()
	return v.Run(ctx, kgo.SeedBrokers(strings.Split(*brokers, ",")...))
}
