package main

import (
	"context"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// Release 8b36b3f cannot build this file.

func init() {
	programs["disorder-with-timer-records"] = func(ctx context.Context) error {
		return runDisorder(ctx, stream.Collections(flow.TimerRecords()))
	}
}
