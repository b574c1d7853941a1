package watchdog

import (
	"context"
	"log/slog"
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file has the two lines that a member logs about itself, whether it is a module or a whole job.

// LogWhenReady repeats the readiness check until it succeeds, and then logs that and returns. It also returns when ctx ends.
// It asks the check itself, because readiness has many causes, and the line must never disagree with the probe.
func LogWhenReady(ctx context.Context, log *slog.Logger, check func() error) {
	for range wait.Attempts(ctx, 10*time.Millisecond, 500*time.Millisecond) {
		if check() == nil {
			log.Info("the member is ready")
			return
		}
	}
}

// LogStop logs the end of a member's run, with its result.
func LogStop(log *slog.Logger, err error) {
	if err != nil {
		log.Error("the member has stopped with an error", "error", err)
		return
	}
	log.Info("the member has stopped cleanly")
}
