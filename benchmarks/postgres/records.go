package postgres

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

const valueBytes = 100

// sequence defines numbered records whose keys take turns.
type sequence struct{ records, keys int }

// sequence returns one with the given number of records at full scale.
func (c contest) sequence(records int) sequence {
	return sequence{c.Scaled(records, 10*partitions), c.Scaled(keys, partitions)}
}

func (s sequence) key(i int) string { return fmt.Sprintf("customer-%07d", i%s.keys) }

// order returns event i of a sink, which is an order of i+1 cents.
func (s sequence) order(topic string, i int) *kgo.Record {
	return &kgo.Record{Topic: topic, Partition: int32(i % s.keys % partitions), Key: []byte(s.key(i)), Value: []byte(strconv.Itoa(i + 1))}
}

// checkTotals fails unless totals has the sum of each key's orders, and nothing else.
func (s sequence) checkTotals(totals map[string]int) error {
	want := make(map[string]int)
	for i := range s.records {
		want[s.key(i)] += i + 1
	}
	for key, cents := range want {
		if totals[key] != cents {
			return fmt.Errorf("the total of %s is %d instead of %d", key, totals[key], cents)
		}
	}
	if len(totals) != len(want) {
		return fmt.Errorf("there are %d totals instead of %d", len(totals), len(want))
	}
	return nil
}

// row returns record i of an outbox. Its value is random, but always the same.
func (s sequence) row(topic string, i int) *kgo.Record {
	value, random := make([]byte, valueBytes), rand.NewPCG(uint64(i), 0)
	for j := range value {
		value[j] = byte(random.Uint64())
	}
	return &kgo.Record{Topic: topic, Key: []byte(s.key(i)), Value: value}
}

// checkPublished fails unless published has each row once, in the order of its key.
func (s sequence) checkPublished(published []*kgo.Record) error {
	next := make(map[string]int) // the number of each key's next row
	for k := range s.keys {
		next[s.key(k)] = k
	}
	for _, r := range published {
		i, known := next[string(r.Key)]
		if !known || i >= s.records || !bytes.Equal(r.Value, s.row("", i).Value) {
			return fmt.Errorf("offset %d of partition %d is not the next row of %q", r.Offset, r.Partition, r.Key)
		}
		next[string(r.Key)] += s.keys
	}
	if len(published) != s.records {
		return fmt.Errorf("only %d of %d rows were published", len(published), s.records)
	}
	return nil
}
