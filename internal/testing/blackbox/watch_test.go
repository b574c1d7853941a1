package blackbox

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// jobs is a handler's background work, oldest first.
type jobs struct {
	mu    sync.Mutex
	work  []job
	stuck chan time.Time
}

type job struct {
	since time.Time
	what  string
}

func (j *jobs) begin(what string) time.Time {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.work = append(j.work, job{time.Now(), what})
	return time.Now()
}

// end removes the oldest job.
func (j *jobs) end() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.work = j.work[1:]
}

func (j *jobs) oldest() (time.Time, string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.work) == 0 {
		return time.Time{}, ""
	}
	return j.work[0].since, j.work[0].what
}

func (j *jobs) handler(watched chan struct{}) persistence.Handler {
	return func(ctx context.Context, p *persistence.Partition) error {
		sealed.Open(p).Watch(j.oldest, func(since time.Time) { j.stuck <- since })
		p.Logger().Info("watched")
		close(watched)
		return poll(ctx, p)
	}
}

// A handler that keeps polling is reported as stuck if its background work is overdue, once for each job.
// The member is alive again when no job is overdue.
func TestOverdueBackgroundWorkIsReported(t *testing.T) {
	tier.Long(t)
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		logs, watched := w.LogRecorder(), make(chan struct{})
		reports := make(chan persistence.HandlerStuckError, 10)
		j := jobs{stuck: make(chan time.Time, 10)}
		m := w.Handle(j.handler(watched), nil, persistence.HandlerTimeout(10*time.Second, persistence.Report), persistence.Logger(logs.Logger()),
			persistence.WithTrace(persistence.Trace{HandlerStuck: func(e persistence.HandlerStuckError) { reports <- e }}))
		<-watched
		require.True(w, logs.Has("msg=watched", "topic="+w.Input, "partition=0"), "the partition's logger adds the topic and the partition")
		for range 10 { // each job ends within HandlerTimeout
			j.begin("a short one")
			time.Sleep(9 * time.Second)
			j.end()
		}
		require.Empty(w, reports)

		// Two begin at the same moment, and one much later.
		began := j.begin("folding event 12, key \"k\"")
		j.begin("folding event 13, key \"l\"")
		first := <-reports
		require.Equal(w, "folding event 12, key \"k\"", first.Doing)
		require.GreaterOrEqual(w, first.Stuck, 10*time.Second)
		require.LessOrEqual(w, first.Stuck, 13*time.Second, "jobs are checked four times per HandlerTimeout")
		require.Equal(w, began, <-j.stuck)
		var found *persistence.HandlerStuckError
		require.ErrorAs(w, m.Module.Health().Alive(), &found)
		require.ErrorContains(w, found, "is stuck: folding event 12, key \"k\" has taken ")
		time.Sleep(time.Minute) // long enough for several reports
		require.Empty(w, reports, "each job is reported only once")
		require.Empty(w, j.stuck)
		require.False(w, logs.Has("the handler is no longer stuck"))

		third := j.begin("a tick")
		j.end() // the second job is now the oldest
		require.Equal(w, "folding event 13, key \"l\"", (<-reports).Doing)
		require.Equal(w, began, <-j.stuck)
		require.Error(w, m.Module.Health().Alive())
		j.end()
		w.Eventually("the member is alive again", func() bool { return m.Module.Health().Alive() == nil })
		logs.Await("the handler is no longer stuck")
		require.Equal(w, "a tick", (<-reports).Doing)
		require.Equal(w, third, <-j.stuck)
		j.end()
		require.NoError(w, m.Stop())
	})
}

func TestStuckBackgroundWorkEndsRun(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		watched := make(chan struct{})
		j := jobs{stuck: make(chan time.Time, 1)}
		m := w.Handle(j.handler(watched), nil, persistence.HandlerTimeout(10*time.Second, persistence.EndRun))
		<-watched
		j.begin("a call that never returns")
		err := m.Wait()
		var found *persistence.HandlerStuckError
		require.ErrorAs(w, err, &found)
		require.ErrorContains(w, err, "a call that never returns has taken")
		require.Len(w, j.stuck, 1, "the handler's callback is called, so that it can cancel the job")
	})
}
