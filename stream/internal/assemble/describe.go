package assemble

import (
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
)

// Describe checks the job, and returns the description that a deploy stores. The result shares no memory with the job.
func Describe(j *graph.Job) (definition.Description, error) {
	steps, _, err := Specs(j)
	if err != nil {
		return definition.Description{}, err
	}

	d := definition.Description{
		Job: j.Name, LateTopic: j.LateTopic(), Bounded: j.Config.Bounded,
		LinkRetention: j.Config.LinkRetention, Partitions: j.Config.Partitions, Replication: j.Config.Replication,
	}
	if j.Config.DeadLetters {
		d.DeadLetterTopic = j.DeadLetterTopic()
	}
	for _, s := range steps {
		described := s.Step
		described.SetTables(describeTables(s))
		described.AlsoFixed = listedTopicsWithTo(s)
		described.WaitsForTime = eventtime.WaitsForTime(s)
		if s.Source != nil {
			described.IdleTimeout = new(s.Source.IdleTimeout)
		}
		d.Steps = append(d.Steps, described)
	}
	return d.Clone(), nil
}

// listedTopicsWithTo returns definition.Step.AlsoFixed.
func listedTopicsWithTo(s *graph.Step) (topics []string) {
	for _, listed := range s.ComputedOutputs {
		for _, topic := range listed {
			if slices.Contains(s.Results.Consumers, topic) {
				topics = append(topics, topic)
			}
		}
	}
	slices.Sort(topics)
	return slices.Compact(topics)
}

// describeTables returns what a deploy needs to know about the rows that the step gets and sends.
func describeTables(s *graph.Step) definition.Tables {
	tables := definition.Tables{Inputs: s.RowSources, MappedOutputs: s.MappedOutputs, RowsMapTables: make(map[string]int)}

	// A consumer of Table.Rows is left out, because it would count a row that has also come as a change.
	tables.CanResend = s.StoredRow != nil && !s.Job.Config.Bounded
	if tables.CanResend {
		tables.Resendable = slices.Concat(s.TableLinks, s.TableOutputs)
	}
	for _, rows := range s.RowsStreams {
		for _, consumer := range rows.Branch.Consumers {
			for _, topic := range s.TopicsOf(consumer) {
				tables.RowsMapTables[topic] += rows.MapTables
			}
		}
	}
	return tables
}

// Traits returns what decides whether the step can keep a stored layout.
func Traits(s *graph.Step) definition.Traits {
	traits := definition.Traits{HasTimer: s.HasTimer}
	if s.FinalWindows != nil {
		traits.Windows = func(grace time.Duration) string { return s.FinalWindows.WithGrace(grace).String() }
	}
	return traits
}
