package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
)

// session is what a subcommand works with: its settings, the connection to the cluster, and its output. The methods here, in
// job.go and in service.go serve several subcommands. A subcommand's own steps are in its file, and take the session as an argument.
type session struct {
	*settings                 // a copy that forStep returns has its own settings, and shares the other fields
	client    *cluster.Client // set by run; nil for an offline subcommand
	out       *output         // takes the results; buffered until run flushes it
	stderr    io.Writer       // takes the notes and warnings

	restartTimeout func() // gives the subcommand its whole time limit again; nil unless limitTime allows that

	// stepPartitions has the partition count that a job's definition records for each step, by the step's name.
	// It is nil until hideUnusedPartitions has found such counts.
	stepPartitions map[string]int32
}

// limitTime returns a context that ends after --timeout. For a subcommand that reads a history, the default limit can be restarted.
func (s *session) limitTime(ctx context.Context, c command) (context.Context, context.CancelFunc) {
	timedOut := fmt.Errorf("timed out after %v; increase --timeout", s.timeout)
	if !c.readsHistory || s.hasTimeout {
		return context.WithTimeoutCause(ctx, s.timeout, timedOut)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(s.timeout, func() { cancel(timedOut) })
	s.restartTimeout = func() { timer.Reset(s.timeout) }
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}

// run connects to the cluster, executes the subcommand and flushes its output.
func (s *session) run(ctx context.Context, c command) error {
	for _, warning := range s.warnings {
		s.note("warning: %s", warning)
	}
	if !c.offline {
		defer s.noteOtherCluster()
		cl, err := s.conn.Connect(ctx, s.timeout)
		if err != nil {
			return err
		}
		defer cl.Close()
		s.client = cluster.NewClient(cl, s.note)
		if c.name != "repartition" { // it explains why a link's added partitions get no state
			if err := s.hideUnusedPartitionsOfStep(ctx); err != nil {
				return err
			}
		}
	}

	err := c.run(ctx, s)
	if flushErr := s.out.flush(); flushErr != nil {
		err = errors.Join(err, fmt.Errorf("writing the output: %w", flushErr))
	}
	return err
}

// noteOtherCluster says if an address has led to another cluster. The error of a request to it only says that the connection
// was closed.
func (s *session) noteOtherCluster() {
	if err := s.conn.OtherCluster(); err != nil {
		s.note("%v", err)
	}
}

func (s *session) exitStatus(ctx context.Context, err error) int {
	var usage *cli.UsageError
	switch {
	case err == nil:
		return exitOK
	case errors.Is(err, errProblemFound):
		return exitProblem
	case errors.As(err, &usage):
		s.note("%v", err)
		return exitUsage
	}
	s.note("%v", err)
	if cause := context.Cause(ctx); cause != nil && !errors.Is(err, cause) {
		s.note("%v", cause)
	}
	return exitIncomplete
}

func (s *session) note(format string, args ...any) {
	fmt.Fprintf(s.stderr, "fencectl: "+format+"\n", args...)
}

func (s *session) selectPartitions(ctx context.Context, name string) (kadm.TopicDetail, []int32, error) {
	t, err := s.client.Topic(ctx, name)
	if err != nil {
		return t, nil, err
	}
	partitions, err := s.filterPartitions(t)
	return t, partitions, err
}

func (s *session) filterPartitions(t kadm.TopicDetail) ([]int32, error) {
	if s.partition < 0 {
		return t.Partitions.Numbers(), nil
	}
	if _, ok := t.Partitions[s.partition]; !ok {
		return nil, &cli.UsageError{Err: fmt.Errorf("--partition %d: topic %s has only partitions 0 to %d", s.partition, t.Topic, len(t.Partitions)-1)}
	}
	return []int32{s.partition}, nil
}
