package kafka

import (
	"os"

	"github.com/shirou/gopsutil/v4/disk"
	"github.com/shirou/gopsutil/v4/mem"
)

const (
	memoryDir  = "/dev/shm"
	neededRoom = 10 << 30
)

// logsInMemory makes the brokers that start before restore is called keep their logs in memory, if there is room. A broker
// does not wait for its disk, but the kernel would write one contestant's records back during the other's turn.
// It sets TMPDIR, so no case may be running.
func logsInMemory(progress func(string, ...any)) (restore func()) {
	dir, dirErr := disk.Usage(memoryDir)
	memory, err := mem.VirtualMemory()
	if dirErr != nil || err != nil || min(dir.Free, memory.Available) < neededRoom {
		progress("the broker's logs are on disk, which adds noise, because %s has no room for %d GiB", memoryDir, neededRoom>>30)
		return func() {}
	}
	before := os.TempDir()
	_ = os.Setenv("TMPDIR", memoryDir) // fails only for an invalid name or value
	return func() { _ = os.Setenv("TMPDIR", before) }
}
