package stream_test

import (
	"encoding/binary"
	"hash/crc32"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file tests the scan with which Source.ArrivalTime reads the timestamps of an outage. Its waits are in virtual time.

// beginOutage runs a job until it has observed its sources, and stops it.
func (s *site) beginOutage(j *stream.Job) {
	m := s.startPrompt(j)
	time.Sleep(3 * time.Second)
	m.stop()
}

// limitFetches makes each fetch of "visits" return a single batch. Before each fetch of a scan, it calls fails.
func (s *site) limitFetches(fails func() bool) {
	id := s.brokers.TopicInfo("visits").TopicID
	s.brokers.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		s.brokers.KeepControl()
		fetch := r.(*kmsg.FetchRequest)
		if len(fetch.Topics) != 1 || fetch.Topics[0].TopicID != id {
			return nil, nil, false
		}

		fetch.Topics[0].Partitions[0].PartitionMaxBytes = 1
		isScan := fetch.MaxWaitMillis == 0
		if isScan && fails() {
			response := fetch.ResponseKind().(*kmsg.FetchResponse)
			response.ErrorCode = kerr.RequestTimedOut.Code
			return response, nil, true
		}
		return nil, nil, false
	})
}

func TestTheScanOfAnOutageEnds(t *testing.T) {
	tier.Long(t)
	const handlerTimeout = 3 * time.Second

	for name, obstruct := range map[string]func(*site){
		"with failing fetches": func(s *site) {
			var fetches atomic.Int64
			s.limitFetches(func() bool { return fetches.Add(1)%3 == 0 })
		},
		"on a slow network": func(s *site) {
			s.limitFetches(func() bool {
				s.brokers.SleepControl(func() { time.Sleep(handlerTimeout / 3) })
				return false
			})
		},
		"behind an open transaction": func(s *site) {
			s.limitFetches(func() bool { return false })
			other := s.Client(kgo.TransactionalID("other"))
			require.NoError(s, other.BeginTransaction())
			require.NoError(s, other.ProduceSync(s.Ctx, &kgo.Record{Topic: "visits"}).FirstErr())
			time.AfterFunc(3*handlerTimeout, func() { _ = other.EndTransaction(s.Ctx, kgo.TryAbort) })
		},
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				j := deadlineJob(stream.Source[string]{ArrivalTime: true}, stream.ByRecordKey[string])
				s.beginOutage(j)
				s.visitNow("silent")
				s.keepVisiting("busy")

				obstruct(s)
				m := s.start(j, persistence.HandlerTimeout(handlerTimeout, persistence.EndRun))
				s.keepVisiting("busy")
				require.NoError(s, m.Health().Alive())
				require.Equal(s, []string{"silent"}, s.outputs())
				require.NotContains(s, s.logged(), "arrival times are estimates")
			})
		})
	}
}

// The job observes no log during a scan, so each slow scan leaves a further outage in both inputs.
func TestAStepWithTwoInputsCatchesUpInSpiteOfSlowScans(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		j := stream.NewJob("j", stream.Config{})
		source := stream.Source[string]{ArrivalTime: true}
		both := stream.Merge(stream.From(j, "visits", source), stream.From(j, "clicks", source))
		stream.Fold("echo", stream.CoPartitioned(byValue(both), nil), func(k deadlineKey, _ stream.Event[string]) error {
			k.Emit(k.Key)
			return nil
		}, nil).To("out", nil, nil)

		keepBusy := func(seconds int) {
			for range seconds {
				time.Sleep(time.Second)
				s.visitNow("busy")
				s.produceAll(&kgo.Record{Topic: "clicks", Key: []byte("busy"), Value: []byte(`"busy"`)})
			}
		}
		s.beginOutage(j)
		keepBusy(5)

		inputs := [][16]byte{s.brokers.TopicInfo("visits").TopicID, s.brokers.TopicInfo("clicks").TopicID}
		s.brokers.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			fetch := r.(*kmsg.FetchRequest)
			isScan := fetch.MaxWaitMillis == 0 && len(fetch.Topics) == 1 && slices.Contains(inputs, fetch.Topics[0].TopicID)
			if isScan {
				s.brokers.SleepControl(func() { time.Sleep(2200 * time.Millisecond) })
			}
			return nil, nil, false
		})

		s.startPrompt(j)
		keepBusy(50)
		s.visitNow("recent")
		keepBusy(20)
		require.Contains(s, s.outputs(), "recent")
	})
}

func TestAScanThatKeepsFailingIsReported(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		j := deadlineJob(stream.Source[string]{ArrivalTime: true}, stream.ByRecordKey[string])
		s.beginOutage(j)
		s.keepVisiting("busy")

		id := s.brokers.TopicInfo("visits").TopicID
		s.brokers.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			s.brokers.KeepControl()
			fetch := r.(*kmsg.FetchRequest)
			isScan := fetch.MaxWaitMillis == 0 && len(fetch.Topics) == 1 && fetch.Topics[0].TopicID == id

			corrupt := fetch.ResponseKind().(*kmsg.FetchResponse)
			corrupt.Topics = []kmsg.FetchResponseTopic{{TopicID: id, Partitions: []kmsg.FetchResponseTopicPartition{{ErrorCode: kerr.CorruptMessage.Code}}}}
			return corrupt, nil, isScan
		})

		m := s.start(j, persistence.HandlerTimeout(3*time.Second, persistence.EndRun))
		s.keepVisiting("busy") // HandlerTimeout applies only while records wait for a poll
		require.ErrorContains(s, m.wait(), "is stuck")
		require.Contains(s, s.logged(), kerr.CorruptMessage.Message)
	})
}

// stampOnAppend gives "visits" the behavior of LogAppendTime, which the in-process cluster ignores as a topic's setting.
func (s *site) stampOnAppend() {
	const checksumAt, attributesAt, firstTimeAt, maxTimeAt = 17, 21, 27, 35
	const logAppendTime = 0x08

	id := s.brokers.TopicInfo("visits").TopicID
	s.brokers.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		topic := r.(*kmsg.ProduceRequest).Topics[0]
		if topic.Topic == "visits" || topic.TopicID == id {
			batch := topic.Partitions[0].Records
			batch[attributesAt+1] |= logAppendTime
			binary.BigEndian.PutUint64(batch[firstTimeAt:], uint64(time.Now().UnixMilli()))
			binary.BigEndian.PutUint64(batch[maxTimeAt:], uint64(time.Now().UnixMilli()))
			binary.BigEndian.PutUint32(batch[checksumAt:], crc32.Checksum(batch[attributesAt:], crc32.MakeTable(crc32.Castagnoli)))
		}
		return nil, nil, false
	})
}

// The timestamps cannot show whether "fast" is ahead or the request is behind, so only the brokers' clock can order the partitions.
func TestLogAppendTimeOrdersPartitionsAfterAnOutage(t *testing.T) {
	tier.Long(t)
	for _, isStamped := range []bool{false, true} {
		atSite(t, 2, func(s *site) {
			if isStamped {
				s.stampOnAppend()
			}
			j := requestJob()
			s.beginOutage(j)

			s.visitWithSkew(1, "fast", 2*deadlinePeriod)
			s.visitWithSkew(1, "request", 0)
			time.Sleep(deadlinePeriod / 2)
			s.visitWithSkew(0, "response", 0)
			time.Sleep(3 * deadlinePeriod)
			s.visitWithSkew(0, "begin", -time.Hour)
			time.Sleep(deadlinePeriod)

			s.startPrompt(j)
			time.Sleep(deadlinePeriod / 2)
			if isStamped {
				require.Equal(s, []string{"reminder"}, s.outputs())
				require.NotContains(s, s.logged(), "arrival times are estimates")
			} else {
				require.Contains(s, s.logged(), "message.timestamp.type to LogAppendTime")
			}
		})
	}
}

// compactSecondVisit empties the batch at offset 1, as Kafka's cleaner does to the last batch of a log. The in-process cluster
// never compacts that batch.
func (s *site) compactSecondVisit() {
	const lengthOfEmptyBatch, attributesAt = 49, 21
	empty := kmsg.RecordBatch{FirstOffset: 1, Length: lengthOfEmptyBatch, Magic: 2, ProducerID: -1}
	empty.CRC = int32(crc32.Checksum(empty.AppendTo(nil)[attributesAt:], crc32.MakeTable(crc32.Castagnoli)))

	id := s.brokers.TopicInfo("visits").TopicID
	s.brokers.ControlKey(kmsg.Fetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		s.brokers.KeepControl()
		fetch := r.(*kmsg.FetchRequest)
		if len(fetch.Topics) != 1 || fetch.Topics[0].TopicID != id {
			return nil, nil, false
		}
		if asked := &fetch.Topics[0].Partitions[0]; asked.FetchOffset != 1 {
			asked.PartitionMaxBytes = 1
			return nil, nil, false
		}

		partition := kmsg.NewFetchResponseTopicPartition()
		partition.HighWatermark, partition.LastStableOffset, partition.RecordBatches = 2, 2, empty.AppendTo(nil)
		response := fetch.ResponseKind().(*kmsg.FetchResponse)
		response.Topics = []kmsg.FetchResponseTopic{{TopicID: id, Partitions: []kmsg.FetchResponseTopicPartition{partition}}}
		return response, nil, true
	})
}

// No poll delivers the last offset of the log, so only the periodic check of the leader can show that the input is processed.
func TestAnInputWhoseTailWasCompactedAwayBecomesIdle(t *testing.T) {
	tier.Long(t)
	for _, source := range []stream.Source[string]{{IdleTimeout: time.Second}, {ArrivalTime: true}} {
		atSite(t, 1, func(s *site) {
			s.visitNow("silent")
			s.visitNow("compacted")
			s.compactSecondVisit()

			s.start(deadlineJob(source, stream.ByRecordKey[string]), persistence.Kafka(kgo.DisableFetchSessions()))
			s.expect("silent")
		})
	}
}
