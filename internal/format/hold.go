package format

import (
	"math"
	"strconv"
	"strings"
)

// holdField is the metadata field of a hold: a commit that blocks takeovers while state is
// repartitioned. Its value is the previous partition count.
const holdField = ";grown="

// Hold encodes m as a hold, given the previous partition count. It sets End to the largest offset,
// so that releases which do not know holds also refuse the partition.
func (m Metadata) Hold(partitions int) string {
	m.End = math.MaxInt64
	return m.String() + holdField + strconv.Itoa(partitions)
}

// HeldFrom returns the partition count that Hold stored. ok is false if the metadata is not a hold.
func HeldFrom(metadata string) (partitions int, ok bool) {
	if m, parsed := ParseMetadata(metadata); !parsed || m.End != math.MaxInt64 {
		return 0, false
	}
	_, text, _ := strings.Cut(metadata, holdField)
	text, _, _ = strings.Cut(text, ";")
	n, err := strconv.Atoi(text)
	return n, err == nil && n > 0
}
