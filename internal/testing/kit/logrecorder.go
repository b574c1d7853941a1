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
	env   *Env
	mu    sync.Mutex
	lines []string
}

// LogRecorder returns an empty recorder.
func (env *Env) LogRecorder() *LogRecorder { return &LogRecorder{env: env} }

// Logger returns a debug-level logger that writes to the recorder and to the test log.
func (r *LogRecorder) Logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(r, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

// Write records one log line.
func (r *LogRecorder) Write(line []byte) (int, error) {
	r.mu.Lock()
	r.lines = append(r.lines, string(line))
	r.mu.Unlock()
	return logWriter{r.env.TB}.Write(line)
}

// Has reports whether a single recorded line contains all of the given substrings.
func (r *LogRecorder) Has(parts ...string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.lines, func(line string) bool {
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
