package main

import (
	"fmt"

	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/stream"
)

func use() error {
	type order struct{ Item string }
	codec := registry.JSON[order](registry.ForTests(), registry.Schema(`{"type":"object"}`))
	job := stream.NewJob("check", stream.Config{})
	stream.From(job, "in", stream.Source[order]{Codec: codec}).To("out", codec, nil)

	driver, err := stream.NewTestDriver(job)
	if err != nil {
		return err
	}
	if err := stream.Send(driver, "in", order{"tea"}); err != nil {
		return err
	}

	results, err := stream.Results[order](driver, "out")
	if err == nil && len(results) != 1 {
		return fmt.Errorf("the job has written %v", results)
	}
	return err
}
