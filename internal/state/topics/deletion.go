package topics

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file notices that an input was deleted. Fetches alone cannot show that: the group may revoke the topic's partitions,
// and a member may have none, or not be fetching them.

const (
	// deletionInterval is how often the inputs are checked while all of them exist.
	deletionInterval = 10 * time.Second
	// confirmationInterval applies while one seems to be gone. kgo sends each lookup to another broker.
	confirmationInterval = time.Second
	// deletionGrace is how long no broker may know an input. It is longer than errdefs.TopicPropagation, because ending a running
	// service costs more than waiting. It also lets a fetch report the loss first, to which a handler may add its own advice.
	deletionGrace = 40 * time.Second
)

// AwaitDeletion blocks until an input has been deleted or recreated, and returns an ErrInput that names it. It returns nil when
// ctx ends. Preflight must have succeeded. No request is sent while areFetched reports that the inputs' fetches work.
func (s *Set) AwaitDeletion(ctx context.Context, areFetched func() bool) error {
	inputs := s.All()
	goneSince := make(map[string]time.Time)
	pause := deletionInterval
	for wait.Sleep(ctx, pause) {
		if len(goneSince) == 0 && areFetched() {
			continue
		}

		described := s.describeInputs(ctx)
		for _, in := range inputs {
			err := checkIdentity(in, described)
			if !errdefs.IsUnknownTopic(err) {
				delete(goneSince, in.Name) // even after a failed lookup, because brokers that restart can lag
				continue
			}

			goneSince[in.Name] = cmp.Or(goneSince[in.Name], time.Now())
			if time.Since(goneSince[in.Name]) >= deletionGrace {
				return fmt.Errorf("persistence: input topic %s: the topic was deleted or recreated: %w: %w", in.Name, errdefs.ErrInput, err)
			}
		}

		pause = deletionInterval
		if len(goneSince) > 0 {
			pause = confirmationInterval
		}
	}
	return nil
}

// describeInputs returns one broker's metadata of the inputs, or nil if the request fails.
func (s *Set) describeInputs(ctx context.Context) []kmsg.MetadataResponseTopic {
	response, err := wire.MetadataRequest(s.cfg.User.Topics...).RequestWith(ctx, s.Reader)
	if err != nil {
		return nil
	}
	return response.Topics
}

// checkIdentity returns a topic's error in the metadata, or UnknownTopicID if another topic has taken its name.
func checkIdentity(topic wire.Topic, described []kmsg.MetadataResponseTopic) error {
	var noID [16]byte // that of brokers before Kafka 2.8, which get IDs when they are upgraded
	for _, d := range described {
		switch {
		case d.Topic == nil || *d.Topic != topic.Name:
			continue
		case d.ErrorCode != 0:
			return kerr.ErrorForCode(d.ErrorCode)
		case d.TopicID != topic.ID && d.TopicID != noID && topic.ID != noID:
			return kerr.UnknownTopicID
		}
	}
	return nil
}
