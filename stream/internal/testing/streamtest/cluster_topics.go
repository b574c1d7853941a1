package streamtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file inspects and changes a Cluster's topics.

// PartitionCounts returns the partition counts of the job's topics.
func (s *Cluster) PartitionCounts() map[string]int {
	topics, err := s.Kadm.ListTopics(kadm.WithAuthorizedOps(s.Ctx)) // bypasses the cache
	require.NoError(s, err)
	counts := make(map[string]int)
	for name, t := range topics {
		if strings.HasPrefix(name, "j.") {
			counts[name] = len(t.Partitions)
		}
	}
	return counts
}

func (s *Cluster) GrowTo(topic string, partitions int) {
	grown, err := s.Kadm.UpdatePartitions(s.Ctx, partitions, topic)
	require.NoError(s, err)
	require.NoError(s, grown.Error())
	s.Producer = nil // it has cached the old count
}

func (s *Cluster) Ends(topic string) kadm.Offsets {
	ends, err := s.Kadm.ListEndOffsets(s.Ctx, topic)
	require.NoError(s, err)
	return ends.Offsets()
}

func (s *Cluster) OffsetsIn(topic string) (sum int64) {
	s.Ends(topic).Each(func(o kadm.Offset) { sum += o.At })
	return sum
}

// AwaitQuietTopic waits until a topic has had no new record for longer than a step may withhold its time.
func (s *Cluster) AwaitQuietTopic(topic string) {
	for before := int64(-1); before != s.OffsetsIn(topic); time.Sleep(40 * time.Second) {
		before = s.OffsetsIn(topic)
	}
}

// RewriteLedger writes a changed copy of the ledger of the step "sum".
func (s *Cluster) RewriteLedger(change func(*kgo.Record)) {
	last := LastLedgerIn(s.Read(SumState, 0))
	r := &kgo.Record{Topic: SumState, Key: last.Key, Value: last.Value, Headers: last.Headers}
	change(r)
	s.ProduceAll(r)
}

func (s *Cluster) DeleteTopics(topics ...string) {
	deleted, err := s.Kadm.DeleteTopics(s.Ctx, topics...)
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

func (s *Cluster) DeleteRecordsBefore(before kadm.Offsets) {
	deleted, err := s.Kadm.DeleteRecords(s.Ctx, before)
	require.NoError(s, err)
	require.NoError(s, deleted.Error())
}

// GrowOwnTopics adds partitions to those of the job's topics whose names contain one of the parts.
func (s *Cluster) GrowOwnTopics(partitions int, parts ...string) {
	for topic, count := range s.PartitionCounts() {
		isNamed := slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(topic, part) })
		if isNamed && count < partitions {
			s.GrowTo(topic, partitions)
		}
	}
}

// WithoutPartitionCounts returns a record of a definition without the partition counts, and with a higher revision.
func (s *Cluster) WithoutPartitionCounts(r *kgo.Record, laterBy int) *kgo.Record {
	var stored map[string]any
	require.NoError(s, json.Unmarshal(r.Value, &stored))
	delete(stored, "Partitions")
	stored["Revision"] = stored["Revision"].(float64) + float64(laterBy)

	value, _ := json.Marshal(stored)
	return &kgo.Record{Topic: r.Topic, Key: fmt.Append(nil, stored["Revision"]), Value: value}
}

// ForgetPartitionCounts removes the partition counts from every revision of a job's definition.
func (s *Cluster) ForgetPartitionCounts(job string) {
	topic := job + ".definition"
	records := s.Read(topic, 0)
	s.DeleteRecordsBefore(s.Ends(topic))
	for _, r := range records {
		s.ProduceAll(s.WithoutPartitionCounts(r, 0))
	}
}

// LabelAsFormat1 removes the marks of job format 2 from the definition of the stopped job "j", and from the commits and the positions
// in partition 0 of its steps.
func (s *Cluster) LabelAsFormat1(steps ...string) {
	revisions := s.Read("j.definition", 0)
	s.DeleteRecordsBefore(s.Ends("j.definition"))
	for _, r := range revisions {
		s.ProduceAll(&kgo.Record{Topic: r.Topic, Key: r.Key, Value: bytes.Replace(r.Value, []byte(`"Format":2`), []byte(`"Format":1`), 1)})
	}

	for _, step := range steps {
		group := "j." + step
		records := s.Read(group+".state", 0)
		last := records[len(records)-1]
		position, _ := format.ParseMetadata(format.PositionOf(last))
		position.JobFormat2 = false
		written, _ := format.PositionTime(last)
		headers := format.PositionHeaders(position, written)
		for _, h := range last.Headers {
			if format.LastHeader(headers, h.Key) == nil {
				headers = append(headers, h)
			}
		}
		s.ProduceAll(&kgo.Record{Topic: last.Topic, Key: last.Key, Value: last.Value, Headers: headers})

		fetched, err := s.Kadm.FetchOffsets(s.Ctx, group)
		require.NoError(s, err)
		commits := fetched.Offsets()
		commits.Each(func(o kadm.Offset) {
			commit, _ := format.ParseMetadata(o.Metadata)
			commit.JobFormat2 = false
			commit.End = s.End(last.Topic, 0)
			o.Metadata = commit.String()
			commits[o.Topic][o.Partition] = o
		})
		require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, group, commits))
	}
}

func (s *Cluster) LinkStart() int64 {
	starts, err := s.Kadm.ListStartOffsets(s.Ctx, SumLink)
	require.NoError(s, err)
	return starts[SumLink][0].Offset
}

func (s *Cluster) SetMaxMessageBytes(size string, topics ...string) {
	_, err := s.Kadm.AlterTopicConfigs(s.Ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &size}}, topics...)
	require.NoError(s, err)
}
