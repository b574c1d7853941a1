package blackbox

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func setMaxMessageBytes(w *kit.Env, topic, limit string) {
	_, err := kadm.NewClient(w.Admin).AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &limit}}, topic)
	require.NoError(w, err)
}

func TestSubmitFollowsARaisedTopicLimit(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, map[string]string{"max.message.bytes": "2000"})
		w.Produce(0, "k")
		s := newSubmitter(w)
		r := s.take(1)[0]
		b := s.next(r, &kgo.Record{Topic: "receipts"}, &kgo.Record{Topic: "receipts", Value: incompressible(5000)})
		mark := s.network.Mark()
		for range 3 {
			var refused *persistence.RefusedError
			require.ErrorAs(t, s.Submit(r, b), &refused)
			require.Equal(t, 1, refused.Records[0].Output)
			require.ErrorContains(t, refused, "max.message.bytes is 2000")
		}
		require.Equal(t, 1, s.network.Count(mark, kmsg.DescribeConfigs))

		setMaxMessageBytes(w, "receipts", "6000")
		time.Sleep(time.Second) // in virtual time; a cached limit may reject records for this long
		require.NoError(t, s.Submit(r, b))
		require.NoError(t, s.Close(w.Ctx))
		require.Len(t, w.Read("receipts", 0), 2)
	})
}

func TestSubmitLeavesTheSizeToTheBrokerIfTheLimitIsUnknown(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		w.CreateTopic("receipts", 1, nil)
		w.Produce(0, "k", "k", "k")
		s := newSubmitter(w)
		records := s.take(3)
		s.state(records[0])
		s.network.All(kmsg.DescribeConfigs, kit.LoseRequest)
		began := time.Now()
		for _, r := range records {
			require.NoError(t, s.Submit(r, s.next(r, &kgo.Record{Topic: "receipts", Value: incompressible(5000)})))
		}
		require.LessOrEqual(t, time.Since(began), 2*time.Second)
		require.NoError(t, s.Close(w.Ctx))
		require.Len(t, w.Read("receipts", 0), 3)
	})
}

// A state that grows slowly first exceeds the limit by less than the library's headers.
func TestTheLargestSnapshotThatSubmitAcceptsCommits(t *testing.T) {
	pollTest(t, func(t *testing.T, w *kit.Env) {
		setMaxMessageBytes(w, w.State, "2000")
		w.Produce(0, "k")
		s := newSubmitter(w)
		r := s.take(1)[0]
		value := incompressible(2000)
		for errors.Is(s.Submit(r, persistence.Batch{Snapshots: []persistence.Snapshot{s.state(r).Update(r, value)}}), persistence.ErrRecordTooLarge) {
			value = value[1:]
		}
		require.NoError(t, s.Close(w.Ctx))
		require.Equal(t, map[string]string{"k": string(value)}, w.Values(0))
		require.Greater(t, len(value), 1700)
	})
}
