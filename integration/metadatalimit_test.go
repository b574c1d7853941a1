package integration

import (
	"context"
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// The takeover relies on a transaction that still commits after the coordinator has rejected oversized metadata.
func TestProcessAtomicallyMeasuresTheMetadataLimitOfABroker(t *testing.T) {
	tier.Nightly(t)
	for version, opts := range map[int][]kafkatest.Option{
		0: {kafkatest.Version("3.9.1")}, // the old group coordinator
		2: {kafkatest.TransactionVersion(2)},
	} {
		t.Run(fmt.Sprint("transaction.version ", version), func(t *testing.T) {
			c := kafkatest.Start(t, append(opts, kafkatest.BrokerConfig("offset.metadata.max.bytes", "512"))...)
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: version}, 1)

			// Every second record stays unfinished, so the whole progress list would need about 1,000 bytes.
			const pairs = 1500
			var records []*kgo.Record
			for i := range pairs {
				records = append(records, &kgo.Record{Topic: w.Input, Key: []byte("slow")})
				records = append(records, &kgo.Record{Topic: w.Input, Key: []byte(strconv.Itoa(i))})
			}
			require.NoError(t, w.Admin.ProduceSync(w.Ctx, records...).FirstErr())

			module, err := persistence.New(w.Options(nil)...)
			require.NoError(t, err)
			defer module.Close(w.Ctx)

			held, release := context.WithCancel(w.Ctx)
			defer release()
			store := func(r *kgo.Record) error {
				if string(r.Key) == "slow" {
					<-held.Done()
					return nil
				}

				state, _, err := module.Recover(r.Context, r.Key) // a write without a read would wait for the slow key
				if err != nil {
					return err
				}
				return module.Write(r.Context, state.Update(r, r.Key))
			}
			result := make(chan error, 1)
			go func() { result <- module.ProcessAtomically(w.Ctx, store) }()

			w.Eventually("the other keys are stored", func() bool { return len(w.Values(0)) == pairs })
			release()
			w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == 2*pairs })
			require.Contains(t, w.Committed(0).Metadata, ";room=")
			require.NoError(t, module.Close(w.Ctx))
			require.NoError(t, <-result)
		})
	}
}
