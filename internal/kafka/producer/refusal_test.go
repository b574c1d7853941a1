package producer

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// rejectAll makes the leader reject every batch. edit completes the response, given the batch's record count.
func (b *fixture) rejectAll(refusal *kerr.Error, edit func(records int, p *kmsg.ProduceResponseTopicPartition)) {
	b.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		b.KeepControl()
		req := r.(*kmsg.ProduceRequest)
		resp := req.ResponseKind().(*kmsg.ProduceResponse)
		for _, t := range req.Topics {
			rt := kmsg.NewProduceResponseTopic()
			rt.TopicID, rt.Topic = t.TopicID, t.Topic
			for _, p := range t.Partitions {
				var sent kmsg.RecordBatch
				require.NoError(b, sent.ReadFrom(p.Records))
				rp := kmsg.NewProduceResponseTopicPartition()
				rp.Partition, rp.ErrorCode = p.Partition, refusal.Code
				edit(int(sent.NumRecords), &rp)
				rt.Partitions = append(rt.Partitions, rp)
			}
			resp.Topics = append(resp.Topics, rt)
		}
		return resp, nil, true
	})
}

// refusedOf returns the error of each refused record, by the record's value.
func refusedOf(t *testing.T, errs []error) map[string]error {
	refused := make(map[string]error)
	for _, err := range errs {
		var r *RecordError
		require.ErrorAs(t, err, &r)
		refused[string(r.Record.Value)] = r.Err
	}
	return refused
}

func TestRecordsThatTheLeaderNamesAreRefused(t *testing.T) {
	b := newFixture(t, 2)
	rs := []*kgo.Record{record(0, "a"), record(0, "b"), record(0, "c"), record(1, "d"), record(1, "e")}
	b.rejectAll(kerr.InvalidTimestamp, func(n int, p *kmsg.ProduceResponseTopicPartition) {
		p.ErrorMessage = new("some are bad")
		for _, i := range []int32{1, int32(n) - 1, int32(n), -1} { // the last two indexes are out of range
			e := kmsg.NewProduceResponseTopicPartitionErrorRecord()
			e.RelativeOffset = i
			if i == 1 {
				e.ErrorMessage = new("timestamp in the future")
			}
			p.ErrorRecords = append(p.ErrorRecords, e)
		}
	})
	refused := refusedOf(t, b.producer(0).Produce(b.Ctx, slices.Values(rs), false))
	require.Len(t, refused, 3)
	for value, says := range map[string]string{"b": "in the future", "c": "some are bad", "e": ""} {
		require.ErrorIs(t, refused[value], kerr.InvalidTimestamp, value)
		require.ErrorContains(t, refused[value], says)
	}
}

func TestARejectionOfThePresentNamesTheClock(t *testing.T) {
	b := newFixture(t, 3)
	b.rejectAll(kerr.InvalidTimestamp, func(int, *kmsg.ProduceResponseTopicPartition) {})
	rs := []*kgo.Record{record(0, "unset"), record(1, "past"), record(2, "future")}
	rs[1].Timestamp = time.Now().Add(-2 * time.Hour)
	rs[2].Timestamp = time.Now().Add(2 * time.Hour)

	refused := refusedOf(t, b.producer(0).Produce(b.Ctx, slices.Values(rs), false))
	require.Len(t, refused, 3)
	for value, err := range refused {
		require.ErrorIs(t, err, kerr.InvalidTimestamp, value)
		require.Equal(t, value == "unset", strings.Contains(err.Error(), "this member's clock"), err)
	}
}

// Older brokers, and some that are not Kafka, do not name the invalid record.
func TestRecordsThatTheLeaderDoesNotNameAreFoundSingly(t *testing.T) {
	b := newFixture(t, 2)
	rs := []*kgo.Record{record(0, "a"), record(0, "b"), record(1, "c")}
	b.rejectAll(kerr.InvalidRecord, func(n int, p *kmsg.ProduceResponseTopicPartition) {
		p.ErrorMessage = new(fmt.Sprint("one of ", n))
	})
	errs := b.producer(0).Produce(b.Ctx, slices.Values(rs[:2]), false)
	require.Len(t, errs, 1)
	require.ErrorIs(t, errs[0], ErrBatchRejected)
	require.NotErrorIs(t, errs[0], kerr.InvalidRecord, "no record is refused yet")
	require.ErrorContains(t, errs[0], "one of 2")
	refused := refusedOf(t, b.producer(0).Produce(b.Ctx, slices.Values(rs), true))
	require.Len(t, refused, 3)
	require.ErrorIs(t, refused["a"], kerr.InvalidRecord)
	require.ErrorContains(t, refused["b"], "one of 1")
}

func TestInvalidTopicRefusesEachRecord(t *testing.T) {
	b := newFixture(t, 2)
	b.rejectAll(kerr.InvalidTopicException, func(int, *kmsg.ProduceResponseTopicPartition) {})
	require.Len(t, refusedOf(t, b.producer(0).Produce(b.Ctx, slices.Values([]*kgo.Record{record(0, "a"), record(0, "b")}), false)), 2)
}

func TestOutOfRangePartitionRefusesTheRecord(t *testing.T) {
	b := newFixture(t, 2)
	rs := []*kgo.Record{record(0, "a"), record(partitions, "b"), record(0, "c"), record(-1, "d")}
	refused := refusedOf(t, b.producer(0).Produce(b.Ctx, slices.Values(rs), false))
	require.Len(t, refused, 2)
	require.ErrorContains(t, refused["b"], "index 5, out of range for the 5 partitions")
	require.Contains(t, refused, "d")
}

// The producer waits for an ACL to propagate, and names it if it stays missing. The first request to be rejected
// depends on the ACL and on transaction.version.
func TestMissingACLIsWaitedFor(t *testing.T) {
	for _, c := range []struct {
		key     kmsg.Key
		version int16
	}{{kmsg.Metadata, 2}, {kmsg.Produce, 2}, {kmsg.AddPartitionsToTxn, 1}} {
		t.Run(c.key.Name(), func(t *testing.T) {
			b := newFixture(t, c.version)
			require.NoError(t, b.CreateTopic("open", 1, nil))
			rs := []*kgo.Record{{Topic: "open"}, record(0, "a")}
			// attempts retries until Produce succeeds or returns a TopicError.
			attempts := func() (errs []error) {
				for {
					errs = b.producer(0).Produce(b.Ctx, slices.Values(rs), false)
					if len(errs) == 0 || errors.As(errors.Join(errs...), new(*TopicError)) {
						return errs
					}
					require.NotErrorIs(t, errors.Join(errs...), kerr.TopicAuthorizationFailed, "the error is not final yet")
					time.Sleep(10 * time.Millisecond)
				}
			}
			late := b.Fault(kfake.Fault{Keys: []kmsg.Key{c.key}, Topic: "out", Err: kerr.TopicAuthorizationFailed, Count: 3})
			require.Empty(t, attempts())
			require.Equal(t, 3, late.Hits())

			b.Topics = wire.NewLeaderCache(b.Client(), time.Minute, "")
			never := b.Fault(kfake.Fault{Keys: []kmsg.Key{c.key}, Topic: "out", Err: kerr.TopicAuthorizationFailed, Count: -1})
			start := time.Now()
			var denied *TopicError
			require.ErrorAs(t, errors.Join(attempts()...), &denied)
			require.Equal(t, "out", denied.Topic)
			require.ErrorIs(t, denied, kerr.TopicAuthorizationFailed)
			require.ErrorContains(t, denied, "grant this client's principal the Write")
			require.GreaterOrEqual(t, time.Since(start), time.Second, "four times 250 ms")

			before := never.Hits()
			attempts()
			require.LessOrEqual(t, never.Hits(), before+2, "the producer does not wait a second time")
			never.Remove()
			require.Empty(t, attempts())
		})
	}
}
