package streamtest

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

// This file has the settings with which a test can run, and functions that run it with each.

// InMemoryAndWithStores runs a subtest without local stores and a subtest with them, each with one partition.
func InMemoryAndWithStores(t *testing.T, test func(*Cluster, stream.Config)) {
	for name, hasStores := range map[string]bool{"in memory": false, "with stores": true} {
		t.Run(name, func(t *testing.T) {
			Run(t, 1, func(s *Cluster) { test(s, WithLocalStores(stream.Config{}, hasStores)) })
		})
	}
}

func WithLocalStores(config stream.Config, enabled bool) stream.Config {
	config.StepOptions = nil
	if enabled {
		config.StepOptions = func(string) []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		}
	}
	return config
}

type KeyFunc = func(stream.Stream[string]) stream.Keyed[string, string]

// DirectAndLinked runs a test for steps that read their source, and for steps that read a link.
func DirectAndLinked(t *testing.T, test func(t *testing.T, keyed KeyFunc)) {
	t.Run("direct", func(t *testing.T) { test(t, stream.ByRecordKey[string]) })
	t.Run("linked", func(t *testing.T) {
		test(t, func(s stream.Stream[string]) stream.Keyed[string, string] { return stream.ByRecordKey(stream.Merge(s)) })
	})
}

func ThroughLink(words stream.Stream[string]) stream.Keyed[string, string] {
	return stream.By(words, FirstLetter)
}

var randomScale = flag.Uint64("random.scale", 1, "multiplies the number of seeds of TestRandomJobs*")

func ForRandomSeeds(t *testing.T, seeds uint64, test func(t *testing.T, seed uint64)) {
	for seed := range faketest.Seeds(seeds * *randomScale) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { test(t, seed) })
	}
}

var (
	NoSettings = stream.Source[string]{}
	ShortWait  = stream.Source[string]{Wait: 5 * time.Second}
	ByMinute   = window.Tumbling(time.Minute, 0)
)

var FromTheEnd = persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))

var NewestWins = stream.TableTopic[string, string]{NewestWins: true}

var Uncompressed = kgo.ProducerBatchCompression(kgo.NoCompression())
