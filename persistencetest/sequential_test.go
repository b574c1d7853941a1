package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

type loopMethod = func(*persistence.Module, context.Context, func(*kgo.Record) error) error

var (
	sequentialLoop loopMethod = (*persistence.Module).ProcessSequentially
	atomicLoop     loopMethod = (*persistence.Module).ProcessAtomically
)

func underBothLoops(t *testing.T, test func(*testing.T, loopMethod)) {
	t.Run("ProcessSequentially", func(t *testing.T) { test(t, sequentialLoop) })
	t.Run("ProcessAtomically", func(t *testing.T) { test(t, atomicLoop) })
}

// program is a function with its events. Programs whose keys share states have one partition.
type program struct {
	process    recordFunc
	events     []*kgo.Record
	partitions int32
}

// under returns the program as a service. Of three consecutive calls, the first is the slowest, so concurrent calls return out of order.
func (p program) under(loop loopMethod) Service {
	run := func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error {
			return loop(m, ctx, func(e *kgo.Record) error {
				time.Sleep(time.Duration(2-e.Offset%3) * 20 * time.Millisecond)
				return p.process(m, e)
			})
		})
	}
	return Service{Run: run, Events: p.events, Outputs: []string{"out", "dead"}, Partitions: p.partitions}
}

// reply writes the snapshots, and an output with the event's key.
func reply(m *persistence.Module, e *kgo.Record, text string, snapshots ...persistence.Snapshot) error {
	output := &kgo.Record{Topic: "out", Key: e.Key, Value: []byte(text)}
	return m.Apply(e.Context, persistence.Batch{Snapshots: snapshots, Outputs: []*kgo.Record{output}})
}

func countOrder(m *persistence.Module, e *kgo.Record) error {
	if len(e.Key) == 0 {
		return nil
	}
	state, _, err := m.Recover(e.Context, e.Key)
	if err != nil {
		return err
	}
	return m.Write(e.Context, added(state, e, 1))
}

// transfer moves money from the event's key. The value is RECIPIENT/AMOUNT, and each account starts with 100.
func transfer(m *persistence.Module, e *kgo.Record) error {
	recipient, text, _ := strings.Cut(string(e.Value), "/")
	amount := numberIn([]byte(text))
	from, _, fromErr := m.Recover(e.Context, e.Key)
	to, _, toErr := m.Recover(e.Context, []byte(recipient))
	if err := errors.Join(fromErr, toErr); err != nil {
		return err
	}

	if 100+numberIn(from.Value) < amount {
		return reply(m, e, "declined "+text)
	}
	return reply(m, e, "paid "+text, added(from, e, -amount), added(to, e, amount))
}

// register gives an address to the first user who asks for it.
func register(m *persistence.Module, e *kgo.Record) error {
	owner, isTaken, err := m.Recover(e.Context, fmt.Appendf(nil, "email/%s", e.Value))
	if err != nil {
		return err
	}
	if isTaken {
		return reply(m, e, "taken by "+string(owner.Value))
	}
	return reply(m, e, "registered", owner.Update(e, e.Key))
}

// priceOrder stores the records of the input "prices", and looks up the product of each order.
func priceOrder(m *persistence.Module, e *kgo.Record) error {
	if e.Topic == "prices" {
		return m.Write(e.Context, persistence.Snapshot{Key: fmt.Appendf(nil, "price/%s", e.Key), Value: e.Value, SourceOffset: e.Offset})
	}

	price, _, err := m.Recover(e.Context, fmt.Appendf(nil, "price/%s", e.Value))
	if err != nil {
		return err
	}
	return reply(m, e, "costs "+string(price.Value))
}

// pricesAndOrders is like parseEvents. The events whose value is a number are prices.
func pricesAndOrders(text string) []*kgo.Record {
	all := parseEvents(text)
	for _, e := range all {
		e.Topic = "orders"
		if numberIn(e.Value) > 0 {
			e.Topic = "prices"
		}
	}
	return all
}

// chargeFee adds the current fee to a customer's state. The records with the key "config" set the fee.
func chargeFee(m *persistence.Module, e *kgo.Record) error {
	fee, _, feeErr := m.Recover(e.Context, []byte("fee"))
	charged, _, chargedErr := m.Recover(e.Context, e.Key)
	if err := errors.Join(feeErr, chargedErr); err != nil {
		return err
	}

	if string(e.Key) == "config" {
		return m.Write(e.Context, fee.Update(e, e.Value))
	}
	return m.Write(e.Context, added(charged, e, numberIn(fee.Value)))
}

// keepTotal adds each amount to one state of the partition. It only shows the total for "show", and sets other values aside.
func keepTotal(m *persistence.Module, e *kgo.Record) error {
	total, _, err := m.Recover(e.Context, fmt.Append(nil, "total", e.Partition))
	switch {
	case err != nil:
		return err
	case string(e.Value) == "show":
		return reply(m, e, string(total.Value))
	case numberIn(e.Value) == 0:
		return m.DeadLetter(e, "dead", errors.New("a bad record"))
	}
	return m.Write(e.Context, added(total, e, numberIn(e.Value)))
}

var (
	bank            = program{transfer, parseEvents("a=b/80 b=c/170 a=c/30 c=a/200 b=a/50 b=c/20 a=b/200 c=b/71 b=a/210"), 1}
	uniquenessIndex = program{register, parseEvents("ann=x bob=x cy=y dan=z eve=z fay=x gus=w hal=w ivy=y"), 1}
	priceTable      = program{priceOrder, pricesAndOrders("tea=1 o1=tea o2=tea tea=2 o3=tea o4=tea tea=3 o5=tea o6=tea"), 1}
	feeFlag         = program{chargeFee, parseEvents("config=1 a=buy b=buy config=10 a=buy b=buy config=100 a=buy b=buy"), 1}
)

func TestCorrectProgramsPassUnderBothLoops(t *testing.T) {
	tier.Long(t)
	for name, p := range map[string]program{
		"a count":                       {countOrder, parseEvents("a=1 d=1 =1 a=1 d=1 a=1"), 2},
		"a bank":                        bank,
		"a uniqueness index":            uniquenessIndex,
		"a price table with two inputs": priceTable,
		"a flag":                        feeFlag,
		"records without keys":          {keepTotal, parseEvents("=1 =2 =show =3 =4 =show"), 2},
		"dead letters":                  {keepTotal, parseEvents("a=bad a=1 d=bad a=bad d=2 a=3"), 2},
		"a partition without snapshots": {keepTotal, parseEvents("a=1 d=show a=2 d=show a=show d=show"), 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			underBothLoops(t, func(t *testing.T, loop loopMethod) { Check(t, p.under(loop)) })
		})
	}
}

func TestAStatelessProgramPassesUnderProcessSequentially(t *testing.T) {
	tier.Long(t)
	echo := func(m *persistence.Module, e *kgo.Record) error { return reply(m, e, string(e.Value)) }
	s := program{echo, events(6), 2}.under(sequentialLoop)
	s.Stateless = true
	Check(t, s)
}

// The scenario resets the offsets after the sixth event. With slowly, no snapshot covers the fifth and the sixth.
var outputsAfterTheLastSnapshot = program{keepTotal, parseEvents("a=1 a=show a=2 a=3 a=show a=show a=4 a=5 a=show"), 1}

// slowly makes each call outlast the interval between two transactions.
func slowly(p program) program {
	process := p.process
	p.process = func(m *persistence.Module, e *kgo.Record) error {
		time.Sleep(2 * time.Second)
		return process(m, e)
	}
	return p
}

func TestOutputsAfterTheLastSnapshotDoNotRepeatAfterAnOffsetReset(t *testing.T) {
	tier.Long(t)
	underBothLoops(t, func(t *testing.T, loop loopMethod) {
		require.Empty(t, scenarioFailures(t, duplicateDelivery, slowly(outputsAfterTheLastSnapshot).under(loop)))
		require.Empty(t, scenarioFailures(t, duplicateDelivery, slowly(priceTable).under(loop)))
	})
}

func TestALoopThatFollowsAnOffsetResetFails(t *testing.T) {
	tier.Long(t)
	s := slowly(priceTable).under(sequentialLoop)
	s.Run = withOptions(s.Run, persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept))

	messages := fmt.Sprint(scenarioFailures(t, duplicateDelivery, s))
	require.Contains(t, messages, `"o3"="costs 2", which is a duplicate`)
	require.Contains(t, messages, "OnMismatch")
}

func TestMistakesFailUnderBothLoops(t *testing.T) {
	tier.Long(t)
	underBothLoops(t, requireMistakesFail)
}

func requireMistakesFail(t *testing.T, loop loopMethod) {
	inVariable := serviceOf(loop, countInVariable)
	separateProducer := program{func(m *persistence.Module, e *kgo.Record) error {
		err := sealed.Open(m).Client().ProduceSync(e.Context, &kgo.Record{Topic: "out", Key: e.Key, Value: e.Value}).FirstErr()
		return errors.Join(err, countOrder(m, e))
	}, events(6), 2}.under(loop)

	for name, c := range map[string]struct {
		service   Service
		scenarios []string
	}{
		"state in a variable": {inVariable, []string{"members come and go", "failed writes", duplicateDelivery, beforeReturn}},
		"a separate producer": {separateProducer, []string{"crash before the end", beforeReturn}},
	} {
		for _, scenario := range c.scenarios {
			t.Run(name+"/"+scenario, func(t *testing.T) {
				messages := scenarioFailures(t, scenario, c.service)
				require.NotEmpty(t, messages)
				for _, message := range messages {
					require.Contains(t, message, "Keep all state in snapshots, and write all outputs through the module")
					require.NotRegexp(t, "Contains|folded twice|Service.Skip", message)
				}
			})
		}
	}
}

func TestAStateWithTheSameKeyInEachPartitionIsComparedInEach(t *testing.T) {
	tier.Long(t)
	var calls int
	s := program{func(m *persistence.Module, e *kgo.Record) error {
		total := "right"
		if e.Partition == 0 {
			calls++
			total = fmt.Sprint(calls)
		}
		return m.Write(e.Context, persistence.NewSnapshot(e, []byte("total"), []byte(total)))
	}, parseEvents("a=1 d=1 a=1 d=1 a=1 d=1"), 2}.under(sequentialLoop)
	s.Setup = func(*Cluster) { calls = 0 }

	require.Contains(t, fmt.Sprint(scenarioFailures(t, beforeReturn, s)), `key "total (partition 0)" has state`)
}
