package differential

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestTablesEqualThoseOfKafkaStreamsAfterAMemberIsKilled(t *testing.T) {
	tier.Long(t)
	requireJava(t)
	require.NoError(t, peer.Build(t.Context(), t.Logf))
	t.Setenv("JDK_JAVA_OPTIONS", "-XX:TieredStopAtLevel=1")
	s := newShop(t, kafkatest.Start(t))
	ours, theirs := s.newSide("job"), s.newSide("streams")
	s.change(2000) // a backlog

	pool := peer.NewPool(s.Brokers, t.Logf)
	defer pool.Close()
	application := peer.Streams{Application: theirs.Name, Topology: "revenue", Input: s.Input, Output: theirs.Output(),
		Partitions: int(s.Partitions), Commit: programs.CommitInterval}
	require.NoError(t, pool.RunStreams(s.Ctx, application, func(_ context.Context, jvm *peer.Process) error {
		victim, survivor := s.startMember(ours), s.startMember(ours)
		s.awaitMembers(ours, 2)
		s.awaitModel(ours, victim)

		s.change(2000)
		victim.Kill() // the last changes are still on their way through the steps
		s.change(1000)
		s.awaitMembers(ours, 1)
		s.change(1000)
		s.emptyRegion("region-0")

		s.awaitModel(ours, survivor)
		s.awaitModel(theirs, jvm)
		return survivor.Signal(s.Ctx, syscall.SIGTERM)
	}))

	final := s.read(ours)
	require.Equal(t, s.read(theirs), final)
	require.Equal(t, s.model(), final)
	require.Len(t, final.revenue, shopRegions-1)
	t.Logf("%d of %d orders have a sale, in %d regions", len(final.sales), len(s.orders), len(final.revenue))
}

func revenueTopic(side programs.Spec) string { return side.Output() + "-revenue" }

// revenueJob is the equivalent of revenue in TablePrograms.java.
func revenueJob(side programs.Spec) *stream.Job {
	job := stream.NewJob(side.Name, stream.Config{})
	sales := tablejobs.Sales(job, side)
	sales.To(side.Output(), nil)
	stream.Regroup("revenue", sales,
		func(_ int, s tablejobs.Sale) (string, bool) { return s.Customer.Region, true },
		func(sum int, s tablejobs.Sale, sign int) int { return sum + sign*s.Order.Cents }).To(revenueTopic(side), nil)
	return job
}

var revenueMember = child.New("revenue", func(ctx context.Context, side programs.Spec) (struct{}, error) {
	options := append(side.Options(), persistence.TransactionTimeout(10*time.Second),
		persistence.Kafka(kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(500*time.Millisecond)))
	return struct{}{}, child.UntilStopped(ctx, "", func(ctx context.Context) error { return revenueJob(side).Run(ctx, options...) })
})

// There are so many keys that most rows do not change after the kill, which could repair them.
const shopOrders, shopCustomers, shopRegions = 3000, 400, 8

// shop writes the tables of orders and customers, and keeps their rows.
type shop struct {
	*kit.Env
	random    *generator
	producer  *kgo.Client
	orders    map[string]tablejobs.Order
	customers map[string]tablejobs.Customer
}

// shopTables holds the rows of one side's outputs.
type shopTables struct{ sales, revenue map[string]string }

func newShop(t *testing.T, cluster *kafkatest.Cluster) *shop {
	env := kit.NewEnv(t, kit.Backend{Brokers: cluster.Brokers()}, 4)
	env.Input += "-orders"
	s := &shop{Env: env, random: newGenerator(1), producer: env.Client(),
		orders: map[string]tablejobs.Order{}, customers: map[string]tablejobs.Customer{}}
	s.createTables(s.Input, tablejobs.CustomersTopic(s.Input))
	return s
}

func (s *shop) createTables(topics ...string) {
	for _, topic := range topics {
		s.CreateTopic(topic, s.Partitions, map[string]string{"cleanup.policy": "compact"})
	}
}

func (s *shop) newSide(name string) programs.Spec {
	side := programs.Spec{Brokers: s.Brokers, Name: s.Group + "-" + name, Input: s.Input}
	s.createTables(side.Output(), revenueTopic(side))
	return side
}

// change writes n random changes in small batches, so that they span many transactions.
func (s *shop) change(n int) {
	const batchSize = 25
	for range n / batchSize {
		time.Sleep(20 * time.Millisecond) // spreads the changes over many transactions
		var batch []*kgo.Record
		for range batchSize {
			batch = append(batch, s.randomChange())
		}
		require.NoError(s, s.producer.ProduceSync(s.Ctx, batch...).FirstErr())
	}
}

func (s *shop) randomChange() *kgo.Record {
	customer := tablejobs.CustomerKey(s.random.IntN(shopCustomers))
	isDeletion := s.random.IntN(6) == 0
	if s.random.IntN(6) == 0 {
		row := tablejobs.Customer{Name: customer, Region: fmt.Sprint("region-", s.random.IntN(shopRegions))}
		return changeRow(s, tablejobs.CustomersTopic(s.Input), s.customers, customer, row, isDeletion)
	}

	id := s.random.IntN(pick(s.random, shopOrders, shopOrders, shopOrders, 10)) // a few orders change faster than the join answers
	key := strconv.Itoa(id)
	customer = pick(s.random, customer, customer, customer, customer, s.orders[key].Customer, "")
	return changeRow(s, s.Input, s.orders, key, tablejobs.Order{ID: id, Customer: customer, Cents: 1 + s.random.IntN(10_000)}, isDeletion)
}

// changeRow applies a change to rows, and returns its record.
func changeRow[V any](s *shop, topic string, rows map[string]V, key string, row V, isDeletion bool) *kgo.Record {
	if isDeletion {
		delete(rows, key)
		return &kgo.Record{Topic: topic, Key: []byte(key)}
	}
	rows[key] = row
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: s.toJSON(row)}
}

// emptyRegion deletes the customers of a region.
func (s *shop) emptyRegion(region string) {
	var deletions []*kgo.Record
	for key, c := range s.customers {
		if c.Region == region {
			deletions = append(deletions, changeRow(s, tablejobs.CustomersTopic(s.Input), s.customers, key, c, true))
		}
	}
	require.NoError(s, s.producer.ProduceSync(s.Ctx, deletions...).FirstErr())
}

func (s *shop) toJSON(value any) []byte {
	data, err := json.Marshal(value)
	require.NoError(s, err)
	return data
}

// model computes the outputs from the present rows.
func (s *shop) model() shopTables {
	want := shopTables{map[string]string{}, map[string]string{}}
	sums := map[string]int{}
	for key, o := range s.orders {
		if c, ok := s.customers[o.Customer]; ok {
			want.sales[key] = string(s.toJSON(tablejobs.Sale{Order: o, Customer: c}))
			sums[c.Region] += o.Cents
			want.revenue[c.Region] = strconv.Itoa(sums[c.Region])
		}
	}
	return want
}

func (s *shop) read(side programs.Spec) shopTables {
	rows := func(topic string) map[string]string {
		var records []*kgo.Record
		for partition := range s.Partitions {
			records = append(records, s.Read(topic, partition)...)
		}
		return logcheck.Latest(records)
	}
	return shopTables{rows(side.Output()), rows(revenueTopic(side))}
}

// awaitModel waits until a side's outputs equal the model. It fails at once if the process ends.
func (s *shop) awaitModel(side programs.Spec, process *peer.Process) {
	s.Helper()
	want := s.model()
	for deadline := time.Now().Add(kit.Timeout); time.Now().Before(deadline); {
		got := s.read(side)
		if maps.Equal(want.sales, got.sales) && maps.Equal(want.revenue, got.revenue) {
			return
		}
		select {
		case <-process.Ended():
			s.Fatal(process.Failure())
		case <-time.After(250 * time.Millisecond):
		}
	}
	require.Equal(s, want, s.read(side), side.Name)
}

func (s *shop) startMember(side programs.Spec) *peer.Process {
	cmd, err := revenueMember.Command(side)
	require.NoError(s, err)
	member, err := peer.StartCommand(cmd, nil)
	require.NoError(s, err)
	s.Cleanup(func() {
		member.Kill()
		s.Log(member.Failure()) // has the member's warnings
	})
	return member
}

// awaitMembers waits until exactly n members have partitions of each step.
func (s *shop) awaitMembers(side programs.Spec, n int) {
	s.Helper()
	job, err := revenueJob(side).Describe()
	require.NoError(s, err)
	for _, step := range job.Steps {
		s.Eventually(fmt.Sprintf("%d members run step %s", n, step.Name), func() bool {
			time.Sleep(100 * time.Millisecond)                                     // limits the requests
			groups, _ := kadm.NewClient(s.Admin).DescribeGroups(s.Ctx, step.Group) // a failed request is repeated
			owners := 0
			for _, member := range groups[step.Group].Members {
				if assigned, ok := member.Assigned.AsConsumer(); ok && len(assigned.Topics) > 0 {
					owners++
				}
			}
			return owners == n
		})
	}
}
