package memwatch

import (
	"context"
	"log/slog"
	"math"
	"os"
	"runtime/metrics"
	"strconv"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// memory is what the process has, in bytes.
type memory struct {
	live      uint64 // in use on the heap, as of the last garbage collection
	goal      uint64 // up to which the heap grows before the next one
	limit     uint64 // GOMEMLIMIT, which the garbage collector keeps to
	container uint64 // above which the kernel ends the process
}

const unlimited = math.MaxInt64

// shortage says that memory is about to run out, and why. While less is in use, the heap fills what
// the limit leaves it, which is as it should be.
func (m memory) shortage() string {
	switch {
	case m.live > min(m.limit, m.container)/100*85:
		return "memory use is above 85% of the limit; raise the limit or add instances"
	case m.goal > m.container/100*95:
		return "the heap may outgrow the container's memory limit and cause an OOM kill; set GOMEMLIMIT to 90% of that limit"
	}
	return ""
}

const (
	memoryInterval = 2 * time.Second
	memoryReminder = 10 * time.Minute
)

// Run warns before memory runs out.
func Run(ctx context.Context, log *slog.Logger) {
	container := containerMemory("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/heap/goal:bytes"}, {Name: "/gc/gomemlimit:bytes"}}
	var said time.Time
	wait.Every(ctx, memoryInterval, func() {
		metrics.Read(samples)
		now := memory{samples[0].Value.Uint64(), samples[1].Value.Uint64(), samples[2].Value.Uint64(), container}
		if short := now.shortage(); short != "" && time.Since(said) >= memoryReminder {
			said = time.Now()
			log.Warn(short, "in_use", now.live, "heap_grows_to", now.goal, "limit", min(now.limit, now.container))
		}
	})
}

// containerMemory is the limit of the container, by the first of its files that there is.
func containerMemory(files ...string) uint64 {
	for _, f := range files {
		if text, err := os.ReadFile(f); err == nil {
			if n, err := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64); err == nil {
				return min(n, unlimited)
			}
			break // "max"
		}
	}
	return unlimited
}
