package backlog

import (
	"context"
	"errors"
	"os"
	"slices"
	"time"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
)

// The names of the peers in the results.
const (
	tunedStreams = "kafka-streams exactly_once_v2, tuned"
	slowStreams  = tunedStreams + ", commits every second"

	readmeFold        = "README's fold"
	processAtomically = "ProcessAtomically"
	mapSession        = "GroupTransactSession with a map"
)

// accountLoops are the programs that keep accounts under Module.ProcessSequentially.
var accountLoops = []string{programs.Pay, programs.PayJSON, programs.Transfer}

// contestant is one implementation of a workload.
type contestant struct {
	name, program string
	streams       bool // it is Kafka Streams
	isBaseline    bool
	trialEvents   int // 0: those of the workload
	serve         server
}

// goPeers returns the workload's peers in Go: this library's other APIs, or the floor.
func (w workload) goPeers() []contestant {
	serve := inChild(programs.Child, "", "")
	if w.settings.floor {
		return []contestant{{name: mapSession, program: programs.Floor, serve: serve}}
	}
	if w.program != programs.Loop || w.settings.noOtherAPIs {
		return nil
	}
	return []contestant{
		{name: processAtomically, program: programs.Atomic, trialEvents: 750_000, serve: serve},
		{name: readmeFold, program: programs.ReadmeFold, trialEvents: 1_500_000, serve: serve},
	}
}

// needsPromptOffsets reports whether a run could otherwise end with a wait for the default CommitInterval.
func (c contestant) needsPromptOffsets() bool {
	return c.keepsAccounts() || c.onlyCounts()
}

func (c contestant) onlyCounts() bool {
	switch c.program {
	case programs.Loop, programs.Atomic, programs.Floor:
		return true
	}
	return false
}

func (c contestant) keepsAccounts() bool { return slices.Contains(accountLoops, c.program) }

// writesUpdates reports whether the contestant may replace its earlier outputs, where this library writes each row once.
func (c contestant) writesUpdates() bool {
	hasSameTask := slices.Contains([]string{programs.ReadmeFold, tablejobs.Lookup, slidingCount}, c.program)
	return c.streams && !hasSameTask
}

func (c contestant) writesTable() bool {
	switch c.program {
	case programs.RunningTotal, programs.RunningMaximum, tablejobs.NestedTotal, tablejobs.UpdatingCount, tablejobs.ForeignKeyJoin, tablejobs.ChangingJoin:
		return true
	}
	return false
}

// server starts a program, calls measure when it begins to process its input, and then stops it.
type server func(ctx context.Context, s programs.Spec, measure func(context.Context, *peer.Process) error) error

// inChild runs a program in a new process of the executable. If that is empty, it is this one.
func inChild(program child.Program[programs.Spec, struct{}], executable, profile string) server {
	return func(ctx context.Context, s programs.Spec, measure func(context.Context, *peer.Process) error) error {
		s.Profile = profile
		cmd, err := program.CommandOf(executable, s)
		if err != nil {
			return err
		}
		return peer.RunCommand(ctx, cmd, func(ctx context.Context, p *peer.Process) error {
			if _, err := p.Await(ctx, "its first fetch"); err != nil {
				return err
			}
			return measure(ctx, p)
		})
	}
}

// settings are the options of a case.
type settings struct {
	slowCommits bool // add a Kafka Streams that commits every second, because this library may do so in a backlog
	noStreams   bool // Kafka Streams has no such program, or another case compares with it
	stateGrows  bool // on either side, if only by open windows; see contest.Contest.StateGrows
	events      int  // in every contestant's round at scale 1; 0: the contestant's rate decides

	noOtherAPIs bool // leave out this library's other APIs, which another case compares the program with
	floor       bool // compare with programs.Floor instead of those APIs

	streamsTrial int // the trial events of Kafka Streams; 0: those of the workload

	// These apply only to this library's job.
	guide      bool // see programs.Spec.Guide
	localStore bool
	tables     bool // the program is in package tablejobs
}

// applyTo returns a server whose programs have the settings.
func (o settings) applyTo(serve server) server {
	return func(ctx context.Context, s programs.Spec, measure func(context.Context, *peer.Process) error) (err error) {
		s.Guide = o.guide
		if o.localStore {
			s.StoreDir, err = os.MkdirTemp("", "bench-job-")
			if err != nil {
				return err
			}
			defer func() { err = errors.Join(err, os.RemoveAll(s.StoreDir)) }()
		}
		return serve(ctx, s, measure)
	}
}

func inStreams(pool *peer.Pool, jvm peer.JVM, commitInterval time.Duration) server {
	return func(ctx context.Context, s programs.Spec, measure func(context.Context, *peer.Process) error) error {
		return pool.RunStreams(ctx, peer.Streams{Application: s.Name, Topology: s.Program, Input: s.Input, Output: s.Output(),
			Partitions: s.Partitions, Commit: commitInterval, JVM: jvm}, measure)
	}
}
