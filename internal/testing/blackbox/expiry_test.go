package blackbox

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/state/pollloop/deadlines"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file tests when the values of a named state expire. The virtual clock begins on January 1 at 00:00.

type expiryFunc func(m *persistence.Module, s intState, r *kgo.Record) error

// withDeadlines returns a program whose records hold a command for the state "s": a duration from the record's timestamp to the
// value's deadline, "put", "delete", or anything else to emit whether the value exists.
func withDeadlines(expire expiryFunc) namedProgram {
	return func(m *persistence.Module) func(*kgo.Record) error {
		s := m.State[int]("s")
		s.OnExpiry(func(r *kgo.Record, _ string, _ int) error { return expire(m, s, r) })

		return func(r *kgo.Record) error {
			switch ttl, err := time.ParseDuration(string(r.Value)); {
			case err == nil:
				return s.PutUntil(r, 1, r.Timestamp.Add(ttl))
			case string(r.Value) == "put":
				return s.Put(r, 2)
			case string(r.Value) == "delete":
				return s.Delete(r)
			}
			_, found, err := s.Get(r)
			return errors.Join(err, emitText(m, r, fmt.Sprint(string(r.Key), " ", found)))
		}
	}
}

func announceExpiry(m *persistence.Module, _ intState, r *kgo.Record) error {
	return emitText(m, r, fmt.Sprintf("%s expired at %s", r.Key, r.Timestamp.UTC().Format("04:05")))
}

// command returns a record from "KEY VALUE", whose timestamp is some time after the first midnight.
func command(w *kit.Env, sinceStart time.Duration, text string) *kgo.Record {
	key, value, _ := strings.Cut(text, " ")
	return &kgo.Record{Topic: w.Input, Key: []byte(key), Value: []byte(value), Timestamp: time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC).Add(sinceStart)}
}

func produceAll(w *kit.Env, records ...*kgo.Record) {
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, records...).FirstErr())
}

func awaitOutputs(w *kit.Env, n int) {
	w.Eventually("the outputs are committed", func() bool { return len(outputValues(w)) >= n })
}

func TestAKeysRecordsAndExpiriesRunInTheOrderOfTheirTimes(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		program := withDeadlines(announceExpiry)
		for _, text := range []string{"timely 2m", "late 2m", "idle 2m", "kept 2m", "deleted 2m", "renewed 2m", "shortened 9m"} {
			produceAll(w, command(w, 0, text))
		}
		program.run(t, w, 7, storage...)

		sleepUntil(time.Hour)
		produceAll(w,
			command(w, time.Minute, "kept put"), command(w, time.Minute, "deleted delete"), command(w, time.Minute, "deleted put"),
			command(w, time.Minute, "renewed 5m"), command(w, time.Minute, "shortened 3m"),
			command(w, 50*time.Minute, "fast get"), command(w, 300*24*time.Hour, "timely get"),
			command(w, 2*time.Minute-time.Millisecond, "timely delete"), command(w, 2*time.Minute, "late get"), command(w, 5*time.Minute, "renewed get"))
		p := program.start(w, storage...)
		awaitOutputs(w, 9)
		require.NoError(t, p.stop(t))

		require.Equal(t, []string{
			"fast false", "timely true", "late expired at 02:00", "late false", "renewed true",
			"idle expired at 02:00", "kept expired at 02:00", "shortened expired at 04:00", "renewed expired at 06:00",
		}, outputValues(w))
		require.Equal(t, map[string]string{`s["deleted"]`: "2"}, namedValues(w))
	})
}

func TestAnEarlierDeadlineWakesTheLoop(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		var lateness atomic.Int64
		p := withDeadlines(func(m *persistence.Module, s intState, r *kgo.Record) error {
			lateness.Store(int64(time.Since(r.Timestamp)))
			return announceExpiry(m, s, r)
		}).start(w)

		produceAll(w, command(w, 0, "far 24h"))
		sleepUntil(10 * time.Second)
		produceAll(w, command(w, 10*time.Second, "near 5s"))
		awaitOutputs(w, 1)
		require.Less(t, time.Duration(lateness.Load()), 200*time.Millisecond)
		require.Equal(t, time.Date(2000, 1, 2, 0, 0, 0, 0, time.UTC), p.reportedTick().Next.UTC())
		require.NoError(t, p.stop(t))
	})
}

func TestAMassExpiryCommitsAsItGoes(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		const values = 100
		for i := range values {
			produceAll(w, command(w, 0, fmt.Sprint(i, " 1s")))
		}

		var calls atomic.Int64
		slow := withDeadlines(func(m *persistence.Module, s intState, r *kgo.Record) error {
			calls.Add(1)
			time.Sleep(100 * time.Millisecond)
			return announceExpiry(m, s, r)
		})
		for calls.Load() < values {
			p := slow.start(w, storage...)
			awaitOutputs(w, min(int(calls.Load())+values/4, values))
			require.NoError(t, p.stop(t))
			require.Len(t, outputValues(w), int(calls.Load()))
			require.Len(t, w.Values(0), values-int(calls.Load()))
		}
	})
}

func TestOnABacklogIdleKeysExpireBeforeItsEnd(t *testing.T) {
	tier.Long(t)
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		const records = 4 * deadlines.WindowRecords
		var backlog []*kgo.Record
		for i := range records {
			backlog = append(backlog, command(w, time.Duration(i-records)*time.Millisecond, fmt.Sprint(i, " 1s")))
		}
		produceAll(w, backlog...)

		var live, peak int
		program := withDeadlines(func(*persistence.Module, intState, *kgo.Record) error {
			live--
			return nil
		})
		namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
			process := program(m)
			return func(r *kgo.Record) error {
				live++
				peak = max(peak, live)
				return process(r)
			}
		}).run(t, w, records)
		require.LessOrEqual(t, peak, 2*deadlines.WindowRecords+1000)
	})
}

// The deleted values' entries make the queue load again.
func TestDeadlinesSurviveManyDeletions(t *testing.T) {
	storageTest(t, func(t *testing.T, w *kit.Env, storage ...persistence.Option) {
		var records []*kgo.Record
		var want []string
		for i := range 1500 {
			key := strconv.Itoa(1000 + i)
			records = append(records, command(w, 0, key+" 30s"))
			if i%100 == 0 {
				want = append(want, key+" expired at 00:30")
			} else {
				records = append(records, command(w, 0, key+" delete"))
			}
		}
		produceAll(w, records...)

		p := withDeadlines(announceExpiry).start(w, storage...)
		sleepUntil(40 * time.Second)
		require.NoError(t, p.stop(t))
		require.Equal(t, want, outputValues(w))
	})
}

func TestAnExpiryThatRenewsItsValueMissesNoTimeDuringDowntime(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		program := withDeadlines(func(m *persistence.Module, s intState, r *kgo.Record) error {
			return errors.Join(announceExpiry(m, s, r), s.PutUntil(r, 1, r.Timestamp.Add(time.Minute)))
		})
		produceAll(w, command(w, 0, "ann 1m"))
		program.run(t, w, 1)

		// A program without OnExpiry keeps the deadline.
		sleepUntil(2 * time.Minute)
		produceAll(w, command(w, 2*time.Minute, "ann"))
		withState(countInState).run(t, w, 2)

		p := program.start(w)
		sleepUntil(200 * time.Second)
		require.NoError(t, p.stop(t))
		require.Equal(t, []string{"ann expired at 01:00", "ann expired at 02:00", "ann expired at 03:00"}, outputValues(w))
	})
}

func TestAFailedExpiryKeepsItsValue(t *testing.T) {
	for want, expire := range map[string]expiryFunc{
		"might never end":       func(_ *persistence.Module, s intState, r *kgo.Record) error { return s.PutUntil(r, 2, r.Timestamp) },
		"has probably not been": func(_ *persistence.Module, s intState, r *kgo.Record) error { return s.PutUntil(r, 2, time.Time{}) },
		"is no input record": func(m *persistence.Module, _ intState, r *kgo.Record) error {
			return m.DeadLetter(r, "out", errInjected)
		},
		"only the named states": func(m *persistence.Module, _ intState, r *kgo.Record) error {
			_, _, readErr := m.Recover(r.Context, r.Key)
			_, scanErr := scanKeys(m, r, "", nil)
			if readErr == nil || scanErr == nil {
				return nil
			}
			return setText(m, r, "total", "1")
		},
	} {
		t.Run(want, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceAll(w, command(w, 0, "ann 10s"))
				err := withDeadlines(expire).start(w).result(t)
				require.ErrorContains(t, err, `the expiry of s["ann"] for 2000-01-01T00:00:10Z`)
				require.ErrorContains(t, err, want)
				require.Equal(t, map[string]string{`s["ann"]`: "1"}, namedValues(w))
			})
		})
	}
}

func TestATickCannotUseANamedState(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		p := namedProgram(func(m *persistence.Module) func(*kgo.Record) error {
			s := m.State[int]("s")
			m.OnTick(time.Second, func(tick *kgo.Record) error {
				tick.Key = []byte("ann")
				return s.Put(tick, 1)
			})
			return func(*kgo.Record) error { return nil }
		}).start(w)
		require.ErrorContains(t, p.result(t), "a tick has no key")
	})
}
