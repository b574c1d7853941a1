package kit

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
)

// LogRecorder captures log lines for assertions. It is safe for concurrent use.
type LogRecorder struct {
	w     *Env
	mu    sync.Mutex
	lines []string
}

// LogRecorder returns an empty recorder.
func (w *Env) LogRecorder() *LogRecorder { return &LogRecorder{w: w} }

// Logger returns a debug-level logger that writes to the recorder and to the test log.
func (b *LogRecorder) Logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(b, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

// Write records one log line.
func (b *LogRecorder) Write(line []byte) (int, error) {
	b.mu.Lock()
	b.lines = append(b.lines, string(line))
	b.mu.Unlock()
	return logWriter{b.w.TB}.Write(line)
}

// Has reports whether a single recorded line contains all of the given substrings.
func (b *LogRecorder) Has(parts ...string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.lines, func(line string) bool {
		return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) })
	})
}

// logWriter writes lines to the test log. It must not be used after the test has ended.
type logWriter struct{ t testing.TB }

func (l logWriter) Write(b []byte) (int, error) {
	l.t.Helper()
	l.t.Log(string(b[:len(b)-1]))
	return len(b), nil
}
