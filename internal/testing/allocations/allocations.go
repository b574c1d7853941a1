// Package allocations measures the memory that code allocates for polled events.
package allocations

import (
	"math"
	"runtime"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Polls and EventsPerPoll describe the input of [PerEvent].
const (
	Polls         = 30
	EventsPerPoll = 1000
)

// PerEvent returns the objects and bytes per event of the cheapest of many polls. The minimum does not depend
// on other goroutines, or on what the garbage collector and the race detector take from pools.
func PerEvent(poll func(events []*kgo.Record)) (objects, bytes float64) {
	all := make([]*kgo.Record, EventsPerPoll)
	for i := range all {
		all[i] = &kgo.Record{Topic: "in", Key: []byte(strconv.Itoa(i % 50)), Offset: int64(i)}
	}
	objects, bytes = math.Inf(1), math.Inf(1)
	for range Polls {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		poll(all)
		runtime.ReadMemStats(&after)
		objects = min(objects, float64(after.Mallocs-before.Mallocs)/EventsPerPoll)
		bytes = min(bytes, float64(after.TotalAlloc-before.TotalAlloc)/EventsPerPoll)
		for _, e := range all {
			e.Offset += EventsPerPoll
		}
	}
	return objects, bytes
}
