package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestAnEventThatFailedInARebuildIsNotLostWithTheServicesOffsets(t *testing.T) {
	for name, loseOffsets := range map[string]func(*resetService){
		"expired":                 func(s *resetService) { s.deleteOffset() },
		"expired and then served": func(s *resetService) { s.deleteOffset(); s.serve() },
		"reset to the end":        func(s *resetService) { s.resetOffset(s.End("visits", 0)); s.serve() },
	} {
		t.Run(name, func(t *testing.T) {
			withResetService(t, "sequential", func(s *resetService) {
				s.fail([2]string{"a", "good"}, [2]string{"a", "bad"})
				s.call(exitOK, redriveDead)
				s.serve()

				s.isBroken = true
				s.deleteOffset()
				s.serve(rebuild)
				s.isBroken = false
				s.process(0)
				loseOffsets(s)

				s.call(exitProblem, redriveDead)
				s.call(exitOK, redriveDead+" --allow-duplicates --group unused")
				s.serve()
				assert.Equal(s, []string{"a 1", "a 2", "a 1", "a 2", "a 3"}, s.results())
			})
		})
	}
}

func TestARebuildSkipsACopyWhoseOriginalExpiresMeanwhile(t *testing.T) {
	withResetService(t, "sequential", func(s *resetService) {
		s.fail([2]string{"a", "bad"}, [2]string{"b", "good"})
		s.call(exitOK, redriveDead)
		s.serve()
		whole := s.run
		s.run = func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessSequentially(ctx, func(r *kgo.Record) error {
				if r.Offset == 1 {
					return errBroken
				}
				return s.count(m, r)
			})
		}
		s.deleteOffset()
		require.ErrorIs(s, s.tryServing(rebuild), errBroken)
		s.DeleteRecords("visits", 0, 1) // retention deletes only what the rebuild has processed
		s.run = whole
		s.serve()
		assert.Equal(s, []string{"b 1", "a 1", "a 1", "b 1"}, s.results())
	})
}

func TestTheNextOwnerSkipsACopyInAnInputThatIsBehind(t *testing.T) {
	tier.Long(t)
	withResetService(t, "sequential", func(s *resetService) {
		s.fail([2]string{"a", "bad"})
		s.CreateTopic("retries", 1, nil)
		for range 80 {
			value := make([]byte, 900_000)
			rand.Read(value)
			s.produce(&kgo.Record{Topic: "retries", Key: []byte("b"), Value: value})
		}
		s.call(exitOK, redriveDead+" --to retries")
		s.deleteGroupForRebuild(s.group)
		s.group, s.state, s.inputs = "new", "new-state", []string{"visits", "retries"}

		// The first owner commits all of visits, and stops before it has fetched the copy.
		isFirst, hasOriginal := true, false
		s.run = func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessSequentially(ctx, func(r *kgo.Record) error {
				if string(r.Key) == "a" {
					hasOriginal = true
					return s.count(m, r)
				}
				if isFirst && hasOriginal {
					return errBroken
				}
				return nil
			})
		}
		require.ErrorIs(s, s.tryServing(), errBroken)
		isFirst = false
		s.serve()
		assert.Equal(s, []string{"a 1"}, s.results())
	})
}

func TestALetterWithOnlyStandardHeadersCanBeReplayedAfterARebuild(t *testing.T) {
	withResetService(t, "sequential", func(s *resetService) {
		s.CreateTopic("own", 1, nil)
		relay := func(i int) {
			r := s.Read("dead", 0)[i]
			headers := slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return !strings.HasPrefix(h.Key, "kafka_dlt-") })
			s.produce(&kgo.Record{Topic: "own", Key: r.Key, Value: r.Value, Headers: headers, Timestamp: s.Read("visits", 0)[0].Timestamp})
		}
		s.fail([2]string{"a", "bad"})
		relay(0)
		s.call(exitOK, "redrive --topic own")
		s.serve()
		s.isBroken = true
		s.deleteOffset()
		s.serve(rebuild)
		relay(1)
		s.call(exitProblem, "redrive --topic own")
		assert.Contains(s, s.call(exitOK, "redrive --topic own --allow-duplicates --group unused"), "1 replayed")
	})
}

// The commit and the letters are those that a rebuild by release 0.12 leaves, in which the original and the copy both fail.
func TestAnEventIsReplayedOnceIfARebuildHasProcessedItsCopyToo(t *testing.T) {
	withResetService(t, "sequential", func(s *resetService) {
		s.fail([2]string{"a", "bad"})
		s.call(exitOK, redriveDead)
		s.isBroken = true
		s.serve()
		s.isBroken = false
		committed, _ := s.admin.FetchOffsets(s.Ctx, s.group)
		c := committed["visits"][0]
		var offsets kadm.Offsets
		offsets.Add(kadm.Offset{Topic: "visits", At: c.At, LeaderEpoch: -1, Metadata: fmt.Sprintf("%s;backlog=0-%d,%d", c.Metadata, c.At, time.Now().UnixMilli())})
		require.NoError(s, s.admin.CommitAllOffsets(s.Ctx, s.group, offsets))
		time.Sleep(time.Second)
		for _, r := range s.Read("dead", 0) {
			s.produce(&kgo.Record{Topic: "dead", Key: r.Key, Value: r.Value, Headers: r.Headers})
		}
		s.call(exitOK, redriveDead)
		s.serve()
		assert.Equal(s, []string{"a 1"}, s.results())
	})
}
