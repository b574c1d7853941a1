package postgres

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

const valueBytes = 100

// sequence defines numbered records whose keys take turns.
type sequence struct{ records, keys int }

// newSequence returns one whose keys repeat even if there are few records.
func newSequence(records int) sequence {
	return sequence{records, min(keys, max(records/10, partitions))}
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

// checkPublished fails unless read passes each row once, in the order of its key.
func (s sequence) checkPublished(read func(each func(*kgo.Record)) error) error {
	next := make(map[string]int) // the number of each key's next row
	for k := range s.keys {
		next[s.key(k)] = k
	}
	published := 0
	var mismatch error
	err := read(func(r *kgo.Record) {
		i, known := next[string(r.Key)]
		if mismatch == nil && (!known || i >= s.records || !bytes.Equal(r.Value, s.row("", i).Value)) {
			mismatch = fmt.Errorf("offset %d of partition %d is not the next row of %q", r.Offset, r.Partition, r.Key)
		}
		next[string(r.Key)] += s.keys
		published++
	})
	if err = errors.Join(err, mismatch); err == nil && published != s.records {
		return fmt.Errorf("only %d of %d rows were published", published, s.records)
	}
	return err
}
