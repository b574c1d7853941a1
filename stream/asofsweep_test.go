package stream_test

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
)

// stockJob pairs "visits" with the rows in "clicks", of which "-" is a deletion. A further step takes the pairs.
func stockJob(config stream.Config) *stream.Job {
	j := stream.NewJob("j", config)
	pairs := stream.AsOf("stock", stream.ByRecordKey(wordsOf(j, "visits", 0)), stream.ByRecordKey(wordsOf(j, "clicks", 0)), endsInMinus)
	stream.Fold("copy", stream.ByRecordKey(pairs), func(k *wordKey, e stream.Event[stream.Pair[string, string]]) error {
		k.Emit(fmt.Sprint(k.Key, " ", e.Value.Right != nil))
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	return j
}

// sendRow writes a row of stockJob at a minute after the epoch.
func (s *site) sendRow(minute int, key, value string) {
	s.produceAll(&kgo.Record{Topic: "clicks", Key: []byte(key), Value: fmt.Appendf(nil, "%q", value), Timestamp: s.epoch.Add(time.Duration(minute) * time.Minute)})
}

func TestAnAsOfForgetsADeletionAfterADay(t *testing.T) {
	tier.Long(t)
	for name, config := range map[string]stream.Config{
		"in memory":   {Format: 2},
		"local store": withLocalStores(stream.Config{Format: 1, DeadLetters: true}, true),
	} {
		t.Run(name, func(t *testing.T) {
			atSite(t, 1, func(s *site) {
				passTime := func(minute int) { // the visit itself waits for the next call
					s.sendRow(minute, "next", "a")
					s.send("visits", 0, minute, "next")
				}

				s.epoch = s.epoch.Add(-48 * time.Hour)
				s.sendRow(0, "kept", "a")
				s.sendRow(1, "old", "-")
				s.sendRow(1, "waits", "-")
				s.sendRow(2, "back", "-")
				s.sendRow(3, "back", "a")
				s.sendRow(minutesPerDay, "recent", "-")
				s.send("visits", 0, minutesPerDay+30, "kept")
				passTime(minutesPerDay + 60)
				s.sendRow(minutesPerDay+70, "waits", "a") // it is not due when its key's deletion ends

				// The deletions are in the state before the member that forgets them starts, as after an upgrade.
				first := s.start(stockJob(config))
				s.expect("kept true")
				first.stop()
				require.Contains(s, s.keysWithState("stock"), "old")

				s.start(stockJob(config)).ready()
				time.Sleep(10 * time.Minute) // until the first tick
				s.await("the end of a deletion", func() bool { return !strings.Contains(s.keysWithState("stock"), "old") })
				require.NotContains(s, s.logged(), "remembered deletions")

				// A remembered deletion makes earlier records late. Other keys take those of any age.
				s.sendRow(5, "recent", "a")
				s.sendRow(5, "unsorted", "a")
				s.send("visits", 0, 5, "recent", "unknown")
				s.send("visits", 0, minutesPerDay+90, "back", "old", "recent", "unsorted", "waits")
				passTime(minutesPerDay + 120)
				s.expect("kept true", "next true", "unknown false", "back true", "old false", "recent false", "unsorted true", "waits true")
				require.Len(s, s.awaitRecords("j.late", 2), 2)
				require.Equal(s, 1, strings.Count(s.logged(), "remembered deletions"))
			})
		})
	}
}

func TestAnAsOfRefusesAReplayedRowThatAForgottenDeletionMayFollow(t *testing.T) {
	d := driverOf(t, stockJob(stream.Config{}))
	require.NoError(t, d.AdvanceTo(second(2*minutesPerDay*60)))

	replay := func(key string, at int) *kgo.Record {
		return &kgo.Record{Topic: "clicks", Key: []byte(key), Value: fmt.Appendf(nil, "%q", key), Timestamp: second(at),
			Headers: []kgo.RecordHeader{{Key: format.StreamRedrive, Value: []byte("j.source-clicks,j.stock")}}}
	}
	require.NoError(t, d.SendRecords(replay("old", 0), replay("recent", 2*minutesPerDay*60-3600)))
	require.NoError(t, d.EndInput())
	require.Equal(t, []string{"stock old"}, missedBy(d.Late()))
}
