package persistence

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/group"
	"github.com/kafkafence/persistence/internal/topics"
)

// offline is a module without Kafka.
func offline(cfg config, inputs ...string) *Module {
	cfg.user.Topics = inputs
	m := &Module{cfg: cfg, assigned: group.NewAssignments[*Partition]()}
	m.group = &group.Member{Client: new(kgo.Client)}
	m.topics = topics.NewSet(m.cfg.topics(), m.group.Client, nil)
	m.poller = &poller{cfg: &m.cfg, client: m.group.Client, assigned: m.assigned, fail: m.fail}
	return m
}
