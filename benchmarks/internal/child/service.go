package child

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"syscall"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// UntilStopped calls run with a context that SIGTERM cancels. If run succeeds sooner, it still waits for the signal, so
// that the parent can measure the process. Unless profile is empty, that file is replaced with a CPU profile.
func UntilStopped(ctx context.Context, profile string, run func(context.Context) error) error {
	ctx, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	if profile != "" {
		_ = os.Remove(profile) // the parent keeps writing its own profile to the unlinked file
	}
	endProfile, err := result.Profile(profile)
	if err != nil {
		return err
	}
	if err = run(ctx); err == nil {
		<-ctx.Done()
	}
	return errors.Join(err, endProfile())
}
