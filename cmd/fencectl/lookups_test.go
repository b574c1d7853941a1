package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/stream"
)

// failing makes all requests of a kind fail for a topic, or for anything if topic is empty.
func (b *fixture) failing(key kmsg.Key, topic string) *kfake.FaultHandle {
	return b.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{key}, Topic: topic, Count: -1})
}

func TestRedriveReplaysNothingAfterAFailedLookup(t *testing.T) {
	t.Parallel()
	b := newDeadLetterFixture(t, 1)
	b.produceDeadLetters(2)
	fault := b.failing(kmsg.DescribeConfigs, "")
	b.redrive(exitIncomplete)
	fault.Remove()
	b.redrive(exitOK)

	id := b.cluster.TopicInfo("orders-dead").TopicID
	b.cluster.ControlKey(kmsg.OffsetFetch.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.cluster.KeepControl()
		topic := kmsg.OffsetFetchResponseGroupTopic{Topic: "orders-dead", TopicID: id,
			Partitions: []kmsg.OffsetFetchResponseGroupTopicPartition{{Offset: -1, ErrorCode: kerr.UnknownServerError.Code}}}
		resp := r.ResponseKind().(*kmsg.OffsetFetchResponse)
		resp.Groups = []kmsg.OffsetFetchResponseGroup{{Group: r.(*kmsg.OffsetFetchRequest).Groups[0].Group, Topics: []kmsg.OffsetFetchResponseGroupTopic{topic}}}
		return resp, nil, true
	})
	_, note := b.redrive(exitIncomplete, "--dry-run")
	require.Contains(t, note, "fetching offsets")
}

func TestCommandsReportFailedLookups(t *testing.T) {
	t.Parallel()
	b := newProcessedFixture(t)
	fault := b.failing(kmsg.ConsumerGroupDescribe, "")
	_, note := b.call(exitIncomplete, "owners", "--group", "g", "--input", "orders")
	require.Contains(t, note, "describing group g")
	fault.Remove()

	fault = b.failing(kmsg.DescribeConfigs, "")
	_, note = b.call(exitIncomplete, serviceArgs("repartition", "--prefix", "p", "--dry-run")...)
	require.Contains(t, note, "reading the configuration of topic state")
	fault.Remove()

	b.failing(kmsg.OffsetFetch, "")
	text, _ := b.call(exitOK, serviceArgs("doctor", "--prefix", "p")...)
	for _, check := range []string{"repartition", "partitioner", "offsets"} {
		require.Regexp(t, check+`.*cannot fetch the offsets of group g`, text)
	}
}

func TestDoctorReportsThatItCannotCheckAJobsEventTime(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.visit(0, 0, "a")
		stop := f.start(chainJob(stream.Source[string]{IdleTimeout: time.Second}))
		f.expect("out", "second first a 1 1")
		stop()

		f.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetFetch}, Count: -1})
		require.Regexp(f, `event time.*cannot fetch the offsets of group j\.first`, f.call(exitOK, "doctor --job j"))
	})
}
