package main

import (
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream"
)

func TestRepartitionMovesTheStateOfAJobsStepAsItsErrorAdvises(t *testing.T) {
	s, moving := newRepartitionFixture(t, 2), keyAt(t, "moving", 0, 2)
	keys := append(keysUpTo(12), moving)
	job := stream.NewJob("j", stream.Config{})
	stream.Fold("count", stream.ByRecordKey(stream.From(job, "in", stream.Source[int]{})), func(k *stream.Key[string, int, int], _ stream.Event[int]) error {
		k.State++
		k.Emit(k.State)
		return nil
	}, nil).To("out", nil, nil)
	start := func(option persistence.Option) *stream.Member {
		m, err := job.NewMember(persistence.Kafka(kgo.SeedBrokers(s.cluster.ListenAddrs()...), kgo.FetchMaxWait(50*time.Millisecond)), persistence.Logger(slog.New(slog.DiscardHandler)), option)
		require.NoError(t, err)
		go m.Run(s.ctx)
		t.Cleanup(func() { _ = m.Close() })
		return m
	}
	await := func(condition func() bool) { require.Eventually(t, condition, 30*time.Second, 20*time.Millisecond) }
	s.send(keys...)
	m := start(nil)
	await(func() bool { return len(s.outputs()) == len(keys) })
	s.expand("in", 4)
	s.write(0, time.Now(), moving) // from a producer that has not noticed yet
	s.send(keys...)
	await(func() bool { return m.Health().Stopped })
	args := append(strings.Fields(regexp.MustCompile(`repartition [^,]*`).FindString(m.Health().Err.Error())), "--settled")

	_, note := s.call(exitProblem, args...)
	require.Contains(t, note, "run this with --drain")
	s.call(exitOK, append(args, "--drain")...)
	m = start(persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse))
	await(func() bool { return len(s.outputs()) == len(s.read("in", 0))+len(s.read("in", 1)) })
	require.NoError(t, m.Close())
	s.call(exitOK, args...)

	start(nil)
	want := make(map[string]int)
	for _, key := range keys {
		for count := range s.sent[key] {
			want[fmt.Sprint(key, " ", count+1)] = 1
		}
	}
	await(func() bool { return len(s.outputs()) == len(want) })
	require.Equal(t, want, s.outputs())
}
