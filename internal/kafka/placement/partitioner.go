// Package placement checks that keys are in the partitions that an assumed partitioner gives them, and
// identifies the partitioner that fits when they are not. It also finds keys that are in two partitions, and refuses
// a record that would start a second state for its key.
package placement

import (
	"encoding/binary"
	"hash/crc32"
	"hash/fnv"
	"math"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Func returns the partition of a key among n partitions, or Unknown.
type Func = kgo.PartitionerHasher

// Unknown means that the key does not determine its partition.
const Unknown = -1

// Partitioner is the default partitioner of a family of Kafka clients.
type Partitioner struct {
	Name    string // in messages
	Flag    string // value of fencectl's --partitioner
	Symbol  string // function in package persistence
	Clients string
	Place   Func
}

// Known are the partitioners that a Sample can identify.
var Known = [...]*Partitioner{
	{"murmur2", "murmur2", "Murmur2", "Java, franz-go", Murmur2},
	{"CRC32", "crc32", "CRC32", "librdkafka", CRC32},
	{"FNV-1a", "fnv1a", "FNV1a", "Sarama", FNV1a},
}

// Murmur2 is the Java client's partitioner: the hash without its sign bit, modulo n.
func Murmur2(key []byte, n int) int { return int(murmur2(key)&math.MaxInt32) % n }

// murmur2 is the 32-bit MurmurHash2 with Kafka's seed. kgo offers it only for a record, which would have to be allocated.
func murmur2(key []byte) uint32 {
	const seed, multiplier = 0x9747b28c, 0x5bd1e995

	hash := seed ^ uint32(len(key))
	for len(key) >= 4 {
		word := binary.LittleEndian.Uint32(key) * multiplier
		word ^= word >> 24
		hash = (hash * multiplier) ^ (word * multiplier)
		key = key[4:]
	}
	if len(key) > 0 {
		var padded [4]byte
		copy(padded[:], key)
		hash ^= binary.LittleEndian.Uint32(padded[:])
		hash *= multiplier
	}

	hash ^= hash >> 13
	hash *= multiplier
	return hash ^ hash>>15
}

// CRC32 is librdkafka's consistent_random partitioner: the unsigned IEEE checksum, modulo n.
func CRC32(key []byte, n int) int { return int(crc32.ChecksumIEEE(key) % uint32(n)) }

// FNV1a is Sarama's NewHashPartitioner: the absolute value of the signed hash, modulo n.
func FNV1a(key []byte, n int) int {
	h := fnv.New32a()
	h.Write(key)
	p := int(int32(h.Sum32())) % n
	return max(p, -p)
}

// FromProducer returns how a producer's partitioner would place the keys of a topic. It falls back to Murmur2 for a
// partitioner that does not decide by the key. The result is safe for concurrent use.
func FromProducer(producer kgo.Partitioner, topic func() string) Func {
	// A TopicPartitioner takes one record at a time, so each concurrent call has its own.
	type instance struct {
		by     kgo.TopicPartitioner
		record kgo.Record
	}
	idle := sync.Pool{New: func() any { return new(instance) }}

	place := Checked(func(key []byte, n int) int {
		in := idle.Get().(*instance)
		defer idle.Put(in)
		record := &in.record
		if name := topic(); in.by == nil || name != record.Topic {
			in.by, record.Topic = producer.ForTopic(name), name
		}

		record.Key, record.Partition = key, Unknown // which kgo.ManualPartitioner returns
		if !in.by.RequiresConsistency(record) {
			return Unknown
		}
		if by, ok := in.by.(kgo.TopicBackupPartitioner); ok {
			return by.PartitionByBackup(record, n, noBacklog{})
		}
		return in.by.Partition(record, n)
	})
	return func(key []byte, n int) int {
		if p := place(key, n); p != Unknown {
			return p
		}
		return Murmur2(key, n)
	}
}

// noBacklog tells a partitioner that no records are buffered.
type noBacklog struct{}

func (noBacklog) Rem() int           { return 0 }
func (noBacklog) Next() (int, int64) { return 0, 0 }

// Checked turns a panic or a result out of range into Unknown. A user's partitioner may have been written only for
// outputs, or for one partition count, and a check must not crash the service.
func Checked(place Func) Func {
	return func(key []byte, n int) (p int) {
		defer func() {
			if recover() != nil || p < 0 || p >= n {
				p = Unknown
			}
		}()
		return place(key, n)
	}
}
