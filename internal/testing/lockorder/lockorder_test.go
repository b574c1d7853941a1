package lockorder

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// The names are those of the library's locks. Only the merge's and the queue's are in the order.
type (
	merge struct {
		_ int `lock:"consumer.mergeState.mu"`
	}
	queue struct {
		_ int `lock:"commit.Queue.mu"`
	}
	assignments struct {
		_ int `lock:"group.Assignments.mu"`
	}
)

// violationsOf runs take, and returns the locks that it has taken out of order.
func violationsOf(take func()) (violations []string) {
	defer func(original func(string, string)) { onViolation = original }(onViolation)
	onViolation = func(outer, inner string) { violations = append(violations, inner+" under "+outer) }
	take()
	return violations
}

func nested(outer, inner sync.Locker) func() {
	return func() {
		outer.Lock()
		defer outer.Unlock()
		inner.Lock()
		defer inner.Unlock()
	}
}

func TestALockOutOfOrderIsReportedWithoutASecondGoroutine(t *testing.T) {
	for name, c := range map[string]struct {
		outer, inner sync.Locker
		want         []string
	}{
		"in order":                 {new(Mutex[merge]), new(Mutex[queue]), nil},
		"an unlisted lock inside":  {new(Mutex[merge]), new(Mutex[assignments]), nil},
		"reversed":                 {new(Mutex[queue]), new(Mutex[merge]), []string{"consumer.mergeState.mu under commit.Queue.mu"}},
		"an unlisted lock outside": {new(Mutex[assignments]), new(Mutex[merge]), []string{"consumer.mergeState.mu under group.Assignments.mu"}},
		"two of one kind":          {new(Mutex[queue]), new(Mutex[queue]), []string{"commit.Queue.mu under commit.Queue.mu"}},
		"readers":                  {new(RWMutex[queue]).RLocker(), new(RWMutex[merge]).RLocker(), []string{"consumer.mergeState.mu under commit.Queue.mu"}},
	} {
		require.Equal(t, c.want, violationsOf(nested(c.outer, c.inner)), name)
	}
	require.Empty(t, held.byGoroutine)
}

func TestALockCountsOnlyForTheGoroutineThatHoldsIt(t *testing.T) {
	var inner Mutex[assignments]
	var other sync.WaitGroup

	require.Empty(t, violationsOf(func() {
		inner.Lock()
		other.Go(nested(new(Mutex[merge]), new(Mutex[queue])))
		other.Wait()

		other.Go(inner.Unlock)
		other.Wait()
		nested(new(Mutex[merge]), new(Mutex[queue]))()
	}))
}
