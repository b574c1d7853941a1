package blackbox

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// A handler leaves one record unfinished, and deletes the keys of the later ones.
func TestAHandlersTombstoneIsRenewedUntilItsKeyIsWrittenAgain(t *testing.T) {
	tier.Long(t)
	service := func(ctx context.Context, opts ...persistence.Option) error {
		quiet := persistence.Kafka(kgo.HeartbeatInterval(time.Minute), kgo.SessionTimeout(4*time.Minute)) // fewer requests in the long waits
		m, err := persistence.New(append(opts, quiet)...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())

		return m.Run(ctx, eachRecord(func(_ context.Context, p *persistence.Partition, r *kgo.Record) error {
			if string(r.Key) == "unfinished" {
				return nil
			}
			if err := m.Write(r.Context, persistence.NewSnapshot(r, r.Key, r.Value)); err != nil {
				return err
			}
			return p.Done(r)
		}))
	}

	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		recentKeys := func() (keys []string) {
			for _, r := range c.Read(c.Snapshots()) {
				if time.Since(r.Timestamp) < 5*time.Minute {
					keys = append(keys, string(r.Key))
				}
			}
			return keys
		}

		c.Start(service)
		c.Produce(&kgo.Record{Key: []byte("unfinished")}, &kgo.Record{Key: []byte("gone")}, &kgo.Record{Key: []byte("back")})
		c.Eventually("both keys are deleted", func() bool { return len(recentKeys()) == 2 })
		c.Produce(&kgo.Record{Key: []byte("back"), Value: []byte("1")})

		time.Sleep(11 * time.Minute) // in virtual time
		require.Equal(t, []string{"gone"}, recentKeys())
		require.Equal(t, map[string]string{"back": "1"}, c.State())
	})
}
