package blackbox

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// orderTest runs test with and without a local store, on one polled record for each of the keys.
func orderTest(t *testing.T, name string, keys []string, test func(t *testing.T, p poller, r []*kgo.Record)) {
	for _, local := range []bool{false, true} {
		t.Run(fmt.Sprintf("%s, local store %t", name, local), func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				var opts []persistence.Option
				if local {
					opts = withStore(newFaultyStore())
				}
				w.Produce(0, keys...)
				p := newPoller(w, nil, opts...)
				test(t, p, p.take(len(keys)))
			})
		})
	}
}

// count appends a byte to the state of a key, unless the state contains the record, and finishes the record.
func (p poller) count(r *kgo.Record, key string) error {
	s, _, err := p.Recover(r.Context, []byte(key))
	if err == nil && !s.Contains(r) {
		err = p.Write(r.Context, s.Update(r, append(s.Value, '+')))
	}
	if err != nil {
		return err
	}
	return p.done(r)
}

// countingBatch returns the batch that appends a byte to the state of a record that is no replay.
func (p poller) countingBatch(r *kgo.Record) persistence.Batch {
	s := p.stateBefore(r)
	return persistence.Batch{Snapshots: []persistence.Snapshot{s.Update(r, append(s.Value, '+'))}}
}

func requireKeyOrderError(t *testing.T, err error) {
	t.Helper()
	require.ErrorIs(t, err, persistence.ErrKeyOrder)
	require.ErrorContains(t, err, "process the records of one key in order, one at a time")
}

func TestAWriteOfAStateThatHasChangedFails(t *testing.T) {
	for name, build := range map[string]func(persistence.Snapshot, *kgo.Record) persistence.Snapshot{
		"Update": func(s persistence.Snapshot, r *kgo.Record) persistence.Snapshot { return s.Update(r, []byte("stale")) },
		"NewSnapshot": func(_ persistence.Snapshot, r *kgo.Record) persistence.Snapshot {
			return persistence.NewSnapshot(r, r.Key, []byte("stale"))
		},
		"a literal": func(_ persistence.Snapshot, r *kgo.Record) persistence.Snapshot {
			return persistence.Snapshot{Key: r.Key, Value: []byte("stale"), SourceOffset: r.Offset}
		},
	} {
		orderTest(t, name, []string{"k", "k"}, func(t *testing.T, p poller, r []*kgo.Record) {
			stale := p.stateBefore(r[1])
			require.NoError(t, p.count(r[0], "k"))
			requireKeyOrderError(t, p.Write(r[1].Context, build(stale, r[1])))
			require.NoError(t, p.count(r[1], "k"), "starting again at Recover loses nothing")
			require.Equal(t, "++", p.w.Values(0)["k"])
		})
	}
}

func TestAPoolCannotPassForASequentialLoop(t *testing.T) {
	write := func(p poller, r, through *kgo.Record) error {
		return p.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(r, r.Key, []byte("+"))}, Through: through})
	}
	// Records 1 and 2 have recovered the same state. Only the last call of each pool must fail.
	for name, pool := range map[string]func(p poller, r []*kgo.Record) []error{
		"Done before the write": func(p poller, r []*kgo.Record) []error {
			return []error{p.done(r[1]), p.done(r[2]), write(p, r[1], nil), write(p, r[2], nil)}
		},
		"completed by a faster worker": func(p poller, r []*kgo.Record) []error {
			return []error{write(p, r[2], r[2]), write(p, r[1], r[1])}
		},
		"Through for earlier records": func(p poller, r []*kgo.Record) []error {
			return []error{write(p, r[1], r[0]), write(p, r[2], r[1])}
		},
		"a retry after the error": func(p poller, r []*kgo.Record) []error {
			first := write(p, r[1], nil)
			_ = write(p, r[2], nil)
			return []error{first, write(p, r[2], r[2])}
		},
	} {
		orderTest(t, name, []string{"other", "k", "k"}, func(t *testing.T, p poller, r []*kgo.Record) {
			p.stateBefore(r[1])
			p.stateBefore(r[2])
			errs := pool(p, r)
			for _, err := range errs[:len(errs)-1] {
				require.NoError(t, err)
			}
			requireKeyOrderError(t, errs[len(errs)-1])
		})
	}
}

func TestAnOvertakenRecordFails(t *testing.T) {
	for name, c := range map[string]struct {
		keys    []string
		process func(p poller, r *kgo.Record) error
	}{
		"skipped as a replay":     {[]string{"k", "k"}, func(p poller, r *kgo.Record) error { return p.count(r, "k") }},
		"skipped for another key": {[]string{"a", "b"}, func(p poller, r *kgo.Record) error { return p.count(r, "k") }},
		"skipped by its offset":   {[]string{"k", "k"}, func(p poller, r *kgo.Record) error { p.state(r); return p.done(r) }},
		"completed by a batch": {[]string{"k", "k"}, func(p poller, r *kgo.Record) error {
			p.state(r)
			return p.Apply(r.Context, persistence.Batch{Through: r})
		}},
		"written": {[]string{"k", "k"}, func(p poller, r *kgo.Record) error {
			p.askGuard(r)
			return p.Write(r.Context, p.state(r).Update(r, nil))
		}},
	} {
		orderTest(t, name, c.keys, func(t *testing.T, p poller, r []*kgo.Record) {
			require.NoError(t, p.count(r[1], "k"))
			requireKeyOrderError(t, c.process(p, r[0]))
			requireKeyOrderError(t, p.member.Wait())
			require.NoError(t, p.Close(p.w.Ctx))
			require.Zero(t, p.w.Committed(0).Offset)
			require.Equal(t, "+", p.w.Values(0)["k"])
		})
	}
}

func TestARecordThatALiteralHasOvertakenFails(t *testing.T) {
	orderTest(t, "by its offset", []string{"k", "k"}, func(t *testing.T, p poller, r []*kgo.Record) {
		p.stateBefore(r[1])
		require.NoError(t, p.Write(r[1].Context, persistence.Snapshot{Key: r[1].Key, Value: r[1].Value, SourceOffset: r[1].Offset}))
		require.Greater(t, p.state(r[0]).SourceOffset, r[0].Offset)
		requireKeyOrderError(t, p.done(r[0]))
	})
}

func TestProgramsThatKeepTheKeyOrderWork(t *testing.T) {
	tier.Long(t)
	value := []byte("v")
	for name, program := range map[string]func(p poller, r []*kgo.Record) []error{
		"several writes from one Recover": func(p poller, r []*kgo.Record) []error {
			p.askGuard(r...)
			s := p.state(r[0])
			return []error{p.Write(r[0].Context, persistence.NewSnapshot(r[0], s.Key, value)), p.Write(r[0].Context, s.Update(r[0], value)),
				p.Write(r[1].Context, persistence.NewSnapshot(r[1], s.Key, value)), p.Write(r[2].Context, s.Update(r[2], value))}
		},
		"a batch that names only its last record, and is repeated": func(p poller, r []*kgo.Record) []error {
			return []error{p.Write(r[2].Context, p.stateBefore(r[0]).Update(r[2], value)), p.count(r[0], "k"), p.count(r[1], "k"), p.count(r[2], "k")}
		},
		"a batch with a snapshot for each record": func(p poller, r []*kgo.Record) []error {
			first := p.stateBefore(r[0]).Update(r[0], value)
			return []error{p.Write(r[0].Context, first, first.Update(r[1], value)), p.count(r[2], "k")}
		},
		"a failed write that the next one includes": func(p poller, r []*kgo.Record) []error {
			canceled, cancel := context.WithCancel(r[0].Context)
			cancel()
			require.ErrorIs(p.w, p.Write(canceled, p.stateBefore(r[0]).Update(r[0], value)), context.Canceled)
			return []error{p.Write(r[1].Context, p.stateBefore(r[1]).Update(r[1], value))}
		},
		"blind writes in any order": func(p poller, r []*kgo.Record) []error {
			p.askGuard(r...)
			return []error{p.Write(r[2].Context, persistence.NewSnapshot(r[2], r[2].Key, value)), p.Write(r[0].Context, persistence.NewSnapshot(r[0], r[0].Key, value))}
		},
		"another key in any order": func(p poller, r []*kgo.Record) (errs []error) {
			for _, r := range []*kgo.Record{r[2], r[0]} {
				p.askGuard(r)
				s, _, err := p.Recover(r.Context, []byte("highest"))
				errs = append(errs, err, p.Write(r.Context, s.Update(r, value)))
			}
			return errs
		},
		"deletes with the context of a finished record": func(p poller, r []*kgo.Record) []error {
			p.state(r[0])
			errs := []error{p.done(r[0]), p.count(r[1], "k")}
			s := p.stateBefore(r[2])
			return append(errs, p.Write(r[0].Context, persistence.Snapshot{Key: s.Key, SourceOffset: 1}), p.Write(r[0].Context, persistence.Snapshot{Key: s.Key}),
				p.Write(r[0].Context, persistence.NewSnapshot(r[0], s.Key, nil)), p.Write(r[2].Context, s.Update(r[2], value)))
		},
		"a value for a finished record that has written": func(p poller, r []*kgo.Record) []error {
			return []error{p.count(r[0], "k"), p.count(r[1], "k"), p.Write(r[0].Context, persistence.NewSnapshot(r[0], r[0].Key, value))}
		},
		"a delete with the context of a written record": func(p poller, r []*kgo.Record) []error {
			return []error{p.Apply(r[0].Context, p.countingBatch(r[0])), p.count(r[1], "k"), p.Write(r[0].Context, persistence.NewSnapshot(nil, r[0].Key, nil))}
		},
		"an import that contains the records": func(p poller, r []*kgo.Record) []error {
			p.stateBefore(r[0])
			return []error{p.Write(r[0].Context, persistence.Snapshot{Key: r[0].Key, Value: value, SourceOffset: 2}), p.count(r[1], "k"), p.count(r[2], "k")}
		},
	} {
		orderTest(t, name, []string{"k", "k", "k"}, func(t *testing.T, p poller, r []*kgo.Record) {
			for i, err := range append(program(p, r), p.done(r[2]), p.done(r[1]), p.done(r[0]), p.Close(p.w.Ctx)) {
				require.NoError(t, err, "call %d", i)
			}
			require.EqualValues(t, 3, p.w.Committed(0).Offset)
		})
	}
}

// The second record is folded before the write of the first has ended. Only a sequential loop can know that write.
func TestFoldingWhileAWriteIsInFlight(t *testing.T) {
	for name, c := range map[string]struct{ onePoll, polling, through, overlap, reversed, accepted bool }{
		"a loop that writes once per poll": {accepted: true},
		"a loop that writes within a poll": {onePoll: true, through: true, accepted: true},
		"a worker for the partition":       {polling: true, through: true, accepted: true},
		"a pool beside the loop":           {polling: true},
		"a pool for each poll":             {onePoll: true},
		"writes that overlap":              {through: true, overlap: true},
		"records out of order":             {onePoll: true, through: true, reversed: true},
	} {
		t.Run(name, func(t *testing.T) {
			pollTest(t, func(t *testing.T, w *kit.Env) {
				w.Produce(0, "k", "k")
				network := w.NewNetwork()
				p := newPoller(w, []kgo.Opt{network.Opt()})
				r := p.take(2)
				if c.reversed {
					r[0], r[1] = r[1], r[0]
				}

				first, end := p.countingBatch(r[0]), network.Next(kmsg.EndTxn, kit.Hold)
				defer end.Release()
				written := make(chan error, 1)
				go func() { written <- p.Apply(r[0].Context, first) }()
				end.Await()

				if !c.onePoll {
					w.Produce(0, "k")
					r[1] = p.take(1)[0]
				}
				if c.polling {
					go p.owner().Poll(w.Ctx)
					synctest.Wait()
				}
				second := p.countingBatch(r[1])
				if c.through {
					second.Through = r[1]
				}
				if !c.overlap {
					end.Release()
					require.NoError(t, <-written)
				}

				err := p.Apply(r[1].Context, second)
				if c.accepted {
					require.NoError(t, err)
				} else {
					requireKeyOrderError(t, err)
				}
			})
		})
	}
}
