// This job is only linked, not run.
package main

import (
	"context"
	"log"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

type Sale struct{ Product string }

func main() {
	job := stream.NewJob("sales", stream.Config{})
	sales := stream.From(job, "sales", stream.Source[Sale]{})
	byProduct := stream.By(sales, func(s Sale) string { return s.Product })
	stream.Count("sold", byProduct, window.Tumbling(time.Hour, 0)).To("sold", nil, nil)

	log.Print(job.Run(context.Background()))
}
