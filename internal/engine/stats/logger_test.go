package stats

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/failure"
)

// There is one line per interval, and the lines count all dead letters.
func TestDeadLetterLogIsSummarized(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lines bytes.Buffer
		log := slog.New(slog.NewTextHandler(&lines, nil))
		logger := DeadLetterLogger{AsError: func(f *failure.Failure) error { return f.Err }}
		removePartition := logger.addPartition()
		counts := func() (all []string) {
			logger.mu.Lock()
			defer logger.mu.Unlock()
			for line := range strings.SplitSeq(strings.TrimSpace(lines.String()), "\n") {
				_, n, _ := strings.Cut(line, "letters=")
				all = append(all, n)
			}
			return all
		}
		flood := func(n int) {
			for range n {
				logger.report(log, nil, &failure.Failure{Err: errors.New("fold failed")})
			}
		}
		flood(500)
		require.Equal(t, []string{"1"}, counts())
		time.Sleep(deadLetterLogInterval + time.Second)
		synctest.Wait()
		require.Equal(t, []string{"1", "499"}, counts(), "the summary needs no further dead letter")
		flood(7)
		removePartition()
		require.Equal(t, []string{"1", "499", "7"}, counts(), "removing the last partition flushes the log")
	})
}
