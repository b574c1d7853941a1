package persistence

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/copartition"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wire"
)

// What the clients are made with.

// consumerOptions are those of the client that is the group's member. It joins
// only when the input topic is added.
func (m *Module) consumerOptions() []kgo.Opt {
	return slices.Concat(m.cfg.kafka, []kgo.Opt{
		kgo.FetchMaxWait(m.cfg.fetchMaxWait()),
		kgo.ConsumeTopics(),
		kgo.DisableAutoCommit(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		// They tell how far the input was read; no handler is given one.
		kgo.KeepControlRecords(),
		// What kgo tries again by itself may last: see inputerror.go.
		kgo.KeepRetryableFetchErrors(),
		// Missing offsets are resolved at takeover; AtStart only marks them.
		kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.OnPartitionsAssigned(m.onAssigned),
		kgo.OnPartitionsRevoked(m.onRevoked),
		kgo.OnPartitionsLost(m.onLost),
		kgo.AdjustFetchOffsetsFn(m.onOffsetsFetched),
		kgo.WithHooks(m.poller),
	}, m.cfg.balancers(func() { go m.group.Client.ForceRebalance() }))
}

// fetchMaxWait caps the user's value when there are several inputs. A partition that starts or resumes is missing from
// the fetches in flight, and the events of the other inputs wait until those have returned.
func (c *config) fetchMaxWait() time.Duration {
	if len(c.user.Topics) < 2 || c.mergeWait == 0 {
		return c.user.FetchMaxWait
	}
	return min(c.user.FetchMaxWait, max(20*time.Millisecond, c.mergeWait/2))
}

// balancers are those that members agree on. The one of our own keeps the same partitions of several inputs together. It
// is offered with one input too, so that another can be added in an ordinary rolling deploy.
func (c *config) balancers(rebalance func()) []kgo.Opt {
	u := &c.user
	several := len(u.Topics) > 1
	switch {
	case len(u.Balancers) > 0 && !u.BalanceRacks && !u.ServerSide:
		return []kgo.Opt{kgo.Balancers(copartition.AlignRange(u.GroupBalancers)...)}
	case len(u.Balancers) > 0 || u.BalanceRacks:
		return nil
	case u.ServerSide && several:
		return []kgo.Opt{kgo.Balancers(kgo.RangeBalancer())} // which brokers do in their way, together
	case u.ServerSide:
		return nil
	}
	own := copartition.New(rebalance)
	own.Unassigned = func(topic string, partitions []int32) {
		c.logger.Warn("partitions of an input are not consumed, because members of the group have different, overlapping inputs; finish the deploy, or give each service its own group",
			"group", u.Group, "topic", topic, "partitions", partitions)
	}
	return []kgo.Opt{kgo.Balancers(own, kgo.CooperativeStickyBalancer())}
}

// plainOptions are those of a client that consumes nothing. A group without
// topics is never joined.
func (c *config) plainOptions() []kgo.Opt {
	return slices.Concat(c.others, []kgo.Opt{
		kgo.ConsumeTopics(),
		kgo.OnPartitionsAssigned(nil),
		kgo.OnPartitionsRevoked(nil),
		kgo.OnPartitionsLost(nil),
		kgo.DisableAutoCommit(),
		kgo.DisableClientMetrics(),
		// Run asks the brokers for these. Some requests are of older versions on purpose: those of
		// transactions, and fetches that a leader must not send elsewhere.
		kgo.MinVersions(nil),
		// One compressor serves all partitions. Each client orders its codecs in
		// place, so each gets its own.
		kgo.WithCompressor(c.user.Compressor),
		kgo.ProducerBatchCompression(slices.Clone(c.user.Codecs)...),
	})
}

// readerOptions are those of the client for everything else but producing.
func (c *config) readerOptions() []kgo.Opt {
	return append(c.plainOptions(),
		// For so long kgo takes a topic's leaders from what it saw, unless one of them
		// refuses. A takeover of many partitions asks for them thousands of times,
		// and each answer has all partitions.
		kgo.MetadataMinAge(min(time.Second, c.user.MetadataMinAge)))
}

// producerOptions are those of the clients that partitions' producers share. The cluster's
// transaction.version says what they speak.
func (c *config) producerOptions(transactionVersion int16) []kgo.Opt {
	return append(c.plainOptions(), kgo.MaxVersions(wire.PinVersions(c.user.MaxVersions, transactionVersion)))
}

func (c *config) topics() *topics.Config {
	return &topics.Config{User: c.user, SnapshotTopic: c.snapshotTopic, Stateless: c.stateless, Create: c.create, Replication: c.replication,
		TopicConfigs: c.topicConfigs, StallTimeout: c.stallTimeout, TxnTimeout: c.txnTimeout, Logger: c.logger, NewReader: newReading}
}

// newPoller returns a poller without a client, because the client needs it as a hook.
func (m *Module) newPoller() *consumer.Poller {
	return &consumer.Poller{Group: m.cfg.user.Group, Log: m.cfg.logger, Fail: m.fail,
		Find: func(id int32) (*consumer.Inputs, error) {
			p, refused := m.assigned.Find(id)
			if p == nil {
				return nil, refused
			}
			return p.inputs, nil
		},
		All: func() (all []*consumer.Inputs) {
			for _, p := range m.assigned.Handles() {
				all = append(all, p.inputs)
			}
			return all
		},
	}
}
