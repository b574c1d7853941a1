package tables

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

const reusedKeyError = "the deletion names another row than its key has"

// sendKeyChanges writes Debezium's records for five rows, and for one transaction that changes their keys. Each move has the old
// key, the new key and the number in the row's name.
func sendKeyChanges(s *streamtest.Cluster, moves [][3]int) {
	var records []*kgo.Record
	add := func(key int, value []byte) {
		records = append(records, &kgo.Record{Topic: "visits", Partition: int32(key) % s.Partitions, Key: fmt.Appendf(nil, `{"id":%d}`, key), Value: value})
	}

	for key := 1; key <= 5; key++ {
		add(key, fmt.Appendf(nil, `{"before":null,"after":{"id":%d,"name":"n%[1]d"},"source":{"txId":1,"lsn":1},"op":"r"}`, key))
	}
	for i, move := range moves {
		from, to, name := move[0], move[1], move[2]
		source := fmt.Sprintf(`"source":{"txId":2,"lsn":%d}`, 10+i)
		add(from, fmt.Appendf(nil, `{"before":{"id":%d,"name":"n%d"},"after":null,%s,"op":"d"}`, from, name, source))
		add(from, nil)
		add(to, fmt.Appendf(nil, `{"before":null,"after":{"id":%d,"name":"n%d"},%s,"op":"c"}`, to, name, source))
	}
	s.ProduceAll(records...)
}

func TestADeletionAfterItsKeyWasReusedIsABadRecordAndUnusedKeysAvoidIt(t *testing.T) {
	copyRows := func(teams stream.Table[int, streamtest.Team]) { teams.ToTopic("out") }
	joinRows := func(teams stream.Table[int, streamtest.Team]) {
		stream.JoinTables("join", teams, teams,
			func(key int, _ streamtest.Team) (int, bool) { return key, true },
			func(left streamtest.Team, _ *streamtest.Team) (streamtest.Team, bool) { return left, true }).ToTopic("out")
	}

	var shift, detour, back [][3]int
	for key := 1; key <= 5; key++ {
		shift = append(shift, [3]int{key, key + 1, key})
		detour = append(detour, [3]int{key, key + 100, key})
		back = append(back, [3]int{key + 100, key + 1, key})
	}

	// run returns the number of dead letters, and the job's error.
	run := func(read func(stream.Table[int, streamtest.Team]), moves [][3]int, hasDeadLetters bool) (letters int, err error) {
		streamtest.Run(t, 2, func(s *streamtest.Cluster) {
			sendKeyChanges(s, moves)
			j := stream.NewJob("j", stream.Config{Bounded: true, DeadLetters: hasDeadLetters})
			read(stream.FromTable(j, "visits", debezium.Table[int, streamtest.Team]()))
			err = s.StartJob(j).Wait()

			for partition := range int32(s.PartitionCounts()["j.dead-letters"]) {
				for _, letter := range s.Read("j.dead-letters", partition) {
					require.Contains(s, streamtest.HeaderOf(letter, "kafka_dlt-exception-message"), reusedKeyError)
					letters++
				}
			}
		})
		return letters, err
	}

	// Each side of the join has its own reader.
	for readers, read := range map[int]func(stream.Table[int, streamtest.Team]){1: copyRows, 2: joinRows} {
		_, err := run(read, shift, false)
		require.ErrorContains(t, err, reusedKeyError)
		require.ErrorContains(t, err, "set Config.DeadLetters")

		letters, err := run(read, shift, true)
		require.NoError(t, err)
		require.Equal(t, readers, letters)
	}

	_, err := run(copyRows, append(detour, back...), false)
	require.NoError(t, err)
}

func TestAnInfiniteDateInTheKeyOfASnapshotIsReportedOnce(t *testing.T) {
	type period struct{ ID, Until int64 }
	for until, want := range map[string]int{"-622191234": 1, "-625821272": 1, "-2147472692": 0, "-6221912340": 0, "2932896": 0} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			for id := range 2 {
				key := fmt.Appendf(nil, `{"id":%d,"until":%s}`, id, until)
				s.ProduceAll(&kgo.Record{Topic: "visits", Key: key, Value: key})
			}

			j := stream.NewJob("j", stream.Config{Bounded: true})
			stream.FromTable(j, "visits", debezium.Table[period, period]()).ToTopic("out")
			require.NoError(s, s.StartJob(j).Wait())
			require.Equal(s, want, strings.Count(s.Logged(), "an infinite date from Debezium's snapshot"), until)
		})
	}
}
