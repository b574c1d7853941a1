package live

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
)

// resultTimeout ends a run whose results are missing or wrong.
const resultTimeout = time.Minute

// reader notes when the results of a run arrive.
type reader struct {
	mu      sync.Mutex
	arrived map[string]time.Time // by resultText
}

// read polls until ctx ends.
func (r *reader) read(ctx context.Context, client *kgo.Client, p program) {
	resultsOf := p.newResultFinder()
	for ctx.Err() == nil {
		fetches := client.PollFetches(ctx)
		now := time.Now()

		r.mu.Lock()
		fetches.EachRecord(func(output *kgo.Record) {
			for _, text := range resultsOf(output) {
				r.arrived[text] = now
			}
		})
		r.mu.Unlock()
	}
}

// await waits for some results, and returns their sorted latencies in milliseconds.
func (r *reader) await(ctx context.Context, results dueTimes) (millis []float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, resultTimeout)
	defer cancel()

	missing := maps.Clone(results)
	for {
		millis = append(millis, r.takeArrived(missing)...)
		if len(missing) == 0 {
			slices.Sort(millis)
			return millis, nil
		}

		if err := sleep(ctx, 50*time.Millisecond); err != nil {
			return nil, fmt.Errorf("%w: %w", missingError(missing), err)
		}
	}
}

// takeArrived removes the results that have arrived from missing, and returns their latencies in milliseconds.
func (r *reader) takeArrived(missing dueTimes) (millis []float64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for text, due := range missing {
		if at, ok := r.arrived[text]; ok {
			millis = append(millis, at.Sub(due).Seconds()*1000)
			delete(missing, text)
		}
	}
	return millis
}

// checkOutputs fails unless a topic has each result once, and nothing else.
func (p program) checkOutputs(ctx context.Context, brokers []string, topic string, results dueTimes) error {
	missing := maps.Clone(results)
	resultsOf := p.newResultFinder()
	var unexpected []string
	err := kafka.Committed(ctx, brokers, topic, func(output *kgo.Record) {
		for _, text := range resultsOf(output) {
			if _, ok := missing[text]; !ok {
				unexpected = append(unexpected, text)
			}
			delete(missing, text)
		}
	})

	switch {
	case err != nil:
		return err
	case len(unexpected) > 0:
		return fmt.Errorf("%d results are wrong or repeated, such as %s", len(unexpected), unexpected[0])
	case len(missing) > 0:
		return missingError(missing)
	}
	return nil
}

func missingError(missing dueTimes) error {
	return fmt.Errorf("%d results are missing, such as %s", len(missing), slices.Min(slices.Collect(maps.Keys(missing))))
}

// newResultFinder returns a function that takes each key's outputs in order, and returns the results that an output stands for.
func (p program) newResultFinder() func(output *kgo.Record) []string {
	highest := make(map[string]int)
	return func(output *kgo.Record) (texts []string) {
		key, value := string(output.Key), string(output.Value)
		if p.inState && !strings.HasPrefix(key, keyPrefix) { // the library has records of its own
			return nil
		}

		if p.counts {
			count, _ := strconv.Atoi(value) // any other value is no expected result
			for omitted := highest[key] + 1; omitted < count; omitted++ {
				texts = append(texts, resultText(key, strconv.Itoa(omitted)))
			}
			highest[key] = max(highest[key], count)
		}
		return append(texts, resultText(key, value))
	}
}
