package blackbox

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// A loop leaves one record unfinished, and deletes the keys of the later ones.
func TestALoopsTombstoneIsRenewedUntilItsKeyIsWrittenAgain(t *testing.T) {
	tier.Long(t)
	loop := func(ctx context.Context, opts ...persistence.Option) error {
		quiet := persistence.Kafka(kgo.HeartbeatInterval(time.Minute), kgo.SessionTimeout(4*time.Minute)) // fewer requests in the long waits
		m, err := persistence.New(append(opts, quiet)...)
		if err != nil {
			return err
		}

		for err == nil {
			var records []*kgo.Record
			records, err = m.Poll(ctx)
			for _, r := range records {
				if string(r.Key) != "unfinished" {
					err = errors.Join(err, m.Submit(r, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(r, r.Key, r.Value)}}))
				}
			}
		}
		_ = m.Close(context.Background()) // it reports the unfinished record
		if ctx.Err() != nil {
			return nil
		}
		return err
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

		c.Start(loop)
		c.Produce(&kgo.Record{Key: []byte("unfinished")}, &kgo.Record{Key: []byte("gone")}, &kgo.Record{Key: []byte("back")})
		c.Eventually("both keys are deleted", func() bool { return len(recentKeys()) == 2 })
		c.Produce(&kgo.Record{Key: []byte("back"), Value: []byte("1")})

		time.Sleep(11 * time.Minute) // in virtual time
		require.Equal(t, []string{"gone"}, recentKeys())
		require.Equal(t, map[string]string{"back": "1"}, c.State())
	})
}
