package write

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// contestant is one implementation of a workload. open is called before the rounds and close after them, even if
// open failed.
type contestant interface {
	fmt.Stringer
	open(ctx context.Context, input, state string, w workload) error
	write(ctx context.Context, w workload) (measurement, error)
	close() error
}

func joinClose(err error, c contestant) error { return errors.Join(err, c.close()) }

// measurement is the result of one run of a contestant.
type measurement struct{ rate, p50, p99 float64 } // writes per second, and latencies in milliseconds

func rate(f measurement) float64 { return f.rate }
func p50(f measurement) float64  { return f.p50 }
func p99(f measurement) float64  { return f.p99 }

func (f measurement) String() string {
	if f.p99 == 0 {
		return fmt.Sprintf("%8.0f writes/s", f.rate)
	}
	return fmt.Sprintf("%8.0f writes/s, p50 %.1f ms, p99 %.1f ms", f.rate, f.p50, f.p99)
}

func throughput(w workload, took time.Duration) measurement {
	return measurement{rate: float64(w.writes) / took.Seconds()}
}

// values returns the random values that the writes cycle through.
func values(bytes int) [64][]byte {
	var all [64][]byte
	rng := rand.NewChaCha8([32]byte{1})
	for i := range all {
		all[i] = make([]byte, bytes)
		_, _ = rng.Read(all[i])
	}
	return all
}

const keyPrefix = "key-"

func keyOf(i int) []byte { return strconv.AppendInt([]byte(keyPrefix), int64(i), 10) }

// drive calls write for each write of the workload, in the workload's pattern. write must block until its record is
// acknowledged.
func drive(w workload, write func(partition int, key, value []byte) error) (measurement, error) {
	all := values(w.bytes)
	writeNth := func(i int) error { return write(i%w.partitions, keyOf(i), all[i%len(all)]) }
	switch w.kind {
	case sequential:
		began := time.Now()
		for i := range w.writes {
			if err := writeNth(i); err != nil {
				return measurement{}, err
			}
		}
		return throughput(w, time.Since(began)), nil
	case burst, flows:
		var writers sync.WaitGroup
		var failed firstError
		began := time.Now()
		for i := range w.writes {
			writers.Go(func() { failed.set(writeNth(i)) })
		}
		writers.Wait()
		return throughput(w, time.Since(began)), failed.err
	}
	return driveSteadily(w, writeNth)
}

func driveSteadily(w workload, writeNth func(i int) error) (measurement, error) {
	var writers sync.WaitGroup
	var failed firstError
	took := make([]float64, w.writes)
	began := time.Now()
	for g := range min(steadyWriters, w.writes) {
		writers.Go(func() {
			for i := g; i < w.writes; i += steadyWriters {
				sent := time.Now()
				if err := writeNth(i); err != nil {
					failed.set(err)
					return
				}
				took[i] = time.Since(sent).Seconds() * 1000
			}
		})
	}
	writers.Wait()
	f := throughput(w, time.Since(began))
	slices.Sort(took)
	f.p50, f.p99 = result.Percentile(took, 50), result.Percentile(took, 99)
	return f, failed.err
}

// firstError keeps the first non-nil error. Concurrent calls of set are safe.
type firstError struct {
	once sync.Once
	err  error
}

func (f *firstError) set(err error) {
	if err != nil {
		f.once.Do(func() { f.err = err })
	}
}
