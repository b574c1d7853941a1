package contest

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// waitingFor returns nil while ctx is live. Otherwise it returns an error that says what a contestant was waiting for.
func waitingFor(ctx context.Context, what string) error {
	if ctx.Err() == nil {
		return nil
	}
	return fmt.Errorf("waiting for %s: %w", what, context.Cause(ctx))
}

// failures holds the errors of a round's contestants. Its first line has the first line of each, because the results keep only that.
type failures []error

// joinFailures is like errors.Join.
func joinFailures(errs []error) error {
	failed := slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	if len(failed) == 0 {
		return nil
	}
	return failures(failed)
}

func (f failures) Unwrap() []error { return f }

func (f failures) Error() string {
	var reasons []string
	var details strings.Builder
	for _, err := range f {
		reason, rest, hasMore := strings.Cut(err.Error(), "\n")
		reasons = append(reasons, reason)
		if hasMore {
			details.WriteString("\n" + rest)
		}
	}
	return strings.Join(reasons, "; ") + details.String()
}
