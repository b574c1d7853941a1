package kit

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
)

// LogRecorder collects what a module logs.
type LogRecorder struct {
	w     *Env
	mu    sync.Mutex
	lines []string
}

// LogRecorder returns an empty one.
func (w *Env) LogRecorder() *LogRecorder { return &LogRecorder{w: w} }

// Logger writes into the book, and to the test's log.
func (b *LogRecorder) Logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(b, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

func (b *LogRecorder) Write(line []byte) (int, error) {
	b.mu.Lock()
	b.lines = append(b.lines, string(line))
	b.mu.Unlock()
	return logWriter{b.w.TB}.Write(line)
}

// Has reports whether some line has all these parts.
func (b *LogRecorder) Has(parts ...string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.lines, func(line string) bool {
		return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) })
	})
}

// logWriter sends a module's log to the test's, while it runs.
type logWriter struct{ t testing.TB }

func (l logWriter) Write(b []byte) (int, error) {
	l.t.Helper()
	l.t.Log(string(b[:len(b)-1]))
	return len(b), nil
}
