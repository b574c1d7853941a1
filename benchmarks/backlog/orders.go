package backlog

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const (
	customers   = 10_000
	orderBytes  = 50
	orderPrefix = "customer-" // of every key

	zipfExponent = 1.1 // gives the most frequent customer 15% of the orders
)

// orders is the input of the folds. The keys take turns, unless they are drawn. A value is one of 64 random ones, with the order's number in bytes 8 to 16.
type orders struct {
	count  int
	keys   [][]byte
	drawn  []uint16 // the number of each order's key, or nil
	bodies [64][orderBytes]byte
}

// newOrders returns orders whose keys take turns.
func newOrders(count int) *orders {
	return ordersOf(count, min(customers, count/10+1)) // keys repeat even in a small input
}

// drawOrders returns orders whose keys are chosen by draw, which returns a number below customers.
func drawOrders(count int, draw func() uint64) *orders {
	o := ordersOf(count, customers)
	o.drawn = make([]uint16, count)
	for i := range o.drawn {
		o.drawn[i] = uint16(draw())
	}
	return o
}

func ordersOf(count, keys int) *orders {
	o, random := &orders{count: count, keys: customerKeys(keys)}, rand.NewChaCha8([32]byte{1})
	for i := range o.bodies {
		_, _ = random.Read(o.bodies[i][:]) // never fails
	}
	return o
}

func customerKey(number int) []byte { return fmt.Appendf(nil, orderPrefix+"%07d", number) }

func customerKeys(count int) (keys [][]byte) {
	for k := range count {
		keys = append(keys, customerKey(k))
	}
	return keys
}

func (o *orders) value(i int) []byte {
	value := o.bodies[i%len(o.bodies)]
	binary.BigEndian.PutUint64(value[8:], uint64(i))
	return value[:]
}

// keyOf returns the number of the key of order i.
func (o *orders) keyOf(i int) int {
	if o.drawn != nil {
		return int(o.drawn[i])
	}
	return i % len(o.keys)
}

// countOf returns the number of orders of key k, if the keys take turns.
func (o *orders) countOf(k int) int { return (o.count - k + len(o.keys) - 1) / len(o.keys) }

func (o *orders) dataset(topic string, want func() expected) dataset {
	return dataset{topics: []string{topic}, records: numbered(o.count, func(i int) *kgo.Record {
		return &kgo.Record{Topic: topic, Key: o.keys[o.keyOf(i)], Value: o.value(i)}
	}), want: want}
}

// countedOrders expects each key's last order and count as its state.
func countedOrders(topic string, events int) dataset {
	o := newOrders(events)
	return o.dataset(topic, func() (want expected) {
		for k, key := range o.keys {
			state := o.value(k + (o.countOf(k)-1)*len(o.keys))
			binary.BigEndian.PutUint64(state, uint64(o.countOf(k)))
			want.states.add(slices.Concat(key, state))
		}
		return want
	})
}

func drawUniformly(count int) *orders {
	random := rand.New(rand.NewPCG(1, 1))
	return drawOrders(count, func() uint64 { return random.Uint64N(customers) })
}

func uniformOrders(topic string, events int) dataset { return drawUniformly(events).discounted(topic) }

// laggingOrders is like uniformOrders, but its topic has manyPartitions, and all keys belong to the first.
func laggingOrders(topic string, events int) dataset {
	o := drawUniformly(events)
	o.keys = nil
	for number := 0; len(o.keys) < customers; number++ {
		if key := customerKey(number); persistence.Murmur2(key, manyPartitions) == 0 {
			o.keys = append(o.keys, key)
		}
	}

	d := o.discounted(topic)
	d.partitions = manyPartitions
	return d
}

func zipfOrders(topic string, events int) dataset {
	ranks := rand.NewZipf(rand.New(rand.NewPCG(1, 1)), zipfExponent, 1, customers-1)
	return drawOrders(events, ranks.Uint64).discounted(topic)
}

// discounted expects the results of the README's fold: each key's count, and an output for every third order.
func (o *orders) discounted(topic string) dataset {
	return o.dataset(topic, func() (want expected) {
		counts := make([]int64, len(o.keys))
		for i := range o.count {
			k := o.keyOf(i)
			counts[k]++
			if counts[k]%3 == 0 {
				want.outputs.add(append([]byte("free "), o.value(i)...))
			}
		}

		for k, key := range o.keys {
			if counts[k] > 0 {
				want.states.add(strconv.AppendInt(slices.Clone(key), counts[k], 10))
			}
		}
		return want
	})
}
