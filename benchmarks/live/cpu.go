package live

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

// cpuTimes has the CPU time of some processes so far.
type cpuTimes struct {
	total     time.Duration
	compilers map[string]time.Duration // of each compiler thread of a JVM, by its path in /proc
}

func readCPUTimes(pids ...int) (cpuTimes, error) {
	times := cpuTimes{compilers: make(map[string]time.Duration)}
	for _, pid := range pids {
		used, err := child.CPUTime(pid)
		if err != nil {
			return times, err
		}
		times.total += used

		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid)) // fails only for an invalid pattern
		for _, path := range threads {
			stat, _ := os.ReadFile(path) // empty if the thread has ended
			if used, ok := compilerTime(string(stat)); ok {
				times.compilers[path] = used
			}
		}
	}
	return times, nil
}

// compilerTime returns the CPU time in a thread's stat file, if that thread is a compiler of a JVM.
func compilerTime(stat string) (time.Duration, bool) {
	const (
		nameEnd                = " CompilerThre) " // Linux keeps 15 bytes of "C2 CompilerThread0"
		userField, systemField = 11, 12            // after the name
		tick                   = 10 * time.Millisecond
	)
	_, rest, _ := strings.Cut(stat, nameEnd)
	fields := strings.Fields(rest)
	if len(fields) <= systemField {
		return 0, false
	}

	user, userErr := strconv.Atoi(fields[userField])
	system, systemErr := strconv.Atoi(fields[systemField])
	return time.Duration(user+system) * tick, userErr == nil && systemErr == nil
}

// since returns the CPU time between two readings, without that of the compilers. Under so light a load, they take half
// of a JVM's time for many minutes, which a service pays only once.
func (t cpuTimes) since(before cpuTimes) time.Duration {
	used := t.total - before.total
	for thread, compiled := range t.compilers {
		used -= compiled - before.compilers[thread]
	}
	return max(used, 0) // each clock is rounded to its tick
}
