package links

import (
	"errors"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// passesLargeRecords sends one record through a link and a join's state, one to the late topic and one to the dead letters.
func passesLargeRecords(s *streamtest.Cluster, opts ...persistence.Option) {
	producer := s.Client(kgo.ProducerBatchMaxBytes(2*streamtest.LargeRecord), streamtest.Uncompressed)
	for i, key := range []string{"good", "bad", "late"} {
		record := &kgo.Record{Topic: "visits", Key: []byte(key), Value: []byte(`"` + strings.Repeat("x", streamtest.LargeRecord) + `"`), Timestamp: s.Epoch.Add(-time.Duration(i/2) * time.Hour)}
		require.NoError(s, producer.ProduceSync(s.Ctx, record).FirstErr())
	}
	s.Send("clicks", 0, 0, "good")
	s.StartJob(largeRecordJob(), append(opts, persistence.Kafka(streamtest.Uncompressed))...).AwaitReady()
	s.Expect("1200000")
	for _, topic := range []string{"j.late", "j.dead-letters"} {
		s.Await(topic, func() bool { return len(s.Read(topic, 0)) > 0 })
		require.Equal(s, streamtest.LargeRecord+2, len(s.Read(topic, 0)[0].Value), topic)
	}
}

func largeRecordJob() *stream.Job {
	j := stream.NewJob("j", stream.Config{DeadLetters: true})
	visits := stream.TryMap(stream.From(j, "visits", stream.Source[string]{Grace: time.Second}), func(e stream.Event[string]) (string, error) {
		if string(e.Key) == "bad" {
			return "", errors.New("a bad key")
		}
		return e.Value, nil
	})
	pairs := stream.Join("pairs", stream.ByRecordKey(visits), stream.ByRecordKey(stream.From(j, "clicks", stream.Source[string]{})), stream.Within{After: time.Second})
	stream.Map(pairs, func(p stream.Pair[string, string]) int { return len(*p.Left) }).To("out", nil, nil)
	return j
}

func TestInternalTopicsTakeWhatTheSourcesTake(t *testing.T) {
	tier.Long(t)
	d, err := largeRecordJob().Describe()
	require.NoError(t, err)
	acls := append(sealed.Open(d).ACLs(), definition.ACL{Resource: "topic", Name: "visits", Operations: []string{"DescribeConfigs"}})
	t.Run("new topics", func(t *testing.T) {
		streamtest.RunWithACLs(t, 1, acls, func(s *streamtest.Cluster, user persistence.Option) {
			s.SetMaxMessageBytes("1200100", "visits")
			passesLargeRecords(s, user)
		})
	})
	t.Run("existing topics", func(t *testing.T) {
		streamtest.RunWithACLs(t, 1, append(acls, definition.ACL{Resource: "topic", Name: "j.", Prefixed: true, Operations: []string{"AlterConfigs"}}), func(s *streamtest.Cluster, user persistence.Option) {
			s.StartJob(largeRecordJob(), user).AwaitReady().Stop()
			s.SetMaxMessageBytes("1200100", "visits")
			passesLargeRecords(s, user)
		})
	})
	t.Run("existing topics that the operator must alter", func(t *testing.T) {
		streamtest.RunWithACLs(t, 1, acls, func(s *streamtest.Cluster, user persistence.Option) {
			s.StartJob(largeRecordJob(), user).AwaitReady().Stop()
			s.SetMaxMessageBytes("1200100", "visits")
			s.StartJob(largeRecordJob(), user).AwaitReady().Stop()
			for _, warning := range regexp.MustCompile(`topic=(\S+) max_message_bytes=\d+ needed=(\d+)`).FindAllStringSubmatch(s.Logged(), -1) {
				s.SetMaxMessageBytes(warning[2], warning[1])
			}
			passesLargeRecords(s, user)
		})
	})
}

func TestAnOutputThatIsTooLargeIsWrittenOnceBothLimitsAreRaised(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		enlarge := func(word string) string { return strings.Repeat(word, streamtest.LargeRecord) }
		stream.Map(stream.From(j, "visits", stream.Source[string]{}), enlarge).To("out", nil, nil)
		s.Send("visits", 0, 0, "a")

		const remedy = "raise both max.message.bytes of that topic and kgo.ProducerBatchMaxBytes"
		largeBatches := persistence.Kafka(streamtest.Uncompressed, kgo.ProducerBatchMaxBytes(2*streamtest.LargeRecord))
		require.ErrorContains(s, s.StartJob(j).Wait(), remedy)
		require.ErrorContains(s, s.StartJob(j, largeBatches).Wait(), remedy)

		s.SetMaxMessageBytes("2400000", "out")
		s.StartJob(j, largeBatches)
		s.AwaitRecords("out", 1)
	})
}

// sendCompressed writes an event that fits the default limit of "visits" only because gzip has compressed it.
// kgo's zstd decoders cannot be used in a bubble, because a finalizer closes their channels.
func sendCompressed(s *streamtest.Cluster, text string) {
	producer := s.Client(kgo.ProducerBatchMaxBytes(4<<20), kgo.ProducerBatchCompression(kgo.GzipCompression()))
	require.NoError(s, producer.ProduceSync(s.Ctx, &kgo.Record{Topic: "visits", Value: []byte(`"` + text + `"`)}).FirstErr())
}

// lengthJob sends each event through a link, and writes its length.
func lengthJob() *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	byInitial := stream.By(stream.From(j, "visits", stream.Source[string]{}), func(text string) string { return text[:1] })
	stream.Fold("length", byInitial, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
		k.Emit(strconv.Itoa(len(e.Value)))
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	return j
}

func TestAnEventThatFitsOnlyWhenCompressedPassesALink(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.Send("visits", 0, 0, "a")
		sendCompressed(s, strings.Repeat("x", streamtest.LargeRecord))
		s.Send("visits", 0, 0, "bc")
		s.StartJob(lengthJob())
		s.Expect("1", "1200000", "2")
	})
}

// Snappy, the default, reduces the event to a half, and gzip to a third.
func TestAnEventThatTheJobCompressesTooLittleSaysSo(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		random := rand.New(rand.NewPCG(1, 1))
		genome := make([]byte, 2_600_000)
		for i := range genome {
			genome[i] = "acgt"[random.IntN(4)]
		}
		sendCompressed(s, string(genome))

		require.ErrorContains(s, s.StartJob(lengthJob()).Wait(), "after compression with kgo.ProducerBatchCompression")
		require.ErrorContains(s, s.StartJob(lengthJob(), persistence.Kafka(streamtest.Uncompressed)).Wait(), "counts before compression")

		s.StartJob(lengthJob(), persistence.Kafka(kgo.ProducerBatchCompression(kgo.GzipCompression())))
		s.Expect("2600000")
	})
}
