package format

import (
	"math"
	"strconv"
	"strings"
)

const (
	repartitionLockName  = "grown"
	repartitionLockField = ";" + repartitionLockName + "="
)

// RepartitionLock encodes m as a commit that blocks takeovers while state is repartitioned, given the previous partition
// count. It sets End to the largest offset, so that a reader which does not know the lock also refuses the partition.
func (m Metadata) RepartitionLock(partitions int) string {
	m.End = math.MaxInt64
	return m.String() + repartitionLockField + strconv.Itoa(partitions)
}

// ParseRepartitionLock returns the partition count that RepartitionLock stored. ok is false for other metadata.
func ParseRepartitionLock(metadata string) (partitions int, ok bool) {
	if m, parsed := ParseMetadata(metadata); !parsed || m.End != math.MaxInt64 {
		return 0, false
	}
	_, text, _ := strings.Cut(metadata, repartitionLockField)
	text, _, _ = strings.Cut(text, ";")
	n, err := strconv.Atoi(text)
	return n, err == nil && n > 0
}
