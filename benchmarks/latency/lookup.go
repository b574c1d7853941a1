package latency

import (
	"context"
	"encoding/json"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/kafka"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const (
	customers   = 1000
	addedMetric = "added to the median"
)

// lookup returns a case whose orders all have customer 0, so that their results keep their order.
func lookup(name string, t table) workload {
	key := tablejobs.CustomerKey(0)
	order := func(i int) tablejobs.Order { return tablejobs.Order{ID: i, Customer: key, Cents: 1} }
	return workload{
		name:       "latency-lookup-" + name,
		topology:   tablejobs.Lookup,
		partitions: 4,
		event:      func(i int) string { return toJSON(order(i)) },
		result: func(i int) string {
			return toJSON(tablejobs.Sale{Order: order(i), Customer: tablejobs.CustomerOf(key)})
		},
		ours:  withTableJob(tablejobs.Lookup),
		table: &t,
	}
}

func toJSON(value any) string {
	data, _ := json.Marshal(value) // only strings and integers
	return string(data)
}

func withTableJob(program string) contestant {
	return func(r run, ctx context.Context, do func(context.Context) error) error {
		cmd, err := tablejobs.Child.Command(programs.Spec{Program: program, Brokers: r.env.Brokers, Name: r.Name, Input: r.input})
		if err != nil {
			return err
		}
		return peer.RunCommand(ctx, cmd, func(ctx context.Context, _ *peer.Process) error { return do(ctx) })
	}
}

// addedMedians returns the difference of the median latencies in each round.
func addedMedians(with, without [][]float64) (millis []float64) {
	for round := range with {
		millis = append(millis, result.Median(with[round])-result.Median(without[round]))
	}
	return millis
}

// table describes the customers of a lookup.
type table struct {
	rowInterval time.Duration // between two new customers; 0 for a quiet table
}

// start creates and fills the table's topic. A busy table then grows until stop is called.
func (t table) start(ctx context.Context, r run) (stop func() error, err error) {
	if err := r.Create(ctx, tablejobs.CustomersTopic(r.input), r.partitions, kafka.Compacted()); err != nil {
		return nil, err
	}
	var rows []*kgo.Record
	for i := range customers {
		rows = append(rows, r.customer(i))
	}
	if err := r.Client.ProduceSync(ctx, rows...).FirstErr(); err != nil {
		return nil, err
	}

	stopped := make(chan struct{})
	ended := make(chan error, 1)
	go func() { ended <- t.grow(ctx, r, stopped) }()
	return func() error {
		close(stopped)
		return <-ended
	}, nil
}

func (t table) grow(ctx context.Context, r run, stopped <-chan struct{}) error {
	produced := kgo.AbortingFirstErrPromise(r.Client)
	tick := time.Tick(t.rowInterval) // nil for a quiet table
	for i := customers; ; i++ {
		select {
		case <-tick:
			r.Client.Produce(ctx, r.customer(i), produced.Promise())
		case <-stopped:
			return produced.Err()
		}
	}
}

// customer returns a row, in the partition where Kafka Streams expects it.
func (r run) customer(number int) *kgo.Record {
	key := tablejobs.CustomerKey(number)
	row := kgo.KeyStringRecord(key, toJSON(tablejobs.CustomerOf(key)))
	row.Topic = tablejobs.CustomersTopic(r.input)
	row.Partition = int32(persistence.Murmur2(row.Key, r.partitions))
	return row
}
