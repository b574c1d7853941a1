package streamtest

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

// This file runs jobs on a Cluster, and reads and changes their groups' offsets.

func (s *Cluster) MemberOptions(more ...persistence.Option) []persistence.Option {
	return slices.Concat([]persistence.Option{persistence.Logger(slog.New(slog.NewTextHandler(s, nil))), persistence.Kafka(s.dialer...),
		persistence.Kafka(kgo.SeedBrokers(s.Brokers...), kgo.FetchMaxWait(2*time.Second), kgo.FetchMinBytes(2), kgo.DisableClientMetrics())}, more)
}

func (s *Cluster) StartJob(j *stream.Job, opts ...persistence.Option) *Member {
	s.Helper()
	m, err := j.NewMember(s.MemberOptions(opts...)...)
	require.NoError(s, err)
	ctx, cancel := context.WithCancel(s.Ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = m.Run(ctx)
	}()
	s.Cleanup(func() { cancel(); <-done })
	return &Member{m, j, s, cancel, func() error {
		s.Helper()
		select {
		case <-done:
		case <-time.After(5 * time.Minute):
			s.Fatal("Run has not returned")
		}
		return err
	}}
}

// StartPrompt starts a member with short fetches. A partition is first read when the fetch that began before its takeover has ended.
func (s *Cluster) StartPrompt(j *stream.Job) *Member {
	return s.StartJob(j, persistence.Kafka(kgo.FetchMaxWait(200*time.Millisecond))).AwaitReady()
}

// RunUntilSum runs a MergedTotal until it has counted so many words.
func (s *Cluster) RunUntilSum(j *stream.Job, sum int) {
	s.Helper()
	m := s.StartJob(j).AwaitReady()
	s.ExpectRows(map[string]string{"all": fmt.Sprint(sum)})
	m.Stop()
}

// CountOneVisit lets the step "sum" count one visit of the key "a", and stops the job.
func (s *Cluster) CountOneVisit(config stream.Config) {
	s.Send("visits", 0, 0, "a")
	m := s.StartJob(VisitJob(config, "sum"))
	s.Expect("sum a 1")
	if config.Bounded {
		require.NoError(s, m.Wait())
	}
	m.Stop()
}

func (s *Cluster) ExpireOffsets(groups ...string) {
	deleted, err := s.Kadm.DeleteGroups(s.Ctx, groups...)
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

// RequireRefusal expects a start to fail without creating a topic.
func (s *Cluster) RequireRefusal(j *stream.Job, message string) {
	s.Helper()
	before := s.PartitionCounts()
	require.ErrorContains(s, s.StartJob(j).Wait(), message)
	require.Equal(s, before, s.PartitionCounts())
}

// SetSourceOffset does what kafka-consumer-groups.sh --reset-offsets does.
func (s *Cluster) SetSourceOffset(at int64) {
	var offsets kadm.Offsets
	offsets.AddOffset("visits", 0, at, -1)
	require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, "j.source-visits", offsets))
}

// RunUntilRows runs a job until the topic "out" has these rows.
func (s *Cluster) RunUntilRows(j *stream.Job, want map[string]string) {
	s.Helper()
	m := s.StartJob(j).AwaitReady()
	s.ExpectRows(want)
	m.Stop()
}

// RunBoundedCount counts the visits, apart from heartbeats.
func (s *Cluster) RunBoundedCount(group func(stream.Stream[string]) stream.Keyed[string, string], opts ...persistence.Option) {
	j := stream.NewJob("j", stream.Config{Bounded: true})
	visits := stream.From(j, "visits", stream.Source[string]{}).Filter(func(v string) bool { return v != "heartbeat" })
	counts := stream.Count("count", group(visits), window.Tumbling(time.Minute, 0))
	stream.Map(counts, func(w stream.Windowed[string, int64]) string { return fmt.Sprint(w.Key, " ", w.Value) }).To("out", nil, nil)
	require.NoError(s, s.StartJob(j, opts...).Wait())
}

// AwaitCommitted waits until each step in turn has committed its inputs up to their ends.
func (s *Cluster) AwaitCommitted(j *stream.Job) {
	description, err := j.Describe()
	require.NoError(s, err)

	for _, step := range description.Steps {
		for _, in := range step.Inputs {
			s.Ends(in.Topic).Each(func(end kadm.Offset) {
				s.Await("the commit of "+in.Topic, func() bool {
					offsets, err := kadm.NewClient(s.Admin).FetchOffsets(s.Ctx, step.Group)
					require.NoError(s, err)
					return offsets[in.Topic][end.Partition].At >= end.At
				})
			})
		}
	}
}
