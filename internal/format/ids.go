package format

import (
	"strconv"
	"strings"
)

// The middle word keeps the library's transactional ids apart from those that applications choose
// for producers of their own: two producers that share an id fence each other.
const (
	middle = "-snapshot-"
	shared = "shared-"
)

// TransactionalID is the one of a partition's owner.
func TransactionalID(prefix string, partition int32) string {
	return prefix + middle + strconv.Itoa(int(partition))
}

// SharedTransactionalID is the one for what partitions of a member commit together, by its name in
// [Metadata].
func SharedTransactionalID(prefix, name string) string { return prefix + middle + shared + name }

// ParseTransactionalID tells whose id it is: a partition's, or for -1 one that partitions share. It
// reports false for all that are not the library's.
func ParseTransactionalID(prefix, id string) (partition int32, ok bool) {
	of, ok := strings.CutPrefix(id, prefix+middle)
	if !ok {
		return 0, false
	}
	if strings.HasPrefix(of, shared) {
		return -1, true
	}
	n, err := strconv.ParseInt(of, 10, 32)
	return int32(n), err == nil && n >= 0
}

// TopicIDsDiffer reports whether two topic IDs are both known and differ.
func TopicIDsDiffer(named, present string) bool {
	return named != "" && present != "" && named != present
}
