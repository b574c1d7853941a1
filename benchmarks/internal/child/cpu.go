package child

import (
	"fmt"
	"time"

	"github.com/shirou/gopsutil/v4/process"
)

// CPUTime returns the user and system time that a process has used so far.
func CPUTime(pid int) (time.Duration, error) {
	times, err := (&process.Process{Pid: int32(pid)}).Times()
	if err != nil {
		return 0, fmt.Errorf("reading the CPU time of process %d: %w", pid, err)
	}
	return time.Duration((times.User + times.System) * float64(time.Second)), nil
}
