package stream_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"slices"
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
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
)

// site is an in-process cluster in virtual time, with the topics of siteJob.
type site struct {
	*kit.Env
	brokers  *kfake.Cluster
	admin    *kadm.Client
	dialer   []kgo.Opt
	epoch    time.Time
	producer *kgo.Client // created by produceAll

	mu  sync.Mutex
	log bytes.Buffer
}

func atSite(t *testing.T, partitions int32, test func(s *site), opts ...kfake.Opt) {
	atSiteAs(t, partitions, nil, test, opts...)
}

// atSiteAs is like atSite, with options for the test's own clients.
func atSiteAs(t *testing.T, partitions int32, kafka []kgo.Opt, test func(s *site), opts ...kfake.Opt) {
	atSiteWithBrokers(t, 3, partitions, kafka, test, opts...)
}

func atSiteWithBrokers(t *testing.T, brokerCount int, partitions int32, kafka []kgo.Opt, test func(s *site), opts ...kfake.Opt) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // lets the pending dials of closed clients finish
		backend, brokers := kit.VirtualBrokers(t, brokerCount, opts...)
		dialer := backend.Opts
		backend.Opts = slices.Concat(dialer, kafka)
		s := &site{Env: kit.NewEnv(t, backend, partitions), brokers: brokers, dialer: dialer, epoch: time.Now().Add(-time.Hour)}
		s.Ctx, s.admin = context.Background(), kadm.NewClient(s.Admin)
		for _, topic := range []string{"visits", "clicks", "out"} {
			s.CreateTopic(topic, partitions, nil)
		}
		t.Cleanup(func() {
			if t.Failed() {
				t.Log(s.logged())
			}
		})
		test(s)
	})
}

func (s *site) Write(line []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.log.Write(line)
}

func (s *site) logged() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.log.String()
}

// siteJob returns the job "j" with the named steps, which all write "STEP KEY COUNT" to the topic "out". The value of an
// event is its key.
//
//   - "sum" counts each key's visits so far, and fails for the key "bad".
//   - "minutes" counts them by minute.
//   - "both" counts visits and clicks by minute.
//   - "direct" counts visits by minute, without a link.
func siteJob(config stream.Config, steps ...string) *stream.Job {
	j := stream.NewJob("j", config)
	visits := stream.From(j, "visits", stream.Source[string]{})
	self := func(key string) string { return key }
	for _, name := range steps {
		var in stream.Keyed[string, string]
		switch name {
		case "both":
			in = stream.By(stream.Merge(visits, stream.From(j, "clicks", stream.Source[string]{})), self)
		case "direct":
			in = stream.ByRecordKey(visits)
		default:
			in = stream.By(visits, self)
		}
		if name == "sum" {
			stream.Fold(name, in, func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
				if k.Key == "bad" {
					return fmt.Errorf("a bad key")
				}
				if k.State++; k.Key != "bulk" {
					k.Emit(fmt.Sprint("sum ", k.Key, " ", k.State))
				}
				return nil
			}, nil, stream.AnyOrder()).To("out", nil, nil)
			continue
		}
		stream.Map(stream.Count(name, in, window.Tumbling(time.Minute, 0)), func(w stream.Windowed[string, int64]) string {
			return fmt.Sprint(name, " ", w.Key, " ", w.Value)
		}).To("out", nil, nil)
	}
	return j
}

// send writes one event for each key, at a minute after the epoch.
func (s *site) send(topic string, partition int32, minute int, keys ...string) {
	s.Helper()
	var records []*kgo.Record
	for _, key := range keys {
		records = append(records, &kgo.Record{Topic: topic, Partition: partition, Key: []byte(key), Value: fmt.Appendf(nil, "%q", key),
			Timestamp: s.epoch.Add(time.Duration(minute) * time.Minute)})
	}
	s.produceAll(records...)
}

func (s *site) produceAll(records ...*kgo.Record) {
	s.Helper()
	if s.producer == nil {
		s.producer = s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	}
	require.NoError(s, s.producer.ProduceSync(s.Ctx, records...).FirstErr())
}

func (s *site) outputs() (all []string) {
	for p := range s.Partitions {
		for _, r := range s.Read("out", p) {
			all = append(all, strings.Trim(string(r.Value), `"`))
		}
	}
	return all
}

func (s *site) await(what string, condition func() bool) {
	s.Helper()
	for began := time.Now(); !condition(); time.Sleep(250 * time.Millisecond) {
		require.Less(s, time.Since(began), 5*time.Minute, "waiting for %s", what)
	}
}

// expect waits until the topic "out" has as many records as want, and compares them.
func (s *site) expect(want ...string) {
	s.Helper()
	s.await(fmt.Sprint(want), func() bool { return len(s.outputs()) >= len(want) })
	require.ElementsMatch(s, want, s.outputs())
}

// partitions returns the partition counts of the job's topics.
func (s *site) partitions() map[string]int {
	topics, err := s.admin.ListTopics(kadm.WithAuthorizedOps(s.Ctx)) // bypasses the cache
	require.NoError(s, err)
	counts := make(map[string]int)
	for name, t := range topics {
		if strings.HasPrefix(name, "j.") {
			counts[name] = len(t.Partitions)
		}
	}
	return counts
}

func (s *site) grow(topic string, partitions int) {
	grown, err := s.admin.UpdatePartitions(s.Ctx, partitions, topic)
	require.NoError(s, err)
	require.NoError(s, grown.Error())
	s.producer = nil // it has cached the old count
}

// siteMember is a member that runs in its own goroutine.
type siteMember struct {
	*stream.Member
	site   *site
	cancel context.CancelFunc
	wait   func() error // returns the result of Run
}

func (s *site) options(more ...persistence.Option) []persistence.Option {
	return slices.Concat([]persistence.Option{persistence.Logger(slog.New(slog.NewTextHandler(s, nil))), persistence.Kafka(s.dialer...),
		persistence.Kafka(kgo.SeedBrokers(s.Brokers...), kgo.FetchMaxWait(2*time.Second), kgo.FetchMinBytes(2), kgo.DisableClientMetrics())}, more)
}

func (s *site) start(j *stream.Job, opts ...persistence.Option) *siteMember {
	s.Helper()
	m, err := j.NewMember(s.options(opts...)...)
	require.NoError(s, err)
	ctx, cancel := context.WithCancel(s.Ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = m.Run(ctx)
	}()
	s.Cleanup(func() { cancel(); <-done })
	return &siteMember{m, s, cancel, func() error {
		s.Helper()
		select {
		case <-done:
		case <-time.After(5 * time.Minute):
			s.Fatal("Run has not returned")
		}
		return err
	}}
}

func (m *siteMember) ready() *siteMember {
	m.site.Helper()
	m.site.await("a ready member", func() bool {
		h := m.Health()
		require.NoError(m.site, h.Alive())
		return h.Ready() == nil
	})
	return m
}

func (m *siteMember) stop() {
	m.site.Helper()
	m.cancel()
	require.NoError(m.site, m.wait())
}
