package main

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// These tests redrive a dead letter after the service was fixed, and its offsets were reset.

// resetService is a service that writes "KEY COUNT" for each event. While it is broken, the events with the value "bad" fail.
type resetService struct {
	*operatedService
	isBroken bool
}

func (s *resetService) check(r *kgo.Record) error {
	if s.isBroken && string(r.Value) == `"bad"` {
		return fmt.Errorf("key-%s: %w", r.Key, errBroken)
	}
	return nil
}

func (s *resetService) count(m *persistence.Module, r *kgo.Record) error {
	if err := s.check(r); err != nil {
		return m.DeadLetter(r, "dead", err)
	}
	if s.state == "" {
		return m.Apply(r.Context, persistence.Batch{Outputs: []*kgo.Record{countRecord(r.Key, 0)}})
	}

	state, _, err := m.Recover(r.Context, r.Key)
	if err != nil || state.Contains(r) {
		return err
	}
	state = state.Update(r, fmt.Appendf(nil, "%s.", state.Value))
	return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: []*kgo.Record{countRecord(r.Key, len(state.Value))}})
}

// withResetService runs a test for a broken service of the given kind. A service without state writes the count 0.
func withResetService(t *testing.T, kind string, test func(*resetService)) {
	tier.Long(t)
	withService(t, nil, func(operated *operatedService) {
		s := &resetService{operatedService: operated, isBroken: true}
		s.CreateTopic("dead", 1, nil)
		loop := func(method loopMethod) {
			s.run = func(ctx context.Context, m *persistence.Module) error {
				return method(m, ctx, func(r *kgo.Record) error { return s.count(m, r) })
			}
		}

		switch kind {
		case "sequential":
			loop((*persistence.Module).ProcessSequentially)
		case "atomic":
			loop((*persistence.Module).ProcessAtomically)
		case "handler":
			loop(runHandler)
		case "stateless":
			s.state = ""
			loop((*persistence.Module).ProcessSequentially)
		case "transform":
			s.state = ""
			transform, err := flow.NewTransform(flow.Transform{Poison: flow.DeadLetters("dead"), Each: func(_ context.Context, r *kgo.Record) ([]*kgo.Record, error) {
				return []*kgo.Record{countRecord(r.Key, 0)}, s.check(r)
			}})
			require.NoError(s, err)
			s.run = transform.Run
		}
		test(s)
	})
}

// fail processes events, each of which is a key and a value, and then fixes the service.
func (s *resetService) fail(events ...[2]string) {
	for _, e := range events {
		s.put(s.inputs[len(s.inputs)-1], 0, e[0], e[1])
		s.serve() // gives each event its own transaction
	}
	s.isBroken = false
}

const redriveDead = "redrive --topic dead"

func TestRedriveWithholdsALoopsDeadLetterThatARebuildHasRetried(t *testing.T) {
	for _, kind := range []string{"sequential", "atomic", "handler"} {
		t.Run(kind, func(t *testing.T) {
			withResetService(t, kind, func(s *resetService) {
				s.fail([2]string{"a", "bad"}, [2]string{"a", "good"})
				s.deleteOffset()
				s.serve(rebuild)

				require.Contains(s, s.call(exitProblem, redriveDead), "nothing needs to be done")
				s.serve()
				s.expect("out", "a 1", "a 1", "a 2")
			})
		})
	}
}

func TestRedriveWithholdsADeadLetterThatAResetHasRetried(t *testing.T) {
	for kind, c := range map[string]struct {
		report  string
		outputs []string
	}{
		"handler":   {"has either retried the event", []string{"a 1", "a 2"}},
		"stateless": {"nothing needs to be done", []string{"a 0", "a 0", "a 0"}},
		"transform": {"nothing needs to be done", []string{"a 0", "a 0", "a 0"}},
	} {
		t.Run(kind, func(t *testing.T) {
			withResetService(t, kind, func(s *resetService) {
				s.fail([2]string{"a", "good"}, [2]string{"a", "bad"})
				s.resetOffset(0)
				s.serve()
				s.serve() // a later owner keeps the evidence

				require.Contains(s, s.call(exitProblem, redriveDead), c.report)
				s.serve()
				s.expect("out", c.outputs...)
			})
		})
	}
}

// A loop resumes after its last dead letter, so it retries none.
func TestRedriveReplaysALoopsDeadLettersAfterItsOffsetIsLost(t *testing.T) {
	for _, kind := range []string{"sequential", "atomic"} {
		for name, lose := range map[string]func(*resetService){
			"reset":   func(s *resetService) { s.resetOffset(0) },
			"deleted": func(s *resetService) { s.deleteOffset() },
		} {
			t.Run(kind+"/"+name, func(t *testing.T) {
				withResetService(t, kind, func(s *resetService) {
					s.fail([2]string{"a", "bad"}, [2]string{"b", "good"}, [2]string{"c", "bad"})
					lose(s)
					s.serve()
					s.expect("out", "b 1")

					require.Contains(s, s.call(exitOK, redriveDead), "2 replayed")
					s.serve()
					s.expect("out", "b 1", "a 1", "c 1")
				})
			})
		}
	}
}

var followReset = persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept)

func TestRedriveWithholdsOnlyTheDeadLettersOfTheInputThatWasReset(t *testing.T) {
	for reset, want := range map[string]int{"visits": exitOK, "second": exitProblem} {
		withResetService(t, "sequential", func(s *resetService) {
			s.CreateTopic("second", 1, nil)
			s.put("visits", 0, "b", "good")
			s.inputs = append(s.inputs, "second")
			s.fail([2]string{"a", "good"}, [2]string{"a", "bad"})

			s.inputs = []string{reset}
			s.resetOffset(0)
			s.inputs = []string{"visits", "second"}
			s.serve(followReset)

			s.call(want, redriveDead)
			s.serve()
			s.expect("out", "b 1", "a 1", "a 2")
		})
	}
}

func TestRedriveReplaysADeadLetterThatAResetHasNotReached(t *testing.T) {
	withResetService(t, "stateless", func(s *resetService) {
		s.fail([2]string{"a", "bad"}, [2]string{"b", "good"}, [2]string{"c", "bad"})
		s.resetOffset(2)
		s.serve()

		require.Regexp(s, `record 2 .*nothing needs to be done.*\n1 replayed`, s.call(exitProblem, redriveDead))
		s.serve()
		s.expect("out", "b 0", "c 0", "a 0")
	})
}

func TestRedriveReplaysARecordOnceThatHasFailedAfterAResetToo(t *testing.T) {
	withResetService(t, "sequential", func(s *resetService) {
		s.fail([2]string{"a", "good"}, [2]string{"a", "bad"})
		s.isBroken = true
		s.resetOffset(0)
		s.serve(followReset)
		s.fail([2]string{"b", "good"})

		require.Contains(s, s.call(exitOK, redriveDead), "1 replayed, 0 skipped, 0 malformed, 0 failed; 1 duplicates")
		s.serve()
		s.expect("out", "a 1", "b 1", "a 2")
	})
}

// After the reset, the loop retries the bad event of key a, and skips that of key b. Nothing that it stores tells them apart.
func TestRedriveSaysThatALoopMayHaveSkippedAnEventAfterAnAcceptedReset(t *testing.T) {
	withResetService(t, "atomic", func(s *resetService) {
		s.fail([2]string{"a", "bad"}, [2]string{"b", "bad"}, [2]string{"b", "good"})
		s.resetOffset(0)
		s.serve(followReset)
		s.expect("out", "b 1", "a 1")

		report := s.call(exitProblem, redriveDead)
		require.Regexp(s, `record 0 .*if it lacks the event.*\n.*record 1 .*if it lacks the event.*\n0 replayed`, report)
		require.NotContains(s, report, "nothing needs to be done")
		require.Regexp(s, `fencectl get KEY.*--allow-duplicates.*--group.*--match.*--dry-run.*produce the event`, report)

		require.Contains(s, s.call(exitOK, redriveDead+" --allow-duplicates --group unused --match key-b"), "1 replayed")
		s.serve()
		s.expect("out", "b 1", "a 1", "b 2")
	})
}

func TestRedriveReplaysAFlowsDeadLetterAfterAReset(t *testing.T) {
	withFailedCounter(t, func(s *operatedService) {
		s.resetOffset(0)
		s.serve()
		require.Contains(s, s.call(exitOK, redriveDead), "1 replayed")
		s.serve()
		s.expect("out", "1")
	})
}

// Even a step without state skips its failed events after a reset.
func TestRedriveReplaysAJobsDeadLetterAfterAReset(t *testing.T) {
	tier.Long(t)
	// An event without a time fails in the source, so its replay returns to the source's topic.
	copying := func(timeErr error) *stream.Job {
		job := stream.NewJob("j", stream.Config{DeadLetters: true})
		timeOf := func(e stream.Event[string]) (time.Time, error) { return e.Time, timeErr }
		stream.From(job, "visits", stream.Source[string]{Time: timeOf}).To("out", nil, nil)
		return job
	}

	withService(t, nil, func(s *operatedService) {
		s.visit(0, 0, "a")
		s.runBriefly(copying(errBroken))

		description, err := copying(nil).Describe()
		require.NoError(s, err)
		s.group = description.Steps[0].Group
		s.resetOffset(0)
		s.runBriefly(copying(nil))
		require.Empty(s, s.Read("out", 0))

		s.start(copying(nil))
		require.Contains(s, s.call(exitOK, redriveLetters), "1 replayed")
		s.expect("out", "a")
	})
}
