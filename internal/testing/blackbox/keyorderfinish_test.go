package blackbox

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// batchHandler handles the records of a partition in a Run handler, whose context is ctx.
type batchHandler func(ctx context.Context, m poller, p *persistence.Partition, r []*kgo.Record) error

// runBatch produces a record for each key and passes them to handle. It closes the module, and returns the
// results of handle and of Run.
func runBatch(w *kit.Env, keys []string, handle batchHandler) (handled, ran error) {
	w.Produce(0, keys...)
	m := newPoller(w, nil)
	records, owner := m.take(len(keys)), m.owner()
	handled = handle(owner.ctx, m, owner.Partition, records)
	return handled, m.member.Stop()
}

// add is like count, but does not finish the record.
func (p poller) add(r *kgo.Record, key string) {
	s, _, err := p.Recover(r.Context, []byte(key))
	require.NoError(p.w, err)
	if !s.Contains(r) {
		require.NoError(p.w, p.Write(r.Context, s.Update(r, append(s.Value, '+'))))
	}
}

// finishers complete all records up to r.
var finishers = map[string]func(ctx context.Context, m poller, p *persistence.Partition, r *kgo.Record) error{
	"Advance": func(_ context.Context, _ poller, p *persistence.Partition, r *kgo.Record) error { return p.Advance(r) },
	"Advance by position": func(_ context.Context, _ poller, p *persistence.Partition, r *kgo.Record) error {
		return p.Advance(&kgo.Record{Topic: r.Topic, Partition: r.Partition, Offset: r.Offset})
	},
	"Through": func(ctx context.Context, m poller, _ *persistence.Partition, r *kgo.Record) error {
		return m.Apply(ctx, persistence.Batch{Through: r})
	},
	"FurtherThrough": func(ctx context.Context, _ poller, p *persistence.Partition, r *kgo.Record) error {
		return p.Apply(ctx, persistence.Batch{FurtherThrough: []*kgo.Record{r}})
	},
}

func TestNoOffsetPassesAnOvertakenRecord(t *testing.T) {
	for how, finish := range finishers {
		for name, c := range map[string]struct {
			key  string
			skip func(m poller, r *kgo.Record)
		}{
			"skipped as a replay":     {"k", func(m poller, r *kgo.Record) { m.add(r, "k") }},
			"skipped for another key": {"a", func(m poller, r *kgo.Record) { m.add(r, "k") }},
			"skipped by its offset":   {"k", func(m poller, r *kgo.Record) { m.state(r) }},
		} {
			t.Run(how+", "+name, func(t *testing.T) {
				pollTest(t, func(t *testing.T, w *kit.Env) {
					handled, ran := runBatch(w, []string{"first", c.key, "k"}, func(ctx context.Context, m poller, p *persistence.Partition, r []*kgo.Record) error {
						m.add(r[2], "k")
						c.skip(m, r[1])
						require.NoError(t, finish(ctx, m, p, r[0]), "the records before it can be finished")
						return finish(ctx, m, p, r[2])
					})
					requireKeyOrderError(t, handled)
					requireKeyOrderError(t, ran)
					require.EqualValues(t, 1, w.Committed(0).Offset)
				})
			})
		}
	}
}

func TestThroughWithARecordsContextDoesNotPassAnOvertakenRecord(t *testing.T) {
	orderTest(t, "skipped by its offset", []string{"k", "k"}, func(t *testing.T, p poller, r []*kgo.Record) {
		p.add(r[1], "k")
		require.Greater(t, p.state(r[0]).SourceOffset, r[0].Offset)
		requireKeyOrderError(t, p.Apply(r[1].Context, persistence.Batch{Through: r[1]}))
	})
}

func TestARecordMayReadAKeyThatALaterOneHasWritten(t *testing.T) {
	for how, finish := range finishers {
		t.Run(how, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				handled, _ := runBatch(w, []string{"order", "rate"}, func(ctx context.Context, m poller, p *persistence.Partition, r []*kgo.Record) error {
					m.add(r[1], "rate")
					_, _, err := m.Recover(r[0].Context, r[1].Key)
					require.NoError(t, err)
					m.add(r[0], "order")
					return finish(ctx, m, p, r[1])
				})
				require.NoError(t, handled)
				require.EqualValues(t, 2, w.Committed(0).Offset)
			})
		})
	}
}

// A transfer that skips its second key makes the same calls as a lookup that ignores the result of Contains.
func TestContainsDeclaresThatARecordBelongsInAnotherKey(t *testing.T) {
	orderTest(t, "transfer", []string{"from", "to"}, func(t *testing.T, p poller, r []*kgo.Record) {
		require.NoError(t, p.count(r[1], "to"))
		p.add(r[0], "to")
		err := p.count(r[0], "from")
		requireKeyOrderError(t, err)
		require.ErrorContains(t, err, "do not call Contains on a key that the record only reads")
	})
}

func TestAWriteForNoRecordDoesNotMakeAnotherStale(t *testing.T) {
	for name, write := range map[string]batchHandler{
		"a delete at the previous offset": func(ctx context.Context, _ poller, p *persistence.Partition, r []*kgo.Record) error {
			return p.Write(ctx, persistence.Snapshot{Key: r[0].Key, SourceOffset: r[0].Offset - 1})
		},
		"a delete at the same offset": func(ctx context.Context, _ poller, p *persistence.Partition, r []*kgo.Record) error {
			return p.Write(ctx, persistence.Snapshot{Key: r[0].Key, SourceOffset: r[0].Offset})
		},
		"an update from its own Recover": func(ctx context.Context, m poller, _ *persistence.Partition, r []*kgo.Record) error {
			s, _, err := m.Recover(ctx, r[0].Key)
			require.NoError(m.w, err)
			return m.Write(ctx, s.Update(nil, []byte("pending")))
		},
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				handled, _ := runBatch(w, []string{"k", "k", "k", "k"}, func(ctx context.Context, m poller, p *persistence.Partition, r []*kgo.Record) error {
					for i := range 2 {
						s := m.stateBefore(r[i])
						require.NoError(t, write(ctx, m, p, r[i:]))
						require.NoError(t, m.Write(r[i].Context, s.Update(r[i], append(s.Value, '+'))))
					}
					require.Equal(t, "++", string(m.state(r[1]).Value))

					stale := m.stateBefore(r[3])
					m.add(r[2], "k")
					require.NoError(t, write(ctx, m, p, r[3:]))
					require.NoError(t, write(ctx, m, p, r[3:]))
					return m.Write(r[3].Context, stale.Update(r[3], nil))
				})
				requireKeyOrderError(t, handled) // the write of another record is not hidden
			})
		})
	}
}
