package lockorder

import (
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"sync"
)

// held has the names of the locks that each goroutine holds.
var held = struct {
	sync.Mutex
	byGoroutine map[int64][]string
}{byGoroutine: make(map[int64][]string)}

// onViolation ends the process, because the library would recover from a panic inside a call of user code.
var onViolation = func(outer, inner string) {
	fmt.Fprintf(os.Stderr, "lock order: %s is taken while %s is held; release that first, or change internal/testing/lockorder/order.go\n%s",
		inner, outer, debug.Stack())
	os.Exit(2)
}

// check reports each lock of a goroutine under which it must not wait for another.
func check(goroutine int64, wanted string) {
	held.Lock()
	defer held.Unlock()

	for _, name := range held.byGoroutine[goroutine] {
		if !allows(name, wanted) {
			onViolation(name, wanted)
		}
	}
}

func add(goroutine int64, name string) {
	held.Lock()
	defer held.Unlock()
	held.byGoroutine[goroutine] = append(held.byGoroutine[goroutine], name)
}

func remove(goroutine int64, name string) {
	held.Lock()
	defer held.Unlock()

	names := held.byGoroutine[goroutine]
	i := slices.Index(names, name)
	if len(names) == 1 && i == 0 {
		delete(held.byGoroutine, goroutine)
		return
	}
	held.byGoroutine[goroutine] = slices.Delete(names, i, i+1)
}
