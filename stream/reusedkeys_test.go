package stream_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
)

const reusedKeyWarning = "a deletion has removed another row than it names"

// sendKeyChanges writes Debezium's records for five rows, and for one transaction that changes their keys. Each move has the old
// key, the new key and the number in the row's name.
func (s *site) sendKeyChanges(moves [][3]int) {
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
	s.produceAll(records...)
}

func TestADeletionAfterItsKeyWasReusedIsReportedAndUnusedKeysAvoidIt(t *testing.T) {
	copyRows := func(teams stream.Table[int, team]) { teams.ToTopic("out") }
	joinRows := func(teams stream.Table[int, team]) {
		stream.JoinTables("join", teams, teams,
			func(key int, _ team) (int, bool) { return key, true },
			func(left team, _ *team) (team, bool) { return left, true }).ToTopic("out")
	}

	var shift, detour, back [][3]int
	for key := 1; key <= 5; key++ {
		shift = append(shift, [3]int{key, key + 1, key})
		detour = append(detour, [3]int{key, key + 100, key})
		back = append(back, [3]int{key + 100, key + 1, key})
	}

	warnings := func(read func(stream.Table[int, team]), moves [][3]int) (count int) {
		atSite(t, 2, func(s *site) {
			s.sendKeyChanges(moves)
			j := stream.NewJob("j", stream.Config{Bounded: true})
			read(stream.FromTable(j, "visits", debezium.Table[int, team]()))
			require.NoError(s, s.start(j).wait())
			count = strings.Count(s.logged(), reusedKeyWarning)
		})
		return count
	}

	require.Equal(t, 1, warnings(copyRows, shift))
	require.Equal(t, 2, warnings(joinRows, shift), "each side has its own reader")
	require.Zero(t, warnings(copyRows, append(detour, back...)))
}

func TestAnInfiniteDateInTheKeyOfASnapshotIsReportedOnce(t *testing.T) {
	type period struct{ ID, Until int64 }
	for until, want := range map[string]int{"-622191234": 1, "-625821272": 1, "-2147472692": 0, "-6221912340": 0, "2932896": 0} {
		atSite(t, 1, func(s *site) {
			for id := range 2 {
				key := fmt.Appendf(nil, `{"id":%d,"until":%s}`, id, until)
				s.produceAll(&kgo.Record{Topic: "visits", Key: key, Value: key})
			}

			j := stream.NewJob("j", stream.Config{Bounded: true})
			stream.FromTable(j, "visits", debezium.Table[period, period]()).ToTopic("out")
			require.NoError(s, s.start(j).wait())
			require.Equal(s, want, strings.Count(s.logged(), "an infinite date from Debezium's snapshot"), until)
		})
	}
}
