package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/definition"
)

// This file turns --job and --job-file into the settings of each step.

func (s *settings) selectsJob() bool { return s.job != "" || s.jobFile != nil }

func isLink(in definition.Input) bool { return in.From != "" }

// checkJobOptions rejects the options that have no meaning beside selected, which is the option that names the job.
func checkJobOptions(selected string, given map[string]bool) error {
	var errs []error
	reject := func(reason string, names ...string) {
		for _, name := range names {
			if given[name] && name != selected {
				errs = append(errs, fmt.Errorf("--%s cannot be combined with --%s: %s", name, selected, reason))
			}
		}
	}
	reject("use one of them", "job", "job-file")
	reject("the job's definition has its groups and topics", "group", "input", "snapshots", "prefix", "outputs", "dead-letters")
	reject("a job's sources may have any partitioner", "partitioner")
	reject("the steps may have different partition counts", "partition")
	return errors.Join(errs...)
}

func setJobFile(s *settings, path string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	s.jobFile = new(definition.Description)
	if err = json.Unmarshal(text, s.jobFile); err == nil {
		err = checkDescription(*s.jobFile)
	}
	if err != nil {
		return fmt.Errorf("must hold the result of Job.Describe as JSON: %w", err)
	}
	return nil
}

// checkDescription checks that a description has the names that the subcommands use. To the brokers, an empty name or
// list can mean all topics.
func checkDescription(d definition.Description) error {
	if d.Job == "" || d.LateTopic == "" || len(d.Steps) == 0 {
		return errors.New("the description lacks Job, LateTopic or Steps")
	}
	for i, s := range d.Steps {
		names := slices.Concat([]string{s.Name, s.Group, s.StateTopic}, s.Links, s.Outputs)
		for _, in := range s.Inputs {
			names = append(names, in.Topic)
		}
		if len(s.Inputs) == 0 || slices.Contains(names, "") {
			return fmt.Errorf("step %d (%q) lacks a name, a group, an input or a topic", i+1, s.Name)
		}
	}
	return nil
}

func (s *session) describeJob(ctx context.Context) (definition.Description, error) {
	if s.jobFile != nil {
		return *s.jobFile, nil
	}
	stored, err := s.client.Definition(ctx, s.job)
	if errors.Is(err, cluster.ErrNoDefinition) {
		err = fmt.Errorf("%w; check the name, or check a job that has not run yet with fencectl doctor --job-file", err)
	}
	if err == nil {
		err = checkDescription(stored.Description)
	}
	if err != nil {
		return definition.Description{}, err
	}

	s.hideUnusedPartitions(stored.Description, stored.PartitionCounts())
	return stored.Description, nil
}

// hideUnusedPartitions sets stepPartitions, and limits the topics of each step that reads links to the step's count.
func (s *session) hideUnusedPartitions(job definition.Description, counts map[string]int32) {
	s.stepPartitions = counts
	for _, step := range job.Steps {
		if !isLink(step.Inputs[0]) {
			continue
		}

		s.client.LimitTopic(step.StateTopic, s.stepPartitions[step.Name])
		for _, in := range step.Inputs {
			s.client.LimitTopic(in.Topic, s.stepPartitions[step.Name])
		}
	}
}

// hideUnusedPartitionsOfStep is hideUnusedPartitions for a step that the options describe as a service.
func (s *session) hideUnusedPartitionsOfStep(ctx context.Context) error {
	if !strings.HasPrefix(s.input, s.group+".") { // only then can the input be a link
		return nil
	}

	count, err := s.recordedPartitions(ctx)
	for _, topic := range append(s.inputs(), s.group+".state") {
		s.client.LimitTopic(topic, count)
	}
	return err
}

// recordedPartitions returns the partition count that a job's definition records for the step with the session's group, or 0.
func (s *session) recordedPartitions(ctx context.Context) (int32, error) {
	job, step, isNamedLikeStep := strings.Cut(s.group, ".")
	if !isNamedLikeStep {
		return 0, nil
	}

	counts, err := s.client.StepPartitions(ctx, job)
	return counts[step], err
}

// forStep returns a copy of the session whose settings describe the inputs and the state of a step as a service.
func (s *session) forStep(step definition.Step) *session {
	stepSession, settings := *s, *s.settings
	settings.group, settings.prefix, settings.snapshots = step.Group, step.Group, step.StateTopic
	settings.input, settings.otherInputs = step.Inputs[0].Topic, nil
	for _, in := range step.Inputs[1:] {
		settings.otherInputs = append(settings.otherInputs, in.Topic)
	}
	stepSession.settings = &settings
	return &stepSession
}
