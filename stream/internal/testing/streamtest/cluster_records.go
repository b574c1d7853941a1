package streamtest

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
)

// This file writes a Cluster's inputs, and reads its outputs.

// Send writes one event for each key, at a minute after the epoch.
func (s *Cluster) Send(topic string, partition int32, minute int, keys ...string) {
	s.Helper()
	var records []*kgo.Record
	for _, key := range keys {
		records = append(records, &kgo.Record{Topic: topic, Partition: partition, Key: []byte(key), Value: fmt.Appendf(nil, "%q", key),
			Timestamp: s.Epoch.Add(time.Duration(minute) * time.Minute)})
	}
	s.ProduceAll(records...)
}

func (s *Cluster) ProduceAll(records ...*kgo.Record) {
	s.Helper()
	if s.Producer == nil {
		s.Producer = s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	}
	require.NoError(s, s.Producer.ProduceSync(s.Ctx, records...).FirstErr())
}

func (s *Cluster) Outputs() (all []string) {
	for p := range s.Partitions {
		for _, r := range s.Read("out", p) {
			all = append(all, strings.Trim(string(r.Value), `"`))
		}
	}
	return all
}

// Expect waits until the topic "out" has as many records as want, and compares them.
func (s *Cluster) Expect(want ...string) {
	s.Helper()
	s.Await(fmt.Sprint(want), func() bool { return len(s.Outputs()) >= len(want) })
	require.ElementsMatch(s, want, s.Outputs())
}

// VisitNow writes a visit with the present time for each key.
func (s *Cluster) VisitNow(keys ...string) {
	var records []*kgo.Record
	for _, key := range keys {
		records = append(records, &kgo.Record{Topic: "visits", Key: []byte(key), Value: fmt.Appendf(nil, "%q", key)})
	}
	s.ProduceAll(records...)
}

// RowsOf returns what compaction would leave of a topic.
func (s *Cluster) RowsOf(topic string) map[string]string {
	rows := make(map[string]string)
	for p := range s.Partitions {
		for _, r := range s.Read(topic, p) {
			if r.Value == nil {
				delete(rows, string(r.Key))
			} else {
				rows[string(r.Key)] = string(r.Value)
			}
		}
	}
	return rows
}

// AwaitRecords waits until a topic with one partition has n records.
func (s *Cluster) AwaitRecords(topic string, n int) []*kgo.Record {
	s.Helper()
	s.Await("records in "+topic, func() bool { return len(s.Read(topic, 0)) >= n })
	records := s.Read(topic, 0)
	require.Len(s, records, n)
	return records
}

func (s *Cluster) Redrive(letters []*kgo.Record) {
	s.CreateTopic("j.redrive", 1, nil)
	require.NoError(s, s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())).ProduceSync(s.Ctx, ReplaysOf("j", letters)...).FirstErr())
}

// LinkedWords returns the words in the dead letters or late records of a step that reads a link.
func (s *Cluster) LinkedWords(topic string) (words []string) {
	for _, r := range s.Read(topic, 0) {
		words = append(words, strings.Trim(string(r.Value), "\x01\""))
	}
	return words
}

// OutputRows returns what compaction would leave of the topic "out".
func (s *Cluster) OutputRows() map[string]string {
	rows := make(map[string]string)
	for p := range s.Partitions {
		for _, r := range s.Read("out", p) {
			rows[string(r.Key)] = strings.Trim(string(r.Value), `"`)
		}
	}
	maps.DeleteFunc(rows, func(_, value string) bool { return value == "" })
	return rows
}

// ExpectRows waits until "out" has the given rows, and requires that they stay.
func (s *Cluster) ExpectRows(want map[string]string) {
	s.Helper()
	s.Await(fmt.Sprint(want), func() bool { return maps.Equal(want, s.OutputRows()) })

	// A table can pass through these rows on its way to others, so they must also stay. The time is virtual.
	time.Sleep(2 * time.Second)
	require.Equal(s, want, s.OutputRows())
}

// ChangeTable writes RowRecords to "visits", with a later timestamp than before.
func (s *Cluster) ChangeTable(partition int32, changes string) {
	time.Sleep(time.Millisecond)
	s.ProduceAll(RowRecords("visits", partition, changes)...)
}

// ReadUnpacked returns the records of a partition, with the events of each pack in its place.
func (s *Cluster) ReadUnpacked(topic string, partition int32) (all []*kgo.Record) {
	for _, r := range s.Read(topic, partition) {
		events, err := pack.Unpack(r)
		require.NoError(s, err)
		all = append(all, events...)
	}
	return all
}

// SendBulk writes enough events for a purge, which keeps 4 MiB.
func (s *Cluster) SendBulk() {
	if testing.Short() {
		s.Skip("a purge needs many records")
	}
	s.Send("visits", 0, 0, slices.Repeat([]string{bulkKey}, 1500)...)
}

// NumberRecord returns a record in the partition that a partitioner chooses.
func (s *Cluster) NumberRecord(topic string, partitioner kgo.PartitionerHasher, key string, n int) *kgo.Record {
	partition := partitioner([]byte(key), int(s.Partitions))
	return &kgo.Record{Topic: topic, Partition: int32(partition), Key: []byte(key), Value: fmt.Append(nil, n)}
}

// WindowRows returns the table in the topic "out" as sorted items KEY:MINUTE=VALUE, and checks that no value is repeated.
func (s *Cluster) WindowRows() string {
	table := make(map[string]string)
	for p := range s.Partitions {
		for _, r := range s.Read("out", p) {
			var w WordWindow
			require.NoError(s, json.Unmarshal(r.Key, &w))
			item := fmt.Sprintf("%s:%d=%s", w.Key, w.Start.Sub(s.Epoch.Truncate(time.Minute))/time.Minute, r.Value)
			require.NotEqual(s, table[string(r.Key)], item)
			table[string(r.Key)] = item
		}
	}
	return strings.Join(slices.Sorted(maps.Values(table)), " ")
}

func (s *Cluster) AwaitWindowRows(want string) {
	s.Helper()
	for began := time.Now(); s.WindowRows() != want && time.Since(began) < time.Minute; {
		time.Sleep(time.Second) // the polling interval
	}
	require.Equal(s, want, s.WindowRows())
}

// KeysWithState returns the sorted keys that have a state in a step.
func (s *Cluster) KeysWithState(step string) string {
	keys := make(map[string]bool)
	for p := range s.Partitions {
		for _, r := range s.Read("j."+step+".state", p) {
			delete(keys, string(r.Key))
			if r.Value != nil && !format.HasKeyPrefix(r.Key) {
				keys[string(r.Key)] = true
			}
		}
	}
	return strings.Join(slices.Sorted(maps.Keys(keys)), " ")
}

func (s *Cluster) AwaitKeysWithState(step, want string) {
	s.Helper()
	s.Await("only the state of "+want, func() bool { return s.KeysWithState(step) == want })
}
