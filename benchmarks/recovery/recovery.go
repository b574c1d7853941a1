// Package recovery measures the speed and memory of snapshot recovery. It compares the speed with a plain franz-go
// consumer loop.
//
// compare.go describes the comparisons, and memory.go the memory measurement.
package recovery

import (
	"github.com/kafkafence/persistence/benchmarks/internal/bench"
)

var comparisons = []comparison{
	{"recovery-100000x1KiB", dataset{100_000, 1 << 10, 10_000, 1, false}},
	{"recovery-100000x1KiB-zstd", dataset{100_000, 1 << 10, 10_000, 1, true}},
	{"recovery-100000x1KiB-16-partitions", dataset{100_000, 1 << 10, 10_000, 16, false}},
	{"recovery-2000000x100B", dataset{2_000_000, 100, 10_000, 1, false}},
	{"recovery-2000000x100B-zstd", dataset{2_000_000, 100, 10_000, 1, true}},
	{"recovery-20000x10KiB", dataset{20_000, 10 << 10, 10_000, 1, false}},
	{"recovery-20000x10KiB-zstd", dataset{20_000, 10 << 10, 10_000, 1, true}},
	{"recovery-1GiB-of-10KiB", dataset{104_858, 10 << 10, 10_000, 1, false}},
}

var memoryCases = []memoryCase{
	{"recovery-memory", dataset{209_715, 10 << 10, 1_000, 1, false}},
	{"recovery-memory-zstd", dataset{209_715, 10 << 10, 1_000, 1, true}},
	{"recovery-memory-16-partitions", dataset{209_715, 10 << 10, 1_000, 16, false}},
	{"recovery-memory-16-partitions-zstd", dataset{209_715, 10 << 10, 1_000, 16, true}},
}

// Cases returns the cases of this package.
func Cases() (all []bench.Case) {
	for _, c := range comparisons {
		all = append(all, bench.Case{Name: c.name, Run: c.run})
	}
	for _, m := range memoryCases {
		all = append(all, bench.Case{Name: m.name, Run: m.run})
	}
	return all
}
