package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// outputTopic is a topic that the flow itself writes to.
type outputTopic struct{ role, name string }

func (p ErrorPolicy) outputTopic() outputTopic { return outputTopic{"dead-letter topic", p.topic} }

// outputTopics returns the topics that the Spec names as outputs. Unset ones have an empty name.
func (s *Spec) outputTopics() []outputTopic {
	all := []outputTopic{s.Poison.outputTopic(), s.TimerPoison.outputTopic(), {"late-event topic", s.LateTopic}}
	for _, r := range s.Rekey {
		all = append(all, outputTopic{"rekeyed topic", r.To})
	}
	return append(all, linkTopics(s.Links)...)
}

// topicPropagationTimeout is how long a newly created topic may take to appear in broker metadata.
const topicPropagationTimeout = 10 * time.Second

// checkOutputTopics fails if one of the topics is missing, invalid or not authorized.
// Without this check at startup, the mistake would only show at the first failed or late event, possibly
// months later.
func checkOutputTopics(ctx context.Context, client *kgo.Client, outputs ...outputTopic) error {
	for _, output := range outputs {
		if output.name == "" {
			continue
		}
		for start := time.Now(); ; {
			topics, err := kadm.NewClient(client).ListTopics(ctx, output.name)
			if err == nil {
				err = topics[output.name].Err
			}
			unknown := errors.Is(err, kerr.UnknownTopicOrPartition)
			if !unknown || time.Since(start) > topicPropagationTimeout {
				if unknown || errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.InvalidTopicException) {
					return fmt.Errorf("flow: checking %s %q: %w; create it, and grant this client Describe and Write ACLs on it", output.role, output.name, err)
				}
				break // the topic exists, or the cluster has a problem that module.Run will report
			}
			select {
			case <-time.After(time.Second):
			case <-ctx.Done():
				return nil
			}
		}
	}
	return nil
}

// checkSnapshotTopic fails if the snapshot topic is also one of the outputTopics.
func (s *Spec) checkSnapshotTopic(topic string) error {
	for _, output := range s.outputTopics() {
		if output.name == topic {
			return fmt.Errorf("flow: %s %q is the service's snapshot topic; use another topic", output.role, topic)
		}
	}
	return nil
}

// checkFolds verifies that every input topic has a fold and that every entry of Folds and Rekey names
// an input topic.
func (s *Spec) checkFolds(p partition) error {
	var inputs []string
	for _, in := range p.Inputs() {
		inputs = append(inputs, in.Topic)
		if in.Topic == s.LateTopic {
			return fmt.Errorf("flow: Spec.LateTopic %q is consumed by the service itself; use another topic", in.Topic)
		}
		if s.foldOf(in.Topic) == nil && s.rekeyOf(in.Topic) == nil {
			return fmt.Errorf("flow: no fold for input topic %s; add it to Spec.Folds, or set Spec.Fold", in.Topic)
		}
	}
	for _, r := range s.Rekey {
		if !slices.Contains(inputs, r.From) {
			return fmt.Errorf("flow: Spec.Rekey has an entry for %q, which is not among the input topics %q; remove the entry, or add the topic to kgo.ConsumeTopics", r.From, inputs)
		}
	}
	for topic := range s.Folds {
		if !slices.Contains(inputs, topic) {
			return fmt.Errorf("flow: Spec.Folds has an entry for %q, which is not among the input topics %q; remove the entry, or add the topic to kgo.ConsumeTopics", topic, inputs)
		}
	}
	return nil
}

// checkDeadLettersNotConsumed returns an error if a dead-letter topic is one of the inputs.
func checkDeadLettersNotConsumed(part partition, policies ...ErrorPolicy) error {
	for _, p := range policies {
		if slices.ContainsFunc(part.Inputs(), func(in persistence.Input) bool { return in.Topic == p.topic }) {
			return fmt.Errorf("flow: dead-letter topic %q is consumed by the service itself, so each dead letter would fail again; use another topic", p.topic)
		}
	}
	return nil
}
