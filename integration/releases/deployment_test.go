package releases

import (
	"cmp"
	"crypto/rand"
	"flag"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sr/srfake"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file feeds a program of testdata/member, and compares its outputs with its model.

var realKafka = flag.Bool("real-kafka", false, "run each test of a job, of atomic calls or of the timer clock on a real broker of its own")

// deployment is one program on its own cluster.
type deployment struct {
	*kit.Env
	cluster    *kfake.Cluster // nil on a real Kafka
	program    string
	variants   map[string]string // by binary, a program with the same model that it runs instead
	flags      []string          // for every process
	members    []*member
	rounds     int
	redriven   int            // the last round whose dead letters were replayed
	guests     []string       // the further players of a league whose rows are not missing
	hasTax     bool           // the revenue of the program "billing" includes the tax
	outputs    []string       // expected so far
	wantedSums map[string]int // the expected states of a program with a trafficModel
	restores   atomic.Int64   // fetches from the start of a snapshot partition
}

// deploy runs a parallel subtest with a new deployment.
func deploy(t *testing.T, program, name string, test func(*deployment)) {
	t.Run(program+"/"+name, func(t *testing.T) {
		t.Parallel()
		test(newDeployment(t, program))
	})
}

// deployPort is like deploy, but the binary current runs the program successor.
func deployPort(t *testing.T, program, current, successor, name string, test func(*deployment)) {
	deploy(t, program, successor+"/"+name, func(d *deployment) {
		d.variants = map[string]string{current: successor}
		test(d)
	})
}

func newDeployment(t *testing.T, program string) *deployment {
	canUseRealKafka := isJob(program) || hasAtomicCalls(program) || program == "reminders"
	if *realKafka && canUseRealKafka {
		return newDeploymentOn(t, startKafka(t), program)
	}

	cluster, err := fakekafka.New(kfake.NumBrokers(1))
	require.NoError(t, err)
	t.Cleanup(cluster.Close)

	d := newDeploymentOn(t, cluster.ListenAddrs(), program)
	d.cluster = cluster
	d.countRestores(d.State)
	return d
}

// startKafka starts a real broker. Tests cannot share one, because the programs have fixed names for their topics.
func startKafka(t *testing.T) (brokers []string) {
	keepOldEvents := kafkatest.BrokerConfig("log.retention.ms", "-1")
	return kafkatest.Start(t, kafkatest.TransactionVersion(2), keepOldEvents).Brokers()
}

func isJob(program string) bool {
	return slices.Contains([]string{"job", "disorder", "shop", "visits", "billing", "league", "arrivals", "recent", "direct"}, program)
}

func hasAtomicCalls(program string) bool {
	return slices.Contains([]string{"atomic", "atomic-invoices", "atomic-pool", "atomic-twice", "letters", "sequential-invoices"}, program)
}

func newDeploymentOn(t *testing.T, brokers []string, program string) *deployment {
	d := &deployment{Env: kit.NewEnv(t, kit.Backend{Brokers: brokers, TransactionVersion: 2}, partitions), program: program,
		wantedSums: map[string]int{}}
	d.CreateTopic("out", 1, nil)
	d.CreateTopic(rekeyedTopic, partitions, nil)
	switch program {
	case "disorder":
		d.CreateTopic(pricesTopic, partitions, nil)
	case "shop":
		d.createShopTopics()
	case "visits":
		d.CreateTopic(offersTopic, partitions, nil)
	case "billing":
		d.createBillingTopics()
	case "league":
		d.createLeagueTopics()
	case "recent":
		d.CreateTopic(liveWindowsTopic, partitions, map[string]string{"cleanup.policy": "compact"})
	case "letters":
		d.CreateTopic(lettersTopic, 1, nil)
	case "two-inputs":
		d.CreateTopic(tipsTopic, partitions, nil)
	}

	switch { // a job names its groups itself
	case program == "direct": // it has no step for its source
		d.Group = jobStep("counts").group()
	case isJob(program):
		d.Group = d.jobSource().group()
	}
	d.startRegistry()
	return d
}

// startRegistry gives the members a schema registry, if their program needs one.
func (d *deployment) startRegistry() {
	seed := map[string]func(*srfake.Registry){"billing": d.seedBillingSchemas, "league": seedLeagueSchemas}[d.program]
	if seed == nil {
		return
	}

	registry := srfake.New()
	d.Cleanup(registry.Close)
	seed(registry)
	d.flags = append(d.flags, "-registry", registry.URL())
}

// hold hides the topics' further records from their readers, behind a transaction that release aborts.
func (d *deployment) hold(topics ...string) (release func()) {
	d.Helper()
	holder := d.Foreign(rand.Text())
	require.NoError(d, holder.BeginTransaction())
	for _, topic := range topics {
		for id := range d.Partitions {
			require.NoError(d, holder.ProduceSync(d.Ctx, &kgo.Record{Topic: topic, Partition: id}).FirstErr())
		}
	}
	return func() { holder.End(kgo.TryAbort) }
}

// awaitEmptyGroups waits until the sessions of killed members have ended.
func (d *deployment) awaitEmptyGroups() {
	d.Helper()
	d.await("all groups are empty", func() bool {
		groups, err := kadm.NewClient(d.Admin).ListGroups(d.Ctx)
		require.NoError(d, err)
		return !slices.ContainsFunc(groups.Sorted(), func(g kadm.ListedGroup) bool { return g.State != "Empty" })
	})
}

// countRestores includes a snapshot topic in restoresDuring.
func (d *deployment) countRestores(name string) {
	if d.cluster == nil {
		d.Skip("restores were NOT counted: that needs the in-process cluster, so run without -real-kafka")
	}

	state := d.Topic(name)
	d.cluster.ControlKey(int16(kmsg.Fetch), func(r kmsg.Request) (kmsg.Response, error, bool) {
		for _, topic := range r.(*kmsg.FetchRequest).Topics {
			if (topic.Topic == state.Name || topic.TopicID == state.ID) &&
				slices.ContainsFunc(topic.Partitions, func(p kmsg.FetchRequestTopicPartition) bool { return p.FetchOffset == 0 }) {
				d.restores.Add(1)
			}
		}
		return nil, nil, false
	})
}

// ignoreReadsBeforeDefinition resets the count of restores when the job stores its definition. A job samples its oldest keys before it
// first records its partition counts, and runs no step until then.
func (d *deployment) ignoreReadsBeforeDefinition() {
	definition := d.Topic("job.definition")
	d.cluster.ControlKey(int16(kmsg.Produce), func(r kmsg.Request) (kmsg.Response, error, bool) {
		for _, topic := range r.(*kmsg.ProduceRequest).Topics {
			if topic.Topic == definition.Name || topic.TopicID == definition.ID {
				d.restores.Store(0)
			}
		}
		return nil, nil, false
	})
}

// restoresDuring reports whether a snapshot partition was read from its start while do ran.
func (d *deployment) restoresDuring(do func()) bool {
	before := d.restores.Load()
	do()
	return d.restores.Load() > before
}

// produce writes the next round of events.
func (d *deployment) produce() {
	d.Helper()
	d.rounds++
	var events []*kgo.Record
	for _, key := range keys {
		events = append(events, models[d.program].events(key, d.rounds)...)
		d.outputs = append(d.outputs, models[d.program].outputs(key, d.rounds)...)
	}
	for _, e := range events {
		e.Topic = cmp.Or(e.Topic, d.Input)
	}
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, events...).FirstErr())
}

// await is like Eventually, but fails as soon as a member exits on its own. It polls less often, which leaves the CPU to
// the members.
func (d *deployment) await(what string, condition func() bool) {
	d.Helper()
	d.Eventually(what, func() bool {
		for _, m := range d.members {
			if m.HasEnded() {
				d.Fatalf("%s: a member has exited: %v", what, m.Wait())
			}
		}
		if condition() {
			return true
		}
		time.Sleep(20 * time.Millisecond)
		return false
	})
}

// awaitInput waits until the group has committed the end of the input.
func (d *deployment) awaitInput() {
	d.Helper()
	for id := range d.Partitions {
		d.await(fmt.Sprint("round ", d.rounds, " is consumed"), func() bool { return d.Committed(id).Offset == d.End(d.Input, id) })
	}
}

// written returns the committed outputs.
func (d *deployment) written() (outputs []string) {
	d.Helper()
	for _, r := range d.Read("out", 0) {
		outputs = append(outputs, string(r.Value))
	}
	return outputs
}

// check waits until the input is processed, and compares all outputs with the model.
func (d *deployment) check() {
	d.Helper()
	d.awaitInput()
	switch d.program {
	case "disorder":
		checkDisorder(d)
		return
	case "shop":
		checkShop(d)
		return
	case "visits":
		checkVisits(d)
		return
	case "league":
		checkLeague(d)
		return
	}
	var outputs []string
	d.await(fmt.Sprint("round ", d.rounds, " has its outputs"), func() bool {
		outputs = d.written()
		return len(outputs) >= len(d.outputs) || slices.ContainsFunc(outputs, func(o string) bool { return !slices.Contains(d.outputs, o) })
	})
	require.ElementsMatch(d, d.outputs, outputs)
	switch d.program {
	case "billing":
		checkRevenue(d)
	case "recent":
		checkLiveWindows(d)
	case "letters":
		checkLetters(d)
	}
}

func (d *deployment) process(rounds int) {
	d.Helper()
	for range rounds {
		d.produce()
		d.check()
	}
}
