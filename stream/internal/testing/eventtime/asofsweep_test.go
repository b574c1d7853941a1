package eventtime

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// stockJob pairs "visits" with the rows in "clicks", of which "-" is a deletion. A further step takes the pairs.
func stockJob(config stream.Config) *stream.Job {
	j := stream.NewJob("j", config)
	pairs := stream.AsOf("stock", stream.ByRecordKey(streamtest.WordsOf(j, "visits", 0)), stream.ByRecordKey(streamtest.WordsOf(j, "clicks", 0)), streamtest.EndsInMinus)
	stream.Fold("copy", stream.ByRecordKey(pairs), func(k *streamtest.WordKey, e stream.Event[stream.Pair[string, string]]) error {
		k.Emit(fmt.Sprint(k.Key, " ", e.Value.Right != nil))
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	return j
}

// sendRow writes a row of stockJob at a minute after the epoch.
func sendRow(s *streamtest.Cluster, minute int, key, value string) {
	s.ProduceAll(&kgo.Record{Topic: "clicks", Key: []byte(key), Value: fmt.Appendf(nil, "%q", value), Timestamp: s.Epoch.Add(time.Duration(minute) * time.Minute)})
}

func TestAnAsOfForgetsADeletionAfterADay(t *testing.T) {
	tier.Long(t)
	for name, config := range map[string]stream.Config{
		"in memory":   {},
		"local store": streamtest.WithLocalStores(stream.Config{DeadLetters: true}, true),
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				passTime := func(minute int) { // the visit itself waits for the next call
					sendRow(s, minute, "next", "a")
					s.Send("visits", 0, minute, "next")
				}

				s.Epoch = s.Epoch.Add(-48 * time.Hour)
				sendRow(s, 0, "kept", "a")
				sendRow(s, 1, "old", "-")
				sendRow(s, 1, "waits", "-")
				sendRow(s, 2, "back", "-")
				sendRow(s, 3, "back", "a")
				sendRow(s, streamtest.MinutesPerDay, "recent", "-")
				s.Send("visits", 0, streamtest.MinutesPerDay+30, "kept")
				passTime(streamtest.MinutesPerDay + 60)
				sendRow(s, streamtest.MinutesPerDay+70, "waits", "a") // it is not due when its key's deletion ends

				// The deletions are in the state before the member that forgets them starts, as after an upgrade.
				first := s.StartJob(stockJob(config))
				s.Expect("kept true")
				first.Stop()
				require.Contains(s, s.KeysWithState("stock"), "old")

				s.StartJob(stockJob(config)).AwaitReady()
				time.Sleep(10 * time.Minute) // until the first tick
				s.Await("the end of a deletion", func() bool { return !strings.Contains(s.KeysWithState("stock"), "old") })
				require.NotContains(s, s.Logged(), "remembered deletions")

				// A remembered deletion makes earlier records late. Other keys take those of any age.
				sendRow(s, 5, "recent", "a")
				sendRow(s, 5, "unsorted", "a")
				s.Send("visits", 0, 5, "recent", "unknown")
				s.Send("visits", 0, streamtest.MinutesPerDay+90, "back", "old", "recent", "unsorted", "waits")
				passTime(streamtest.MinutesPerDay + 120)
				s.Expect("kept true", "next true", "unknown false", "back true", "old false", "recent false", "unsorted true", "waits true")
				require.Len(s, s.AwaitRecords("j.late", 2), 2)
				require.Equal(s, 1, strings.Count(s.Logged(), "remembered deletions"))
			})
		})
	}
}

func TestAnAsOfRefusesAReplayedRowThatAForgottenDeletionMayFollow(t *testing.T) {
	d := streamtest.DriverOf(t, stockJob(stream.Config{}))
	require.NoError(t, d.AdvanceTo(streamtest.Second(2*streamtest.MinutesPerDay*60)))

	replay := func(key string, at int) *kgo.Record {
		return &kgo.Record{Topic: "clicks", Key: []byte(key), Value: fmt.Appendf(nil, "%q", key), Timestamp: streamtest.Second(at),
			Headers: []kgo.RecordHeader{{Key: format.StreamRedrive, Value: []byte("j.source-clicks,j.stock")}}}
	}
	require.NoError(t, d.SendRecords(replay("old", 0), replay("recent", 2*streamtest.MinutesPerDay*60-3600)))
	require.NoError(t, d.EndInput())
	require.Equal(t, []string{"stock old"}, streamtest.MissedBy(d.Late()))
}
