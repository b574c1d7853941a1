package fakekafka

import (
	"sync"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// The cleaner of kfake raises a log's start to its first remaining batch, which looks like a deletion. That of Kafka keeps the start. So
// while a topic is only compacted, and no request has deleted records of a partition, the partition's start is reported as 0,
// and a fetch from below the first batch gets that batch.
//
// kfake.Cluster.DeleteRecords sends no request. For a compacted topic, call DeleteRecords of this package instead.

// logStarts corrects the log starts of one cluster. It is safe for concurrent use.
type logStarts struct {
	mu        sync.Mutex
	cluster   *kfake.Cluster // nil until it has started
	brokers   int
	deleted   map[logID]bool
	compacted map[string]*kfake.TopicInfo // by name and by ID, the compacted topics whose start was asked for
}

type logID struct {
	topic     [16]byte
	partition int32
}

// correctedStarts leads from each running *kfake.Cluster to its *logStarts.
var correctedStarts sync.Map

func newLogStarts() *logStarts {
	return &logStarts{deleted: make(map[logID]bool), compacted: make(map[string]*kfake.TopicInfo)}
}

func (s *logStarts) open(c *kfake.Cluster) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cluster = c
	correctedStarts.Store(c, s)
}

// addBrokers counts the listeners, and forgets the cluster with the last.
func (s *logStarts) addBrokers(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.brokers += n
	if s.brokers == 0 {
		correctedStarts.Delete(s.cluster)
	}
}

func (s *logStarts) running() *kfake.Cluster {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster
}

// DeleteRecords is kfake.Cluster.DeleteRecords for a topic that may be compacted.
func DeleteRecords(c *kfake.Cluster, topic string, partition int32, offset int64) error {
	if s, isCorrected := correctedStarts.Load(c); isCorrected {
		s.(*logStarts).noteDeletion(c.TopicInfo(topic), partition)
	}
	return c.DeleteRecords(topic, partition, offset)
}

// noteDeletion ends the correction for a partition. topic may be nil.
func (s *logStarts) noteDeletion(topic *kfake.TopicInfo, partition int32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if topic != nil {
		s.deleted[logID{topic.TopicID, partition}] = true
	}
}

func (s *logStarts) watchDeletion(request *kmsg.DeleteRecordsRequest) {
	for _, topic := range request.Topics {
		for _, p := range topic.Partitions {
			s.noteDeletion(s.running().TopicInfo(topic.Topic), p.Partition)
		}
	}
}

// hiddenStart returns the start that the cleaner has given a partition, or 0 if its start needs no correction.
func (s *logStarts) hiddenStart(name string, partition int32) int64 {
	c := s.running()
	topic, log := c.TopicInfo(name), c.PartitionInfo(name, partition)
	if topic == nil || log == nil || log.LogStartOffset == 0 {
		return 0
	}
	if policy := topic.Configs["cleanup.policy"]; policy == nil || *policy != "compact" {
		s.noteDeletion(topic, partition) // the policy may change
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.deleted[logID{topic.TopicID, partition}] {
		return 0
	}
	s.compacted[name] = topic
	s.compacted[string(topic.TopicID[:])] = topic
	return log.LogStartOffset
}

// watchList returns nil unless the request asks for log starts.
func (s *logStarts) watchList(request *kmsg.ListOffsetsRequest) responseHook {
	const earliest = -2
	if len(request.Topics) == 0 || len(request.Topics[0].Partitions) == 0 || request.Topics[0].Partitions[0].Timestamp != earliest {
		return nil
	}

	return func(frame []byte) []byte {
		header, response, err := decodeResponse(request, frame)
		if err != nil {
			return frame
		}
		for _, topic := range response.(*kmsg.ListOffsetsResponse).Topics {
			for i, p := range topic.Partitions {
				if p.Offset > 0 && p.Offset <= s.hiddenStart(topic.Topic, p.Partition) {
					topic.Partitions[i].Offset = 0
				}
			}
		}
		return encodeResponse(header, response)
	}
}

// correctedTopic returns the name of a topic of a fetch if any of its starts was corrected, and otherwise "".
func (s *logStarts) correctedTopic(name string, id [16]byte) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range []string{name, string(id[:])} {
		if topic := s.compacted[key]; topic != nil {
			return topic.Topic
		}
	}
	return ""
}

// watchFetch raises the offsets in the encoded body of a request to the first batches, and returns the hook that hides that. It returns nil if
// the request has no topic with a corrected start.
func (s *logStarts) watchFetch(request *kmsg.FetchRequest, body []byte) responseHook {
	s.mu.Lock()
	hasCorrections := len(s.compacted) > 0
	s.mu.Unlock()
	if !hasCorrections || request.ReadFrom(body) != nil {
		return nil
	}

	for _, topic := range request.Topics {
		name := s.correctedTopic(topic.Topic, topic.TopicID)
		for i, p := range topic.Partitions {
			if name != "" && p.FetchOffset >= 0 {
				topic.Partitions[i].FetchOffset = max(p.FetchOffset, s.hiddenStart(name, p.Partition))
			}
		}
	}
	if raised := request.AppendTo(nil); len(raised) == len(body) {
		copy(body, raised)
	}

	return func(frame []byte) []byte {
		header, response, err := decodeResponse(request, frame)
		if err != nil {
			return frame
		}
		for _, topic := range response.(*kmsg.FetchResponse).Topics {
			name := s.correctedTopic(topic.Topic, topic.TopicID)
			for i, p := range topic.Partitions {
				if name != "" && p.ErrorCode == 0 && p.LogStartOffset > 0 && s.hiddenStart(name, p.Partition) > 0 {
					topic.Partitions[i].LogStartOffset = 0
				}
			}
		}
		return encodeResponse(header, response)
	}
}
