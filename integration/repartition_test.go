package integration

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// An input grows while a service and its producer run, following the manual's procedure, and fencectl
// repartition is killed several times. Each event must be folded once, in order, and have one output.
func TestAServiceContinuesAfterARepartition(t *testing.T) {
	tier.Nightly(t)
	for _, version := range []int{2, 0} {
		t.Run(fmt.Sprint("transaction.version ", version), func(t *testing.T) {
			const from, to, keys = 3, 6, 50
			c := kafkatest.Shared(t, kafkatest.TransactionVersion(version))
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: version}, from)
			output := w.Input + "-out"
			w.CreateTopic(output, 1, nil)
			history, err := flow.New(flow.Spec[[]int]{Codec: flow.JSON[[]int](1), Fold: func(_ context.Context, k *flow.Key[[]int], e *kgo.Record) error {
				n := 0
				if err := json.Unmarshal(e.Value, &n); err != nil {
					return err
				}
				k.State = append(k.State, n)
				k.Emit(&kgo.Record{Topic: output, Key: e.Key, Value: e.Value})
				return nil
			}})
			require.NoError(t, err)
			start := func() (stop func()) {
				m, err := persistence.New(w.Options(nil, persistence.Logger(slog.New(slog.DiscardHandler)))...)
				require.NoError(t, err)
				ctx, cancel := context.WithCancel(w.Ctx)
				ended := make(chan error, 1)
				go func() { ended <- history.Run(ctx, m) }()
				return func() {
					cancel()
					require.NoError(t, <-ended)
					require.NoError(t, m.Close(w.Ctx))
				}
			}

			// The producer discovers new partitions quickly.
			cl, err := kgo.NewClient(kgo.SeedBrokers(c.Brokers()...), kgo.DefaultProduceTopic(w.Input), kgo.MetadataMinAge(50*time.Millisecond), kgo.MetadataMaxAge(100*time.Millisecond))
			require.NoError(t, err)
			defer cl.Close()
			stopProducing := make(chan struct{})
			var producing sync.WaitGroup
			sent, newPartitionUsed := 0, make(chan struct{})
			producing.Go(func() {
				sawNewPartition := false
				for ; ; sent++ {
					select {
					case <-stopProducing:
						return
					default:
					}
					r := &kgo.Record{Key: fmt.Appendf(nil, "key-%d", sent%keys), Value: fmt.Append(nil, sent/keys)}
					if err := cl.ProduceSync(w.Ctx, r).FirstErr(); err != nil {
						t.Error(err)
						return
					}
					if !sawNewPartition && r.Partition >= from {
						sawNewPartition = true
						close(newPartitionUsed)
					}
				}
			})

			stop := start()
			w.Eventually("the service has begun", func() bool { return w.Committed(0).Offset > 100 })
			w.Grow(w.Input, to-from)
			<-newPartitionUsed
			binary, err := buildFencectl()
			require.NoError(t, err)
			run := func(killAfter time.Duration, more ...string) (status int, printed string) {
				cmd := exec.Command(binary, append([]string{"repartition", "--brokers", strings.Join(w.Brokers, ","), "--group", w.Group, "--input", w.Input, "--snapshots", w.State, "--prefix", w.Prefix, "--settled"}, more...)...)
				var text bytes.Buffer
				cmd.Stdout, cmd.Stderr = &text, &text
				require.NoError(t, cmd.Start())
				kill := time.AfterFunc(killAfter, func() { _ = cmd.Process.Kill() })
				defer kill.Stop()
				_ = cmd.Wait()
				return cmd.ProcessState.ExitCode(), text.String()
			}
			var took time.Duration // duration of a dry run; a real run takes somewhat longer
			w.Eventually("the dry run succeeds", func() bool {
				began := time.Now()
				defer func() { took = time.Since(began) }()
				status, printed := run(time.Minute, "--dry-run")
				t.Log(status, printed)
				return status == 0
			})
			stop()
			rng := rand.New(rand.NewPCG(uint64(version), 1))
			for range 5 {
				status, printed := run(took/2 + time.Duration(rng.Int64N(int64(2*took))))
				t.Log("killed: ", status, printed)
			}
			status, printed := run(time.Minute)
			require.Zero(t, status, printed)
			stop = start()
			w.Eventually("new partitions are served", func() bool { return w.Committed(to-1).Offset > 20 })
			close(stopProducing)
			producing.Wait()
			w.Eventually("all events are committed", func() bool {
				for id := range int32(to) {
					if w.Committed(id).Offset < w.End(w.Input, id) {
						return false
					}
				}
				return true
			})
			stop()

			next := make(map[string]int)
			for _, r := range w.Read(output, 0) {
				require.Equal(t, fmt.Sprint(next[string(r.Key)]), string(r.Value), "output of %s", r.Key)
				next[string(r.Key)]++
			}
			total, found := 0, 0
			for id := range int32(to) {
				for key, value := range w.Values(id) {
					var events []int
					require.NoError(t, json.Unmarshal([]byte(value), &events))
					for i, n := range events {
						require.Equal(t, i, n, "state of %s", key)
					}
					require.Len(t, events, next[key])
					total, found = total+len(events), found+1
				}
			}
			require.Equal(t, sent, total)
			require.Equal(t, keys, found, "each key has one state")
		})
	}
}
