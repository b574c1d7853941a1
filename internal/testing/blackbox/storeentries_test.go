package blackbox

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// Each event adds as many entries as its value says. The log then loses those of the first one, but not the snapshot.
func TestTheLengthOfAMapOmitsEntriesThatTheLogHasLost(t *testing.T) {
	tier.Long(t)
	for _, remaining := range []int{0, 2, 1100} {
		for _, stored := range []bool{false, true} {
			t.Run(fmt.Sprint(remaining, " remain, local store ", stored), func(t *testing.T) {
				t.Parallel()
				persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
					items := flow.NewMap[int]("items", flow.JSON[int](1))
					var ticked int
					spec := flow.Spec[int]{Codec: flow.JSON[int](1), Collections: []flow.Collection{items}, TickEvery: time.Second}
					spec.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
						added, _ := strconv.Atoi(string(e.Value))
						for i := range added {
							items.Of(k).Put(int(e.Offset)<<16+i, 0)
						}
						k.State = items.Of(k).Len()
						return nil
					}
					spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
						return tick.Each(func(k *flow.Key[int]) error { ticked = items.Of(k).Len(); k.Skip(); return nil })
					}
					run := func(events ...int) {
						for _, added := range events {
							c.Produce(&kgo.Record{Key: []byte("k"), Value: []byte(strconv.Itoa(added))})
						}
						m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
							opts = append(opts, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
							if stored {
								opts = append(opts, persistence.LocalStore(store.Memory(1<<20)))
							}
							f, flowErr := flow.New(spec)
							module, err := persistence.New(opts...)
							if err = errors.Join(flowErr, err); err != nil {
								return err
							}
							return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
						})
						c.Settle(m)
						time.Sleep(5 * time.Second)
						require.NoError(t, m.Stop())
					}
					cl, err := kgo.NewClient(c.Kafka()...)
					require.NoError(t, err)
					defer cl.Close()
					admin := kadm.NewClient(cl)

					run(3)
					ends, err := admin.ListEndOffsets(context.Background(), c.Snapshots())
					require.NoError(t, err)
					run(remaining)
					_, err = admin.DeleteRecords(context.Background(), ends.Offsets())
					require.NoError(t, err)
					run()
					require.Equal(t, remaining, ticked)
					run(1)
					require.Equal(t, map[string]string{"k": strconv.Itoa(remaining + 1)}, c.State())
					require.Len(t, c.Entries("k", "items"), remaining+1)
				})
			})
		}
	}
}
