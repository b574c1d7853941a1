// Package soaktest holds what the soak tests share: a read_committed reader and random pauses.
package soaktest

import (
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// ClientOptions uses short timeouts, because brokers may be paused during a test.
func ClientOptions(brokers []string) []kgo.Opt {
	return []kgo.Opt{kgo.SeedBrokers(brokers...), kgo.RequestTimeoutOverhead(3 * time.Second), kgo.DialTimeout(2 * time.Second),
		kgo.MetadataMinAge(250 * time.Millisecond), kgo.RetryTimeout(15 * time.Second)}
}

// Between returns a random duration that is at least a and less than b.
func Between(rng *rand.Rand, a, b time.Duration) time.Duration {
	return a + time.Duration(rng.Int64N(int64(b-a)))
}
