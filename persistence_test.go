package persistence

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/topics"
)

// offline is a module without Kafka.
func offline(cfg config, inputs ...string) *Module {
	cfg.user.Topics = inputs
	m := &Module{cfg: cfg, assigned: newAssignments()}
	m.group = &membership{cfg: &m.cfg, client: new(kgo.Client), assigned: m.assigned}
	m.topics = topics.NewSet(m.cfg.topics(), m.group.client, nil)
	m.poller = &poller{cfg: &m.cfg, client: m.group.client, assigned: m.assigned, fail: m.fail}
	return m
}
