package child

import (
	"errors"
	"fmt"
	"os"
	"strings"
)

// PeakMemory returns the peak resident set size of this process, in bytes.
func PeakMemory() (int64, error) { return status(os.Getpid(), "VmHWM") }

// MemoryOf returns the current and the peak resident set size of a process, in bytes.
func MemoryOf(pid int) (resident, peak int64, err error) {
	if resident, err = status(pid, "VmRSS"); err != nil {
		return 0, 0, err
	}
	peak, err = status(pid, "VmHWM")
	return resident, peak, err
}

// PeakMemoryWithoutFiles returns the peak resident set size of a process, less the mapped files that are resident now. Those
// are mostly its executable, which in a child includes the whole harness.
func PeakMemoryWithoutFiles(pid int) (int64, error) {
	files, filesErr := status(pid, "RssFile")
	peak, err := status(pid, "VmHWM")
	return peak - files, errors.Join(filesErr, err)
}

// ResetPeakMemory lowers the peak resident set size of a process to the current one.
func ResetPeakMemory(pid int) error {
	if err := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0); err != nil {
		return fmt.Errorf("the memory of a process is measured on Linux only: %w", err)
	}
	return nil
}

func status(pid int, field string) (int64, error) {
	path := fmt.Sprintf("/proc/%d/status", pid)
	status, err := os.ReadFile(path)
	if err != nil {
		return 0, fmt.Errorf("the memory of a process is measured on Linux only: %w", err)
	}
	for line := range strings.Lines(string(status)) {
		if rest, ok := strings.CutPrefix(line, field+":"); ok {
			var kib int64
			if _, err := fmt.Sscanf(rest, "%d kB", &kib); err != nil {
				return 0, fmt.Errorf("%s: parsing %q: %w", path, line, err)
			}
			return kib << 10, nil
		}
	}
	return 0, fmt.Errorf("%s has no %s", path, field)
}

// MiB converts bytes to mebibytes.
func MiB(bytes int64) float64 { return float64(bytes) / (1 << 20) }
