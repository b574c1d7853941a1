package blackbox

import (
	"context"
	"encoding/json"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file tests the deploys that change the fields of a JSON type, in each place that stores one.

type (
	purse      struct{ Cents int }
	widerPurse struct{ Cents, Points int }
)

// merging returns a program that decodes each record's value into the stored value of its key.
func merging[T any](place string, codec flow.Codec[T]) func(w *kit.Env, opts ...persistence.Option) *processor {
	if place == "named state" {
		return namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
			s := m.State[T]("purse", codec)
			return func(r *kgo.Record) error {
				value, _, err := s.Get(r)
				return errors.Join(err, json.Unmarshal(r.Value, &value), s.Put(r, value))
			}
		}).start
	}

	spec := flow.Spec[T]{Codec: codec, Fold: func(_ context.Context, k *flow.Key[T], r *kgo.Record) error {
		return json.Unmarshal(r.Value, &k.State)
	}}
	if place == "collection" {
		purses := flow.NewMap[int]("purses", codec)
		spec.Collections = []flow.Collection{purses}
		spec.Fold = func(_ context.Context, k *flow.Key[T], r *kgo.Record) error {
			value, _ := purses.Of(k).Get(0)
			err := json.Unmarshal(r.Value, &value)
			purses.Of(k).Put(0, value)
			return err
		}
	}

	return func(w *kit.Env, opts ...persistence.Option) *processor {
		f, err := flow.New(spec)
		require.NoError(w, err)
		runFlow := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
			return f.Run(ctx, m)
		}
		return startWith(w, runFlow, nil, opts...)
	}
}

func TestADeployThatWouldEraseAStoredFieldIsRefused(t *testing.T) {
	for _, place := range []string{"named state", "flow", "collection"} {
		t.Run(place, func(t *testing.T) {
			storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
				narrow, wider := merging(place, flow.JSON[purse](1)), merging(place, flow.WriteOlder(flow.JSON[widerPurse](2), nil))
				var records int64
				serve := func(start func(*kit.Env, ...persistence.Option) *processor, key, change string) {
					t.Helper()
					record := &kgo.Record{Topic: w.Input, Key: []byte(key), Value: []byte(change)}
					require.NoError(t, w.Admin.ProduceSync(w.Ctx, record).FirstErr())
					records++
					p := start(w, storage...)
					w.Eventually("the record is committed", func() bool { return w.Committed(0).Offset == records })
					require.NoError(t, p.stop(t))
				}

				serve(narrow, "ann", `{"Cents":100}`)
				serve(wider, "ann", `{"Cents":101}`)
				serve(narrow, "bob", `{"Cents":1}`) // the rollback of a field that was never set
				serve(wider, "ann", `{"Points":7}`)

				for range 2 { // a restart changes nothing
					p := narrow(w, storage...)
					w.Eventually("the partition is refused", func() bool {
						partitions := p.Health().Partitions
						return len(partitions) == 1 && partitions[0].Stage == persistence.StageRefused
					})
					require.ErrorContains(t, p.Health().Ready(), `key "ann" has the field $.Points, which blackbox.purse lacks`)
					require.NoError(t, p.stop(t))
				}

				serve(merging(place, flow.JSON[purse](3)), "bob", `{"Cents":2}`) // the version that the error names

				p := narrow(w, storage...)
				w.Eventually("the newer version is refused", func() bool { return errors.Is(p.Health().Ready(), flow.ErrNewerSnapshot) })
				require.NoError(t, p.stop(t))

				w.SetOffset(0, records) // a commit without a summary, as release 0.12 writes it
				serve(merging(place, flow.JSON[purse](3)), "ann", `{"Cents":3}`)
			})
		})
	}
}
