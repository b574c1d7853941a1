package pgtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// startTimeout bounds the start of a test's server.
const startTimeout = 3 * time.Minute

// shared is the server of [Database].
var shared struct {
	once   sync.Once
	server *Server
	err    error
}

// skipped counts the tests that found no server.
var skipped atomic.Int64

// Main runs the tests, closes the shared server and returns the exit code. Call it from TestMain.
// It prints how many tests were skipped for lack of a server.
func Main(m *testing.M) int {
	code := m.Run()
	if n := skipped.Load(); n > 0 {
		fmt.Printf("SKIPPED: %d tests need PostgreSQL or PgBouncer; run with -v for the reasons\n", n)
	}
	if shared.server != nil {
		if err := shared.server.Close(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			return max(code, 1)
		}
	}
	return code
}

// Database returns a superuser's URL for an empty database on a server that the tests share.
// It passes errors to [Check].
func Database(t testing.TB) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	shared.once.Do(func() { shared.server, shared.err = Start(ctx, Options{}) })
	Check(t, shared.err)
	url, err := shared.server.NewDatabase(ctx)
	Check(t, err)
	return url
}

// Controlled returns a server of the test's own, which is closed when the test ends.
// It passes errors to [Check].
func Controlled(t testing.TB) *Server {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	s, err := Start(ctx, Options{Controlled: true})
	Check(t, err)
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// Check ends the test if err is not nil. It skips the test if err is [ErrUnavailable] and REQUIRE_POSTGRES
// is not set, and otherwise fails it.
func Check(t testing.TB, err error) {
	t.Helper()
	switch {
	case err == nil:
	case errors.Is(err, ErrUnavailable) && os.Getenv("REQUIRE_POSTGRES") == "":
		skipped.Add(1)
		t.Skip(err)
	default:
		t.Fatal(err)
	}
}
