package blackbox

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file checks that a fault which needs an operator does not pass for an outage, nor the other way round.

// Otherwise a loop that repeats a call while kerr.IsRetriable would never poll again.
func TestCallsAfterAWriteThatTimedOutAreNotRetriable(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		var m *persistence.Module
		checked := make(chan struct{})
		handler := func(ctx context.Context, p *persistence.Partition) error {
			events, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			defer close(checked)

			event := events[0]
			batch := persistence.Batch{Outputs: []*kgo.Record{copyOf(event)}}
			snapshot := persistence.NewSnapshot(event, event.Key, event.Value)
			timedOut := m.Apply(event.Context, batch)
			assert.ErrorIs(c, timedOut, kerr.NotEnoughReplicas)
			assert.True(c, kerr.IsRetriable(timedOut))

			_, _, recoverKey := m.Recover(event.Context, event.Key)
			_, recoverAll := kit.RecoverStates(ctx, p)
			_, poll := p.Poll(ctx)
			for call, err := range map[string]error{
				"Write": m.Write(event.Context, snapshot), "Apply": m.Apply(event.Context, batch),
				"Recover": recoverKey, "DeadLetter": m.DeadLetter(event, outputOf(0), timedOut),
				"Partition.Write": p.Write(ctx, snapshot), "Partition.Apply": p.Apply(ctx, batch),
				"Partition.Recover": recoverAll, "Partition.Poll": poll, "Partition.Done": p.Done(event), "Partition.Advance": p.Advance(event),
			} {
				assert.ErrorIs(c, err, persistence.ErrNotOwned, call)
				assert.ErrorIs(c, err, persistence.ErrLost, call)
				assert.ErrorContains(c, err, "NOT_ENOUGH_REPLICAS", call)
				assert.NotErrorIs(c, err, kerr.NotEnoughReplicas, call)
				assert.False(c, kerr.IsRetriable(err), call)
			}
			return timedOut
		}

		defer c.answer(kerr.NotEnoughReplicas, outputOf(1), kmsg.Produce)()
		c.Produce(1, "0")
		ctx, stop := context.WithCancel(c.Ctx)
		defer stop()
		c.start(func(_ context.Context, module *persistence.Module) error {
			m = module
			return m.Run(ctx, handler)
		})
		<-checked
	})
}

// anyService starts a service of each kind.
var anyService = map[string]func(*sickCluster, ...persistence.Option) *runningService{
	"loop": func(c *sickCluster, opts ...persistence.Option) *runningService {
		return c.start(copyingServices["Run"], opts...)
	},
	"flow": func(c *sickCluster, opts ...persistence.Option) *runningService {
		return c.start(copyingServices["flow"], opts...)
	},
	"handler that does not poll": func(c *sickCluster, opts ...persistence.Option) *runningService {
		handler := func(_ context.Context, p *persistence.Partition) error {
			<-p.Revoked()
			return nil
		}
		return c.start(func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, handler) }, opts...)
	},
	"transform": func(c *sickCluster, opts ...persistence.Option) *runningService {
		transform, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, event *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{copyOf(event)}, nil
		}})
		require.NoError(c, err)
		return c.start(transform.Run, append(opts, persistence.SnapshotTopic(""), persistence.Stateless())...)
	},
	"job": func(c *sickCluster, opts ...persistence.Option) *runningService {
		s, _ := c.startJob(stream.Config{}, opts...)
		return s
	},
}

func (s *runningService) requireEndsWithout(topic string) {
	s.c.Helper()
	require.NoError(s.c, s.c.fake.DeleteTopic(topic))
	err := s.requireEnds(90 * time.Second)
	require.ErrorIs(s.c, err, persistence.ErrInput)
	require.ErrorContains(s.c, err, topic)
}

func TestADeletedInputEndsEveryKindOfService(t *testing.T) {
	for name, start := range anyService {
		t.Run(name, func(t *testing.T) {
			if name != "loop" {
				tier.Nightly(t)
			}
			inSickCluster(t, func(c *sickCluster) {
				s := start(c)
				c.feed(10 * time.Second)
				s.requireEndsWithout(c.Input)
			})
		})
	}
}

func TestAnInputThatIsDeletedInABacklogEndsAService(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		slowLoop := func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessSequentially(ctx, func(event *kgo.Record) error {
				time.Sleep(time.Second)
				return copyOnce(m, event)
			})
		}
		c.Produce(0, slices.Repeat([]string{"event"}, 20)...)
		s := c.start(slowLoop)
		time.Sleep(5 * time.Second)
		s.requireEndsWithout(c.Input)
	})
}

func TestADeletedSecondaryInputEndsAService(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.CreateTopic("secondary", 2, nil)

		// Unlike Kafka, kfake cannot remove a deleted topic from a fetch session, and then answers every fetch at once.
		s := c.start(copyingServices["flow"], persistence.Kafka(kgo.ConsumeTopics(c.Input, "secondary"), kgo.DisableFetchSessions()))
		c.feed(10 * time.Second)
		s.requireEndsWithout("secondary")
	})
}

func TestOneBrokerThatDoesNotKnowAnInputEndsNoService(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		s := anyService["handler that does not poll"](c) // without fetches, the member has to look its input up
		c.feed(10 * time.Second)

		fault := c.fake.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Nodes: []int32{c.sick}, Topic: c.Input, Err: kerr.UnknownTopicOrPartition, Count: -1})
		time.Sleep(2 * time.Minute)
		require.Positive(c, fault.Hits())
		s.requireRunning()
	})
}

// lag makes all brokers answer that they do not know a topic, for five seconds from the first such request.
func (c *sickCluster) lag(topic string, key kmsg.Key) {
	unknown := kfake.Fault{Keys: []kmsg.Key{key}, Topic: topic, Err: kerr.UnknownTopicOrPartition, Count: -1}
	if key == kmsg.DescribeConfigs {
		unknown.Topic = ""
		unknown.Resource = topic
	}

	fault := c.fake.Fault(unknown)
	go func() {
		for fault.Hits() == 0 && c.Ctx.Err() == nil {
			time.Sleep(100 * time.Millisecond)
		}
		time.Sleep(5 * time.Second)
		fault.Remove()
	}()
	c.Cleanup(func() { assert.Positive(c, fault.Hits(), "no request has met the fault") })
}

func TestAStartOutlastsBrokersThatLearnOfATopicLate(t *testing.T) {
	for name, lag := range map[string]func(*sickCluster){
		"input":          func(c *sickCluster) { c.lag(c.Input, kmsg.Metadata) },
		"snapshot topic": func(c *sickCluster) { c.lag(c.State, kmsg.Metadata) },
		"output":         func(c *sickCluster) { c.lag(outputOf(1), kmsg.Metadata) },
		"settings":       func(c *sickCluster) { c.lag(c.State, kmsg.DescribeConfigs) },
		"offsets":        func(c *sickCluster) { c.lag(c.State, kmsg.ListOffsets) },
	} {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				c.Produce(1, "0")
				c.sent[1]++
				lag(c)
				s := c.start(copyingServices["flow"])
				time.Sleep(10 * time.Second)
				c.requireCaughtUp(s, 30*time.Second)
			})
		})
	}
}

func TestAJobsStartOutlastsBrokersThatLearnOfATopicLate(t *testing.T) {
	for _, topic := range []string{"source", outputOf(1), "job.definition", "job.count.in.source-source", "job.count.state"} {
		for _, key := range []kmsg.Key{kmsg.Metadata, kmsg.DescribeConfigs} {
			for _, start := range []string{"first start", "restart"} {
				if topic == outputOf(1) && key == kmsg.DescribeConfigs { // the job does not need these settings
					continue
				}
				t.Run(topic+"/"+key.Name()+"/"+start, func(t *testing.T) {
					if topic != "job.count.state" || key != kmsg.Metadata || start != "restart" {
						tier.Nightly(t)
					}
					inSickCluster(t, func(c *sickCluster) {
						c.Input = "source"
						c.CreateTopic(c.Input, 2, nil)
						if start == "restart" {
							_, member := c.startJob(stream.Config{})
							time.Sleep(5 * time.Second)
							require.NoError(c, member.Close())
						}

						c.lag(topic, key)
						s, member := c.startJob(stream.Config{})
						time.Sleep(20 * time.Second)
						s.requireRunning()
						require.NoError(c, member.Health().Ready())
					})
				})
			}
		}
	}
}

// withoutCoordinators answers as brokers do that cannot create the log of one type of coordinator.
func (c *sickCluster) withoutCoordinators(coordinatorType int8) (heal func()) {
	hasType := func(r kmsg.Request) bool { return r.(*kmsg.FindCoordinatorRequest).CoordinatorType == coordinatorType }
	return c.fake.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.FindCoordinator}, Err: kerr.CoordinatorNotAvailable, Count: -1, When: hasType}).Remove
}

// The brokers may still be starting, so the service also has to wait.
func TestAnInternalLogThatIsNotCreatedIsReportedAndAwaited(t *testing.T) {
	for coordinatorType, setting := range []string{"offsets.topic.replication.factor", "transaction.state.log.replication.factor"} {
		t.Run(setting+"/loop", func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				heal := c.withoutCoordinators(int8(coordinatorType))
				s := c.start(copyingServices["Run"])
				c.feed(10 * time.Second)
				require.ErrorContains(c, s.module.Health().Ready(), setting)
				require.True(c, c.log.Has("level=WARN", setting))

				heal()
				c.requireCaughtUp(s, 30*time.Second)
				require.NoError(c, s.module.Health().Ready())
			})
		})
		t.Run(setting+"/job", func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				c.withoutCoordinators(int8(coordinatorType))
				s, member := c.startJob(stream.Config{}, persistence.OutageTimeout(20*time.Second))
				time.Sleep(10 * time.Second)
				require.ErrorContains(c, member.Health().Ready(), setting)
				require.Len(c, c.log.Lines("level=WARN", setting), 1)
				require.ErrorContains(c, s.requireEnds(time.Minute), setting)
			})
		})
	}
}

// The ACLs hide the settings and the internal topics, so only the number of brokers hints at the cause.
func TestAnInternalLogIsReportedWithoutTheACLsToDescribeIt(t *testing.T) {
	for setting, unavailable := range map[string]kmsg.Key{
		"transaction.state.log.replication.factor": kmsg.FindCoordinator,
		"transaction.state.log.min.isr":            kmsg.InitProducerID,
	} {
		synctest.Test(t, func(t *testing.T) {
			backend, fake := kit.VirtualBrokers(t, 1)
			w := kit.NewEnv(t, backend, 1)
			fake.Fault(
				kfake.Fault{Keys: []kmsg.Key{unavailable}, TxnID: w.Prefix + "-snapshot-0", Err: kerr.CoordinatorNotAvailable, Count: -1},
				kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Topic: "__transaction_state", Err: kerr.TopicAuthorizationFailed, Count: -1},
				kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeConfigs}, Err: kerr.ClusterAuthorizationFailed, Count: -1},
			)

			m := w.StartKafka(false, quietOptions(false))
			time.Sleep(10 * time.Second)
			require.ErrorContains(w, m.Module.Health().Ready(), setting+", which this client cannot read")
		})
	}
}

func TestHealthNamesACredentialsFunctionThatFails(t *testing.T) {
	var isSealed atomic.Bool
	login := kgo.SASL(scram.Sha256(func(context.Context) (scram.Auth, error) {
		if isSealed.Load() {
			return scram.Auth{}, errors.New("the vault is sealed")
		}
		return scram.Auth{User: "service", Pass: "old"}, nil
	}))

	withPasswords(t, func(w *kit.Env, _ *atomic.Bool) {
		network := w.NewNetwork()
		m := w.StartKafka(false, quietOptions(false, network.Opt(), login))
		m.Own()

		isSealed.Store(true)
		reconnect := network.Disconnect()
		time.Sleep(2 * time.Second) // some attempts to connect fail, which must not outlast the brokers' answers
		reconnect()
		time.Sleep(55 * time.Second)
		h := m.Module.Health()
		require.ErrorContains(w, h.Ready(), "the vault is sealed")
		require.ErrorContains(w, h.Outage.Err, "check the settings for TLS and SASL")
		require.Empty(w, h.Outage.Brokers)

		isSealed.Store(false)
		m.Own()
	})
}

// requireNoRepeatsWithinAMinute checks the warnings and errors in the log.
func (c *sickCluster) requireNoRepeatsWithinAMinute() {
	c.Helper()
	warning := regexp.MustCompile(`^time=(\S+) level=(?:WARN|ERROR) msg="([^"]*)"`)
	last := make(map[string]time.Time)
	for _, line := range c.log.Lines() {
		if match := warning.FindStringSubmatch(line); match != nil {
			at, err := time.Parse(time.RFC3339, match[1])
			require.NoError(c, err)
			assert.GreaterOrEqual(c, at.Sub(last[match[2]]), time.Minute, match[2])
			last[match[2]] = at
		}
	}
	require.NotEmpty(c, last)
}

// The job has two steps with two partitions each.
func TestAnOutageRepeatsNoWarningWithinAMinute(t *testing.T) {
	tier.Long(t)
	for name, begin := range map[string]func(*sickCluster) (heal func()){
		"coordinators load": partialOutages["the transaction coordinator is loading"],
		"too few replicas":  partialOutages["too few replicas"],
		"fetches fail":      func(c *sickCluster) func() { return c.answer(kerr.UnknownServerError, "", kmsg.Fetch) },
		"groups are lost": func(c *sickCluster) func() {
			return c.answer(kerr.UnknownServerError, "", kmsg.Heartbeat, kmsg.JoinGroup)
		},
		"brokers are down":   func(c *sickCluster) func() { return c.setBrokers(kit.Killed, 0, 1, 2) },
		"brokers are silent": func(c *sickCluster) func() { return c.setBrokers(kit.Frozen, 0, 1, 2) },
		"the quorum is lost": func(c *sickCluster) func() { return c.setBrokers(kit.Killed, 1, 2) },
	} {
		t.Run(name, func(t *testing.T) {
			if name != "coordinators load" {
				tier.Nightly(t)
			}
			inSickCluster(t, func(c *sickCluster) {
				s, _ := c.startJob(stream.Config{})
				c.feed(10 * time.Second)
				defer begin(c)()
				c.feed(20 * time.Second)
				time.Sleep(longOutage)

				s.requireRunning()
				c.requireNoRepeatsWithinAMinute()
				require.Empty(c, c.log.Lines("fencectl resolve"))
			})
		})
	}
}

// The offset stays pending only because the transaction cannot end yet.
func TestAPendingOffsetInAnOutageGetsNoAdviceToResolveIt(t *testing.T) {
	for name, begin := range map[string]func(*sickCluster) (heal func()){
		"the coordinator cannot write": func(c *sickCluster) func() { return c.answer(kerr.ConcurrentTransactions, "", kmsg.InitProducerID) },
		"the coordinator is down": func(c *sickCluster) func() {
			return c.answer(kerr.CoordinatorNotAvailable, "", kmsg.InitProducerID, kmsg.ListTransactions, kmsg.DescribeTransactions)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				c.Seed()
				crashed, err := wire.InitProducerID(c.Ctx, c.Admin, c.Prefix+"-snapshot-0", 10*time.Minute)
				require.NoError(c, err)
				offsets := []wire.Offsets{{Topic: c.Topic(c.Input), Partitions: map[int32]wire.Commit{0: {Epoch: -1}}}}
				require.NoError(c, wire.TxnOffsetCommit(c.Ctx, c.Admin, crashed, wire.Member{Group: c.Group, Generation: -1}, offsets))

				defer begin(c)()
				s := c.start(copyingServices["flow"])
				time.Sleep(30 * time.Second)
				require.ErrorContains(c, s.module.Health().Ready(), "is pending")
				require.NotContains(c, s.module.Health().Missing+c.log.String(), "fencectl resolve")
			})
		})
	}
}
