package assemble

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/graph/sampling"
	"github.com/kafkafence/persistence/stream/internal/member"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/redrive"
)

// Specs validates the definition, and returns a new spec for each of the active steps.
func Specs(j *graph.Job) (steps []*graph.Step, specs []call.Spec, err error) {
	mistakes := slices.Concat(j.Mistakes, checkGraph(j))
	steps = j.ActiveSteps()
	// A graph with mistakes can lack the functions and codecs that Build relies on.
	if len(mistakes) == 0 {
		for _, s := range steps {
			spec, err := s.Build(s.Step)
			if err == nil {
				err = new(spec).Prepare() // on a copy, because the engine applies the defaults itself
			}
			if err != nil {
				mistakes = append(mistakes, fmt.Errorf("step %q: %w", s.Name, err))
			}
			specs = append(specs, spec)
		}
	}

	if len(mistakes) > 0 {
		return nil, nil, fmt.Errorf("stream: job %q: %w", j.Name, errors.Join(mistakes...))
	}
	return steps, specs, nil
}

// ForMember returns what packages member and deploy need to know of the job. They get data and functions, and
// never see the graph. Each call creates a monitor of misreads, because several members can share a job.
func ForMember(j *graph.Job, description definition.Description) member.Job {
	steps := make(map[string]*graph.Step)
	traits := make(map[string]definition.Traits)
	for _, s := range j.ActiveSteps() {
		steps[s.Name] = s
		traits[s.Name] = Traits(s)
	}

	misreads := misread.New()
	return member.Job{
		Description: description,
		Traits:      traits,
		Misplacement: func(name string, record *kgo.Record, partitions int) string {
			return program.SampleMisplacement(steps[name], record, partitions)
		},
		Removed:           j.Config.Removed,
		Feedback:          j.Config.Feedback,
		RestoreDefinition: j.Config.RestoreDefinition,
		// The member builds each spec only when it knows the stored layout.
		Spec: func(layout definition.Step) (call.Spec, error) {
			s := steps[layout.Name]
			spec, err := s.Build(layout)
			sampling.Attach(s, &spec, misreads)
			return spec, err
		},
		Demands:     eventtime.Demands(j),
		RedriveSpec: func(log *slog.Logger) call.Spec { return redrive.Spec(j, log) },
		Partitioner: func(name string) placement.Func { return steps[name].PartitionerFunc },
		Misreads:    misreads,

		HasExpiringWindows: func(name string) bool { return steps[name].Expiring != nil },

		LogWarnings: func(log *slog.Logger) { logWarnings(j, log) },
		StepOptions: j.Config.StepOptions,
	}
}
