package blackbox

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// firstMinuteTick is how errors and reports name the first tick of startMinuteTicks.
const firstMinuteTick = "the tick for 2000-01-01T00:01:00Z (every 1m0s) in partition 0"

// startMinuteTicks is startSequential with a tick each minute. It returns once the partition has a time.
func startMinuteTicks(w *kit.Env, process, tick processFunc, opts ...persistence.Option) *processor {
	loop := func(m *persistence.Module, ctx context.Context, fn func(*kgo.Record) error) error {
		m.OnTick(time.Minute, func(r *kgo.Record) error { return tick(m, r) })
		return m.ProcessSequentially(ctx, fn)
	}
	p := startWith(w, loop, process, opts...)
	w.Eventually("the partition has a time", func() bool { return !p.reportedTick().Time.IsZero() })
	return p
}

func (p *processor) reportedTick() persistence.TickHealth {
	partitions := p.Health().Partitions
	if len(partitions) == 0 || partitions[0].Tick == nil {
		return persistence.TickHealth{}
	}
	return *partitions[0].Tick
}

// sleepPastNextTick sleeps until the next tick has been due for that long, and returns the tick's time.
func (p *processor) sleepPastNextTick(late time.Duration) time.Time {
	next := p.reportedTick().Next
	time.Sleep(time.Until(next.Add(late)))
	return next
}

// requireWaitingTick verifies the report of an overdue tick, ends the wait, and verifies that the tick then runs.
func (p *processor) requireWaitingTick(w *kit.Env, reason, waitingFor string, endWait func()) {
	w.Helper()
	due := p.sleepPastNextTick(5 * time.Second)
	waiting := p.reportedTick()
	endWait()

	require.Equal(w, reason, waiting.Reason)
	require.Contains(w, waiting.WaitingFor, waitingFor)
	require.Equal(w, due, waiting.Next)
	require.True(w, waiting.Time.Before(due))

	w.Eventually("the tick has run", func() bool { return !p.reportedTick().Time.Before(due) })
	require.Empty(w, p.reportedTick().Reason)
	require.Empty(w, p.reportedTick().WaitingFor)
}

func writeTickState(m *persistence.Module, tick *kgo.Record) error {
	state, _, err := m.Recover(tick.Context, []byte("ticks"))
	if err != nil {
		return err
	}
	return m.Write(tick.Context, state.Update(tick, plusOne(state)))
}

func returnAtOnce(*persistence.Module, *kgo.Record) error { return nil }

// blockedUntilReleased returns a function whose calls ignore their context.
func blockedUntilReleased() (blocked processFunc, release func()) {
	ctx, release := context.WithCancel(context.Background())
	return func(*persistence.Module, *kgo.Record) error {
		<-ctx.Done()
		return nil
	}, release
}

func TestAFailingTickIsNamedByTheLoopsError(t *testing.T) {
	errReport := errors.New("no report today")
	for name, fail := range map[string]func() error{
		"error": func() error { return errReport },
		"panic": func() error { panic(errReport) },
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				p := startMinuteTicks(w, countRecord, func(m *persistence.Module, tick *kgo.Record) error {
					return errors.Join(writeTickState(m, tick), fail())
				})
				p.sleepPastNextTick(0)

				err := p.result(t)
				require.ErrorContains(t, err, "ProcessSequentially: "+firstMinuteTick)
				require.ErrorContains(t, err, errReport.Error())
				if name == "panic" {
					require.ErrorContains(t, err, "tickreports_test.go", "the stack")
				} else {
					require.ErrorIs(t, err, errReport)
				}
				require.Empty(t, w.Values(0))

				startMinuteTicks(w, countRecord, writeTickState)
				w.Eventually("the next owner has repeated the tick", func() bool { return w.Values(0)["ticks"] == "1" })
			})
		})
	}
}

func TestAHangingTickIsReportedWithItsTime(t *testing.T) {
	for name, c := range map[string]struct {
		opts     []persistence.Option
		hasInput bool // only a partition with input can be stalled
		after    time.Duration
		message  string
	}{
		"by default":          {nil, true, 7 * time.Minute, "the partition is stalled"},
		"with HandlerTimeout": {[]persistence.Option{persistence.HandlerTimeout(10*time.Second, persistence.Report)}, false, 20 * time.Second, "the handler is stuck"},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				hang, release := blockedUntilReleased()
				defer release()
				p := startMinuteTicks(w, countRecord, hang, append(c.opts, persistence.CommitInterval(5*time.Second))...)

				p.sleepPastNextTick(time.Second)
				if c.hasInput {
					produceKeys(w, 0, "a")
				}
				time.Sleep(c.after)
				require.Len(t, p.log.Lines(c.message, firstMinuteTick), 1, "%s", &p.log)
				require.Contains(t, p.Health().Partitions[0].SlowCall.Doing, firstMinuteTick)

				began := time.Now()
				require.ErrorContains(t, p.stop(t), firstMinuteTick)
				require.Less(t, time.Since(began), 30*time.Second)
			})
		})
	}
}

func TestATickReportsThatItIsRunning(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		hang, release := blockedUntilReleased()
		p := startMinuteTicks(w, countRecord, hang)
		p.requireWaitingTick(w, "running", "the running tick", release)
	})
}

func TestATickReportsItsWaitForABacklog(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		hang, release := blockedUntilReleased()
		p := startMinuteTicks(w, hang, returnAtOnce)
		produceKeys(w, 0, "a b c")
		p.requireWaitingTick(w, "backlog", "at least 3 offsets", release)
	})
}

func TestATickReportsItsWaitForAnOpenTransaction(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		p := startMinuteTicks(w, countRecord, returnAtOnce)
		producer := w.Foreign("open", kgo.TransactionTimeout(10*time.Minute))
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte("a")}).FirstErr())
		p.requireWaitingTick(w, "open transaction", "offset 0 of "+w.Input, func() { producer.End(kgo.TryAbort) })
	})
}

func TestATickReportsItsWaitForTheBrokers(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		network := w.NewNetwork()
		p := startMinuteTicks(w, countRecord, returnAtOnce, persistence.Kafka(network.Opt()))
		held := network.All(kmsg.ListOffsets, kit.Hold)
		p.requireWaitingTick(w, "brokers", "the end of the input", held.Release)
	})
}

func TestATickReportsItsWaitForTheRecovery(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		first := startMinuteTicks(w, countRecord, writeTickState)
		first.sleepPastNextTick(time.Second)
		writer := w.Foreign("open", kgo.TransactionTimeout(10*time.Minute))
		writer.BeginOn(0)
		for range 2 { // the takeover itself would wait for the transaction unless the last commit has the log's exact end
			first.sleepPastNextTick(time.Second)
		}
		require.NoError(t, first.stop(t))

		p := startMinuteTicks(w, countRecord, writeTickState)
		p.requireWaitingTick(w, "recovery", "the partition's recovery", func() { writer.End(kgo.TryAbort) })
	})
}
