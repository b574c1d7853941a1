package flow

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Run is module.Run with the flow as its handler, and blocks like it. Before that it checks
// that the topics of dead letters exist.
func (f *Flow[S]) Run(ctx context.Context, module *persistence.Module) error {
	group, _ := module.Client().OptValue(kgo.ConsumerGroup).(string)
	defer f.serving.addGroup(group)()
	if err := checkLetters(ctx, module.Client(), f.spec.Poison, f.spec.TimerPoison); err != nil {
		return err
	}
	return module.Run(ctx, f.Handle)
}

// Run is module.Run with the transform as its handler, and blocks like it. Before that it
// checks that the topic of dead letters exists.
func (t *Transformer) Run(ctx context.Context, module *persistence.Module) error {
	if err := checkLetters(ctx, module.Client(), t.spec.Poison); err != nil {
		return err
	}
	return module.Run(ctx, t.Handle)
}

// topicPatience is how long a topic may take to be known, once it was created.
const topicPatience = 10 * time.Second

// checkLetters looks for the topics of dead letters, which may be needed only in months.
func checkLetters(ctx context.Context, client *kgo.Client, policies ...Poison) error {
	for _, p := range policies {
		if p.topic == "" {
			continue
		}
		for began := time.Now(); ; {
			topics, err := kadm.NewClient(client).ListTopics(ctx, p.topic)
			if err == nil {
				err = topics[p.topic].Err
			}
			unknown := errors.Is(err, kerr.UnknownTopicOrPartition)
			if !unknown || time.Since(began) > topicPatience {
				if unknown || errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.InvalidTopicException) {
					return fmt.Errorf("flow: checking dead-letter topic %q: %w; create it, and grant this client Describe and Write ACLs on it", p.topic, err)
				}
				break // what is wrong with the cluster, module.Run says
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
