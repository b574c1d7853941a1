package random

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/probe"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// logOnFailure describes the job if the test fails.
func (j *randomJob) logOnFailure(t testing.TB) {
	t.Cleanup(func() {
		if !t.Failed() {
			return
		}
		for _, s := range j.sources {
			t.Logf("source %s: Time %v, period %v, as Wait %v, partitions %v", s.topic, s.hasTime, s.period, s.usesWait, s.partitions)
		}
		description, _ := streamtest.Describe(j.Job)
		for _, s := range description.Steps {
			t.Logf("step %s %s: in order %v, first input %s, writes %v %v", s.Name, s.Windows, s.InOrder, s.Inputs[0].Topic, s.Links, s.Outputs)
		}
	})
}

func TestRandomJobsMatchTheModelInTheTestDriver(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.ForRandomSeeds(t, 120, func(t *testing.T, seed uint64) {
		j := newRandomJob(seed, stream.Config{DeadLetters: seed%2 == 1}, 1+int(seed%5), 1, 1)
		driveRandomJob(t, j)
	})
}

func TestRandomJobsGiveTheSameResultsWithoutLinks(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.ForRandomSeeds(t, 40, func(t *testing.T, seed uint64) {
		plan := randomPlan{seed: seed, config: stream.Config{DeadLetters: seed%2 == 1}, operations: 1 + int(seed%3), partitions: [2]int32{1, 1}, coPartitioned: true}
		direct := plan.draw()
		orders := driveRandomJob(t, direct)
		plan.keepsLinks = true
		linkedOrders := driveRandomJob(t, plan.draw())

		if direct.hasLeadingTimers() {
			for key := range orders {
				slices.Sort(orders[key])
				slices.Sort(linkedOrders[key])
			}
		}
		require.Equal(t, linkedOrders, orders, "the order of ties")
	})
}

// hasLeadingTimers reports whether a CoPartitioned fold with timers reads one source without Grace. Unlike behind a link, its
// timers' results then come before those of all keys' events of the same time.
func (j *randomJob) hasLeadingTimers() bool {
	for _, step := range j.steps() {
		s := j.senders[step.Group]
		readsOneLog := step.Partitioner != "" && len(step.Inputs) == 1
		if readsOneLog && s.ordered && !s.eager {
			return !j.sources[0].hasGrace(0)
		}
	}
	return false
}

// driveRandomJob checks a job in the test driver, on a backlog and on live traffic, and returns the order of its ties.
func driveRandomJob(t *testing.T, j *randomJob) map[string][]string {
	j.logOnFailure(t)
	events := slices.Concat(j.inputOfRun[:]...)
	outcomeOf := func(d *stream.TestDriver) randomOutcome {
		return randomOutcome{randomJob: j, t: t, read: func(topic string) []*kgo.Record { return streamtest.UnreadRecords(d, topic) }}
	}
	backlog, live := streamtest.DriverOf(t, j.Job), streamtest.DriverOf(t, j.Job)
	require.NoError(t, backlog.SendRecords(events...))
	require.NoError(t, backlog.EndInput())
	orders := outcomeOf(backlog).check()

	for _, batch := range j.batches(events) {
		require.NoError(t, live.SendRecords(batch...))
	}
	outcomeOf(live).checkResultsAtOnce()
	require.NoError(t, live.SendRecords(j.lastRecords()...))
	require.Equal(t, orders, outcomeOf(live).check(), "the order of ties")
	return orders
}

func TestRandomJobsMatchTheModelOnACluster(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.ForRandomSeeds(t, 3, func(t *testing.T, seed uint64) {
		backlog := runRandomJob(t, seed, false, seed%2 == 1)
		live := runRandomJob(t, seed, true, seed%2 == 0)
		require.Equal(t, backlog, live, "the order of ties")
	})
}

// randomCluster is a cluster with the sources and outputs of a random job.
type randomCluster struct {
	*persistencetest.Cluster
	randomOutcome
}

func onRandomCluster(t *testing.T, j *randomJob, test func(c *randomCluster)) {
	j.logOnFailure(t)
	persistencetest.Bubble(t, 1, func(cluster *persistencetest.Cluster) {
		admin, err := kadm.NewOptClient(cluster.Kafka()...)
		require.NoError(t, err)
		defer admin.Close()
		for _, s := range j.sources {
			_, err := admin.CreateTopic(context.Background(), s.partitions[0], -1, nil, s.topic)
			require.NoError(t, err)
		}
		for topic := range j.want {
			cluster.CreateTopic(topic)
		}
		test(&randomCluster{cluster, randomOutcome{j, t, cluster.Read, nil}})
	})
}

// write uses a new client, which knows all partitions.
func (c *randomCluster) write(batches ...[]*kgo.Record) {
	client, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
	require.NoError(c.t, err)
	defer client.Close()
	for _, batch := range batches {
		require.NoError(c.t, client.ProduceSync(context.Background(), batch...).FirstErr())
		time.Sleep(millis(c.random.Int64N(100)))
	}
}

// runRandomJob runs one bounded member on a backlog, or else two members on live traffic, of which one crashes.
func runRandomJob(t *testing.T, seed uint64, live, localStores bool) (orders map[string][]string) {
	config := streamtest.WithLocalStores(stream.Config{Bounded: !live, DeadLetters: seed%3 == 1}, localStores)
	j := randomPlan{seed: seed, config: config, operations: 3, partitions: [2]int32{3, 2}, coPartitioned: seed%4 >= 2}.draw()
	run := func(ctx context.Context, opts ...persistence.Option) error {
		if live == (seed%4 == 0 || seed%4 == 3) { // every buffer is full with one record
			opts = append(opts, partitionapi.BudgetOption(budget.New(1000)))
		}
		return probe.RunJob(ctx, seed, j.Job, opts...)
	}
	onRandomCluster(t, j, func(c *randomCluster) {
		if live {
			first, second, batches := c.Start(run), c.Start(run), j.batches(j.input)
			time.Sleep(2 * time.Second)
			c.write(batches[:len(batches)/2]...)
			first.Crash()
			c.write(batches[len(batches)/2:]...)
			c.Settle(second)
			require.NoError(t, second.Stop())
		} else {
			c.write(j.input)
			require.NoError(t, c.Start(run).Wait())
		}
		orders = c.check()
	})
	return orders
}

func TestRandomJobsAccountForEachEventWhateverAnOperatorDoes(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	var seen situations
	defer seen.check(t)
	streamtest.ForRandomSeeds(t, 20, func(t *testing.T, seed uint64) {
		seen.seeds++
		random, replays := rand.New(rand.NewPCG(seed, 1)), seed%2 == 0
		plan := randomPlan{seed: seed, operations: 3, partitions: [2]int32{1 + random.Int32N(2), 1}, changesGrace: seed%3 < 2, addsPartitions: seed%3 == 2 || seed%5 == 0,
			config: stream.Config{DeadLetters: replays || random.IntN(2) == 0}}
		plan.hurried = seed%7 > 3
		plan.coPartitioned = !plan.addsPartitions && seed%4 < 2
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			o := newRandomOperator(s, plan.draw())
			for plan.run = range randomRuns {
				var letters []*kgo.Record
				expires := plan.run > 0 && random.IntN(3) == 0
				if plan.run > 0 {
					o.addPartitions(plan.run)
					o.disturbOwnTopics(seed, plan.run)
					if expires {
						o.expireAllOffsets()
					}
					if replays {
						letters = o.takeLetters()
						plan.repaired = plan.repaired || random.IntN(3) > 0
					}
				}
				plan.config = streamtest.WithLocalStores(plan.config, random.IntN(2) == 0)
				if plan.run > 0 {
					seen.noteTakeover(o, expires, plan.config.StepOptions != nil)
				}
				s.Logf("run %d: %d letters replayed, local stores %v", plan.run, len(letters), plan.config.StepOptions != nil)
				o.runVersion(plan.draw(), letters, &seen)
			}
			o.check()
			o.checkReplays(plan.repaired)
		})
	})
}

// randomOperator runs the versions of a random job.
type randomOperator struct {
	randomOutcome
	cluster *streamtest.Cluster
}

func newRandomOperator(s *streamtest.Cluster, j *randomJob) randomOperator {
	j.logOnFailure(s)
	for _, source := range j.sources {
		s.CreateTopic(source.topic, source.partitions[0], nil)
	}
	for topic := range j.want {
		s.CreateTopic(topic, 1, nil)
	}
	read := func(topic string) (all []*kgo.Record) {
		for p := range len(s.Ends(topic)[topic]) {
			all = append(all, s.Read(topic, int32(p))...)
		}
		return all
	}
	return randomOperator{randomOutcome{j, s, read, map[string]bool{}}, s}
}

func (o randomOperator) addPartitions(run int) {
	for _, s := range o.sources {
		if s.partitions[run] > s.partitions[run-1] {
			o.cluster.GrowTo(s.topic, int(s.partitions[run]))
		}
	}
}

// disturbOwnTopics adds partitions to some topics of half of the jobs. Half of each half have to record their partition counts again.
func (o randomOperator) disturbOwnTopics(seed uint64, run int) {
	if seed%2 == 1 {
		o.cluster.ForgetPartitionCounts("random")
	}
	if seed%4 < 2 {
		return
	}

	random := rand.New(rand.NewPCG(seed, uint64(run)))
	topics, err := o.cluster.Kadm.ListTopics(kadm.WithAuthorizedOps(o.cluster.Ctx)) // bypasses the cache
	require.NoError(o.t, err)
	for _, t := range topics.Sorted() {
		if strings.HasPrefix(t.Topic, "random.") && random.IntN(3) > 0 {
			o.cluster.GrowTo(t.Topic, len(t.Partitions)+1+random.IntN(2))
		}
	}
}

func (o randomOperator) expireAllOffsets() {
	o.t.Log("the offsets expire")
	groups, err := o.cluster.Kadm.ListGroups(o.cluster.Ctx)
	require.NoError(o.t, err)
	o.cluster.ExpireOffsets(groups.Groups()...)
}

// takeLetters returns the dead letters and late records that were not replayed yet, and prepares their replay.
func (o randomOperator) takeLetters() []*kgo.Record {
	letters := slices.DeleteFunc(o.letters(), func(r *kgo.Record) bool { return o.replayed[letterID(r)] })
	if len(o.replayed) == 0 && len(letters) > 0 {
		o.cluster.CreateTopic(format.RedriveTopic("random"), 1, nil)
	}
	for _, r := range letters {
		o.replayed[letterID(r)] = true
	}
	return letters
}

// runVersion replays letters, and processes the input of one run, of which a part is a backlog. In some runs, the first
// member crashes.
func (o randomOperator) runVersion(j *randomJob, letters []*kgo.Record, seen *situations) {
	producer := o.cluster.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	write := func(batches ...[]*kgo.Record) {
		for _, batch := range batches {
			require.NoError(o.t, producer.ProduceSync(o.cluster.Ctx, batch...).FirstErr())
			time.Sleep(millis(o.random.Int64N(100)))
		}
	}
	batches := o.batches(j.inputOfRun[j.run])
	backlog := o.random.IntN(len(batches) + 1)
	write(streamtest.ReplaysOf("random", letters))
	crashes := (j.seed+uint64(j.run))%3 == 0
	if crashes { // the time without a member must make no event late
		backlog = len(batches)
	}
	write(batches[:backlog]...)
	if crashes {
		o.runAndCrash(j)
		seen.noteTakeover(o, false, j.config.StepOptions != nil)
	}

	m := o.cluster.StartJob(j.Job).AwaitReady()
	write(batches[backlog:]...)
	if j.hurried && j.run < randomRuns-1 {
		m.Stop()
		return
	}
	if len(o.replayed) > 0 {
		o.awaitRedrives()
	}
	if j.run == randomRuns-1 {
		write(j.lastRecords())
	}
	hasDefaultWait := slices.ContainsFunc(j.sources, func(s *modelSource) bool { return s.period[j.run] == 0 })
	if hasDefaultWait && (j.run == randomRuns-1 || o.oneIn(2)) {
		time.Sleep(streamtest.DefaultWait) // the default wait ends on the wall clock
	}
	time.Sleep(3 * time.Second) // in virtual time, that is until nothing is left to do
	m.Stop()
}

// runAndCrash ends a member before its quiet links make it spill the events in its queues.
func (o randomOperator) runAndCrash(j *randomJob) {
	network := o.cluster.NewNetwork()
	m := o.cluster.StartJob(j.Job, persistence.Kafka(network.Opt())).AwaitReady()
	time.Sleep(600 * time.Millisecond)

	network.Cut()
	m.Cancel()
	_ = m.Wait()                // it cannot commit or leave its groups
	time.Sleep(2 * time.Minute) // until its sessions and transactions have expired
}

func (o randomOperator) awaitRedrives() {
	topic := format.RedriveTopic("random")
	end := o.cluster.Ends(topic)[topic][0].At
	o.cluster.Await("the replay", func() bool {
		committed, _ := o.cluster.Kadm.FetchOffsets(o.cluster.Ctx, "random.redrive.reader") // the group may not exist yet
		return committed[topic][0].At >= end
	})
}
