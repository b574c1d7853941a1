package keys

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

// service configures a group member with default settings. The snapshot topic has the group's name.
type service struct {
	Brokers []string
	Input   string
	Group   string
}

func (s service) module(t persistence.Trace) (*persistence.Module, error) {
	return persistence.New(
		persistence.Kafka(kgo.SeedBrokers(s.Brokers...), kgo.ConsumerGroup(s.Group), kgo.ConsumeTopics(s.Input), kgo.DisableClientMetrics()),
		persistence.SnapshotTopic(s.Group), persistence.CreateSnapshotTopic(-1, nil),
		persistence.TransactionalIDPrefix(s.Group),
		persistence.Logger(child.Logger()),
		persistence.WithTrace(t),
	)
}
