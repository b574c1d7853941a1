package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
)

// jobFixture is a cluster in virtual time, for a job "j" that reads "visits" and writes "out".
type jobFixture struct {
	*kit.Env
	cluster  *kfake.Cluster
	dialer   []kgo.Opt
	admin    *kadm.Client
	producer *kgo.Client
	log      faketest.Log
	config   stream.Config  // of resetJob
	member   *stream.Member // the last one that was started
	epoch    time.Time      // a full minute in the past
}

func withJobFixture(t *testing.T, partitions int32, test func(f *jobFixture)) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // lets the pending dials of closed clients finish
		backend, cluster := kit.Virtual(t)
		f := &jobFixture{Env: kit.NewEnv(t, backend, partitions), cluster: cluster, dialer: backend.Opts, epoch: time.Now().Truncate(time.Minute).Add(-time.Hour)}
		f.Ctx = context.Background()
		f.admin = kadm.NewClient(f.Admin)
		f.producer = f.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
		f.CreateTopic("visits", partitions, nil)
		f.CreateTopic("out", 1, nil)
		test(f)
	})
}

// call runs a command line, checks its exit status, and returns its output and then its diagnostics.
func (f *jobFixture) call(want int, line string) string {
	f.Helper()
	status, printed := f.try(f.Ctx, line)
	require.Equal(f, want, status, "%s\n%s", line, printed)
	return printed
}

// try is like call, but returns the exit status. Canceling ctx interrupts the command.
func (f *jobFixture) try(ctx context.Context, line string) (status int, printed string) {
	f.Helper()
	args := append(strings.Fields(line), "--brokers", strings.Join(f.Brokers, ","))
	c, _ := findCommand(args[0])
	parsed, err := parse(c, args[1:])
	require.NoError(f, err)
	parsed.conn.Extra = f.dialer
	var out, notes strings.Builder
	s := &session{settings: parsed, out: newOutput(&out, parsed.json), stderr: &notes}
	ctx, cancel := s.limitTime(ctx, c)
	defer cancel()
	status = s.exitStatus(ctx, s.run(ctx, c))
	return status, out.String() + notes.String()
}

func (f *jobFixture) options() []persistence.Option {
	return []persistence.Option{persistence.Logger(f.log.Logger()), persistence.Kafka(f.dialer...), followsFuture,
		persistence.Kafka(kgo.SeedBrokers(f.Brokers...), kgo.FetchMaxWait(2*time.Second), kgo.DisableClientMetrics())}
}

// The tests of reset-time need a committed time in the future. So the fixture's members follow any event, as if their own
// clocks were as far ahead. ignoresFuture restores the default.
var (
	followsFuture = partitionapi.SentUntilOption(func() int64 { return format.EndOfTime })
	ignoresFuture = partitionapi.SentUntilOption(func() int64 { return 0 })
)

// start runs a member, and waits until it is ready.
func (f *jobFixture) start(job *stream.Job, more ...persistence.Option) (stop func()) {
	f.Helper()
	m, err := job.NewMember(append(f.options(), more...)...)
	require.NoError(f, err)
	f.member = m
	ctx, cancel := context.WithCancel(f.Ctx)
	done := make(chan error, 1)
	go func() { done <- m.Run(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			f.Error(err)
		}
	})
	f.Cleanup(stop)
	f.await("a ready member", func() bool { return m.Health().Ready() == nil })
	return stop
}

func (f *jobFixture) await(what string, condition func() bool) {
	f.Helper()
	for began := time.Now(); !condition(); time.Sleep(time.Second) {
		require.Less(f, time.Since(began), 2*time.Minute, "waiting for %s; warnings: %s", what, f.log.Lines("level=WARN"))
	}
}

// awaitOutput repeats a command until it prints some text, and returns all that it has printed.
func (f *jobFixture) awaitOutput(line, want string) (text string) {
	f.Helper()
	f.await(want, func() bool {
		text = f.call(exitOK, line)
		return strings.Contains(text, want)
	})
	return text
}

func (f *jobFixture) minute(n int) time.Time { return f.epoch.Add(time.Duration(n) * time.Minute) }

func (f *jobFixture) produce(records ...*kgo.Record) {
	f.Helper()
	require.NoError(f, f.producer.ProduceSync(f.Ctx, records...).FirstErr())
}

// visit writes an event whose value is its key.
func (f *jobFixture) visit(partition int32, minute int, key string) {
	f.produce(&kgo.Record{Topic: "visits", Partition: partition, Key: []byte(key), Value: fmt.Appendf(nil, "%q", key), Timestamp: f.minute(minute)})
}

// expect waits until a topic has as many records as want, and compares their values.
func (f *jobFixture) expect(topic string, want ...string) {
	f.Helper()
	var got []string
	for began := time.Now(); len(got) < len(want) && time.Since(began) < time.Minute; time.Sleep(time.Second) {
		got = nil
		for _, r := range f.Read(topic, 0) {
			got = append(got, strings.Trim(string(r.Value), `"`))
		}
	}
	require.ElementsMatch(f, want, got)
}

func byValue(s stream.Stream[string]) stream.Keyed[string, string] {
	return stream.By(s, func(v string) string { return v })
}

// perMinute has the results "NAME KEY COUNT".
func perMinute(name string, in stream.Keyed[string, string]) stream.Stream[string] {
	return stream.Map(stream.Count(name, in, window.Tumbling(time.Minute, 0)), func(w stream.Windowed[string, int64]) string {
		return fmt.Sprint(name, " ", w.Key, " ", w.Value)
	})
}

// runningTotal has the results "NAME KEY COUNT".
func runningTotal(name string, in stream.Keyed[string, string]) stream.Stream[string] {
	return stream.Fold(name, in, func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
		k.State++
		k.Emit(fmt.Sprint(name, " ", k.Key, " ", k.State))
		return nil
	}, nil, stream.AnyOrder())
}

// chainJob counts visits by minute, and then those results.
func chainJob(source stream.Source[string]) *stream.Job {
	job := stream.NewJob("j", stream.Config{Partitions: 1})
	perMinute("second", byValue(perMinute("first", byValue(stream.From(job, "visits", source))))).To("out", nil, nil)
	return job
}
