package integration

import (
	"context"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/examples/nexmark/queries"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// Each way of running the job must give the results of the sequential computation, and so the same as the others.
func TestNexmarkGivesTheSameResultsLiveFromABacklogAndWithTwoMembers(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	midnight := time.Now().Add(-time.Hour).Truncate(24 * time.Hour)
	events := queries.Generate(queries.Config{Seed: 2, Events: 6000, Start: midnight.Add(-time.Minute), Rate: 25})

	for _, mode := range []struct {
		name    string
		members int // that run while the events are produced
		batch   int // the events that are produced together
	}{{"backlog", 0, 6000}, {"live", 1, 50}, {"two members", 2, 2000}} {
		t.Run(mode.name, func(t *testing.T) {
			n := newNexmarkRun(t, c)
			ctx, stop := context.WithCancel(n.Ctx)
			defer stop()
			ended := make(chan error, mode.members)
			var members []*stream.Member
			for range mode.members {
				m, err := n.job(stream.Config{}).NewMember(n.options()...)
				require.NoError(t, err)
				members = append(members, m)
				go func() { ended <- m.Run(ctx) }()
			}
			n.Eventually("the members share each step evenly", func() bool {
				if len(ended) > 0 {
					t.Fatal("a member has ended:", <-ended)
				}
				for _, m := range members {
					for _, step := range m.Health().Steps {
						if h := step.Health; h.Ready() != nil || len(h.Partitions) != nexmarkPartitions/len(members) {
							return false
						}
					}
				}
				return true
			})

			producer := n.Client(kgo.UnknownTopicRetries(-1))
			for batch := range slices.Chunk(slices.Collect(events.Records(n.inputs)), mode.batch) {
				require.NoError(t, producer.ProduceSync(ctx, batch...).FirstErr())
				time.Sleep(20 * time.Millisecond) // spreads the events over many commits
			}
			if len(members) > 0 {
				for _, q := range queries.All {
					// The others wait for the end of the input. For q17, that is most of the results.
					least := len(q.Expected(events)) / 2
					if q.Name == "q17" {
						least = 1
					}
					n.Eventually(q.Name+" has results before the input ends", func() bool { return len(n.results(q)) >= least })
				}
			}
			stop()
			for range members {
				require.NoError(t, <-ended)
			}

			require.NoError(t, n.job(stream.Config{Bounded: true}).Run(n.Ctx, n.options()...))
			for _, q := range queries.All {
				want := q.Expected(events)
				assert.GreaterOrEqual(t, len(want), 10, q.Name)
				lost, duplicated, unexpected := queries.Compare(want, n.results(q))
				assert.Zero(t, lost+duplicated+unexpected, "%s: lost=%d duplicated=%d unexpected=%d", q.Name, lost, duplicated, unexpected)
			}
		})
	}
}

const nexmarkPartitions = 4

// nexmarkRun holds the topics of one job with all queries.
type nexmarkRun struct {
	*kit.Env
	inputs queries.Topics
}

func newNexmarkRun(t *testing.T, c *kafkatest.Cluster) nexmarkRun {
	env := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, nexmarkPartitions)
	n := nexmarkRun{env, queries.Topics{Persons: env.Group + "-persons", Auctions: env.Group + "-auctions", Bids: env.Input}}
	n.CreateTopic(n.inputs.Persons, nexmarkPartitions, nil)
	n.CreateTopic(n.inputs.Auctions, nexmarkPartitions, nil)
	for _, q := range queries.All {
		n.CreateTopic(n.output(q), 1, nil)
	}
	return n
}

func (n nexmarkRun) output(q queries.Query) string { return n.Group + "-" + q.Name }

func (n nexmarkRun) job(config stream.Config) *stream.Job {
	job := stream.NewJob(n.Group, config)
	sources := queries.NewSources(job, n.inputs)
	for _, q := range queries.All {
		q.Add(sources, n.output(q))
	}
	return job
}

func (n nexmarkRun) options() []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.SeedBrokers(n.Brokers...), kgo.HeartbeatInterval(500*time.Millisecond)),
		persistence.Logger(slog.New(slog.NewTextHandler(n.Output(), &slog.HandlerOptions{Level: slog.LevelWarn})))}
}

func (n nexmarkRun) results(q queries.Query) (values []string) {
	for _, r := range n.Read(n.output(q), 0) {
		values = append(values, string(r.Value))
	}
	return values
}
