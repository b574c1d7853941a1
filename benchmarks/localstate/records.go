package localstate

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Events and states have the same layout: the key's count (unused in an event), the event's number, a
// byte that asks for an output, and random bytes that no store can compress. An output is the count
// and the number.
const (
	numberAt     = 8
	outputFlagAt = 16
	valueBytes   = 100
	keyPrefix    = "customer-"
)

func countOf(value []byte) uint64  { return binary.BigEndian.Uint64(value) }
func numberOf(value []byte) uint64 { return binary.BigEndian.Uint64(value[numberAt:]) }

// nextState is the fold. state is empty for an unknown key.
func nextState(state, event []byte) []byte {
	count := uint64(1)
	if len(state) > 0 {
		count += countOf(state)
	}
	next := bytes.Clone(event)
	binary.BigEndian.PutUint64(next, count)
	return next
}

// initialCount differs between keys and is never 0, so that a missing or foreign state gives a wrong output.
func initialCount(key int) uint32 { return uint32(key) + 1 }

// scatter maps 0..keys-1 to itself, so that neighbours are far apart in the stores' key order.
func scatter(i, keys int) int {
	const prime = 2_654_435_761 // above any number of keys
	return int(uint64(i) * prime % uint64(keys))
}

func parseKey(key []byte) (int, error) {
	return strconv.Atoi(string(bytes.TrimPrefix(key, []byte(keyPrefix))))
}

// generator makes records. All generators make the same sequence. It is not safe for concurrent use.
type generator struct {
	bytes       *rand.ChaCha8
	keys        *rand.Rand
	partitioner kgo.TopicPartitioner
}

func newGenerator() *generator {
	return &generator{bytes: rand.NewChaCha8([32]byte{1}), keys: rand.New(rand.NewPCG(1, 2)), partitioner: kgo.StickyKeyPartitioner(nil).ForTopic("")}
}

// record returns a record without an output, in the partition that Kafka's default partitioner chooses.
func (g *generator) record(topic string, key int, count, number uint64) *kgo.Record {
	r := &kgo.Record{Topic: topic, Key: fmt.Appendf(nil, keyPrefix+"%08d", key), Value: make([]byte, valueBytes)}
	binary.BigEndian.PutUint64(r.Value, count)
	binary.BigEndian.PutUint64(r.Value[numberAt:], number)
	_, _ = g.bytes.Read(r.Value[outputFlagAt+1:]) // never fails
	r.Partition = int32(g.partitioner.Partition(r, partitions))
	return r
}
