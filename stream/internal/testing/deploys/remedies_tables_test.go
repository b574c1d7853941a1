package deploys

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests follow the advice for a changed table literally, and require the right rows afterwards.

// putRows writes records to "visits" that are given as KEY=VALUE, or as KEY for a tombstone. The values are not quoted.
func putRows(s *streamtest.Cluster, changes ...string) {
	time.Sleep(time.Millisecond)
	for _, change := range changes {
		key, value, isPresent := strings.Cut(change, "=")
		record := &kgo.Record{Topic: "visits", Key: []byte(key)}
		if isPresent {
			record.Value = []byte(value)
		}
		s.ProduceAll(record)
	}
}

// joinedSumJob writes the sum of the rows in "visits" under the key "all". It first converts each row in a join.
func joinedSumJob[V, R any](topic stream.TableTopic[string, V], convert func(V) R, amount func(R) int) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	joined := stream.JoinTables("join", stream.FromTable(j, "visits", topic), streamtest.WordTableOf(j, "clicks"),
		func(key string, _ V) (string, bool) { return key, true },
		func(row V, _ *string) (R, bool) { return convert(row), true })
	stream.Regroup("sum", joined,
		func(string, R) (string, bool) { return "all", true },
		func(sum int, row R, sign int) int { return sum + sign*amount(row) }).ToTopic("out")
	return j
}

// amountsJob is a joinedSumJob whose join keeps only the amounts.
func amountsJob[V any](topic stream.TableTopic[string, V], amount func(V) int) *stream.Job {
	return joinedSumJob(topic, amount, func(n int) int { return n })
}

// pairsJob is a joinedSumJob whose join keeps the whole rows.
func pairsJob[V any](topic stream.TableTopic[string, V], amount func(V) int) *stream.Job {
	type pair = stream.Pair[V, string]
	return joinedSumJob(topic, func(row V) pair { return pair{Left: &row} }, func(p pair) int { return amount(*p.Left) })
}

func unchanged(data []byte) ([]byte, error) { return data, nil }

type (
	renamedAmount struct{ Total int }
	numberAmount  struct{ N json.Number }
	eitherAmount  struct{ Total int } // it also reads a PlainAmount
)

func (a renamedAmount) get() int { return a.Total }

func (a eitherAmount) get() int { return a.Total }

func (a numberAmount) get() int {
	n, _ := a.N.Float64()
	return int(n)
}

func (a *eitherAmount) UnmarshalJSON(data []byte) error {
	var both struct{ N, Total int }
	err := json.Unmarshal(data, &both)
	a.Total = cmp.Or(both.Total, both.N)
	return err
}

func TestNewestWinsIsRefusedUntilTheTypeReadsEachFormOfItsTopic(t *testing.T) {
	tier.Long(t)
	rename := func(data []byte) ([]byte, error) {
		return bytes.Replace(data, []byte(`"N"`), []byte(`"Total"`), 1), nil
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		putRows(s, `k={"N":1}`, `m={"N":2}`)
		s.RunUntilRows(amountsJob(stream.TableTopic[string, streamtest.PlainAmount]{}, amountOf), streamtest.SumOf(3))

		putRows(s, `m={"Total":20}`)
		upgrading := stream.TableTopic[string, renamedAmount]{Codec: flow.JSON[renamedAmount](2, rename), NewestWins: true}
		s.RequireRefusal(amountsJob(upgrading, renamedAmount.get), "an UnmarshalJSON that reads every form")

		either := stream.TableTopic[string, eitherAmount]{Codec: flow.JSON[eitherAmount](3, rename, unchanged), NewestWins: true}
		s.RunUntilRows(amountsJob(either, eitherAmount.get), streamtest.SumOf(21))
		require.NotContains(s, s.Logged(), "never deletes")
	})
}

func TestAnIntegerBecomesAJSONNumberWithoutAnUpgrade(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		integers := pairsJob(stream.TableTopic[string, streamtest.PlainAmount]{}, amountOf)
		putRows(s, `k={"N":1}`, `m={"N":2}`)
		s.RunUntilRows(integers, streamtest.SumOf(3))

		putRows(s, `m={"N":"20"}`)
		require.ErrorContains(s, s.StartJob(integers).Wait(), "read it as a json.Number")
		s.RunUntilRows(pairsJob(stream.TableTopic[string, numberAmount]{}, numberAmount.get), streamtest.SumOf(21))

		s.RequireRefusal(pairsJob(stream.TableTopic[string, streamtest.TextAmount]{}, func(streamtest.TextAmount) int { return 0 }), "changed from number to string")
	})
}

func TestTheRowTypeOfDebeziumChangesWithAnUpgrade(t *testing.T) {
	tier.Long(t)
	type first struct {
		N    int
		Note string
		At   time.Time
	}
	type second struct {
		N  int
		At string
	}
	change := func(key string, n int, note string, micros int64) string {
		const schema = `{"fields":[{"field":"at","name":"io.debezium.time.MicroTimestamp"}]}`
		return fmt.Sprintf(`%s={"schema":%s,"payload":{"n":%d,"note":%q,"at":%d}}`, key, schema, n, note, micros)
	}
	secondJob := func(topic stream.TableTopic[string, second]) *stream.Job {
		return pairsJob(topic, func(row second) int { return row.N })
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		before := pairsJob(debezium.Table[string, first](), func(row first) int { return row.N })
		putRows(s, change("k", 1, "a", 0), change("m", 2, "b", 0))
		s.RunUntilRows(before, streamtest.SumOf(3))

		putRows(s, change("m", 20, "__debezium_unavailable_value", 9223372036825200000))
		require.ErrorContains(s, s.StartJob(before).Wait(), "a newer record does not get the job past this one")

		err := s.StartJob(secondJob(debezium.Table[string, second]())).Wait()
		require.ErrorContains(s, err, "pass one more upgrade to debezium.Table")
		require.NotContains(s, err.Error(), "flow.JSON")
		require.NotContains(s, err.Error(), "raise the codec's version")

		plain := stream.TableTopic[string, second]{Codec: flow.JSON[second](2, unchanged), KeyCodec: debezium.Table[string, second]().KeyCodec}
		s.RequireRefusal(secondJob(plain), "no longer reads topic visits with debezium.Table")

		upgrading := debezium.Table[string, second](unchanged)
		s.RunUntilRows(secondJob(upgrading), streamtest.SumOf(21))

		putRows(s, "k")
		upgrading.NewestWins = true
		s.RunUntilRows(secondJob(upgrading), streamtest.SumOf(20))
	})
}

// TestRemediesForAReusedTableTopic follows the other remedies of the refusal.
func TestAChangedKeyCodecAndAReusedTableTopicAreRefused(t *testing.T) {
	job := func(step, output string, keys flow.Codec[string], removed ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{Removed: removed})
		in := stream.FromTable(j, "visits", stream.TableTopic[string, string]{KeyCodec: keys})
		stream.Regroup(step, in, func(key, _ string) (string, bool) { return key, true }, streamtest.AddLength).ToTopic(output)
		return j
	}
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic("old", 1, nil)
		putRows(s, `"k"="abc"`)
		caughtUp(s.StartJob(job("first", "old", nil))).Stop()
		require.NotContains(s, s.Logged(), "KeyCodec")

		quoted := flow.JSON[string](1)
		const refusal = `the KeyCodec of topic visits changed from the default to json, but its earlier rows would keep their old keys; undo the change, ` +
			`or give this step and all later ones new names and list the old names in Config.Removed: ["first"], with new topics instead of ["old"]`
		s.RequireRefusal(job("first", "old", quoted), refusal)
		s.ExpireOffsets("j.first-table")
		s.RequireRefusal(job("first", "old", quoted), refusal)

		s.RequireRefusal(job("second", "old", quoted, "first"), `step "second" would begin to write its table to topic old`)
		s.RunUntilRows(job("second", "out", quoted, "first"), map[string]string{"k": "3"})
	})
}

func keyedSum(config stream.Config, topic stream.TableTopic[string, string]) *stream.Job {
	j := stream.NewJob("j", config)
	stream.Regroup("sum", stream.FromTable(j, "visits", topic), streamtest.ByInitial, streamtest.AddLength).ToTopic("out")
	return j
}

func TestNewestWinsDoesNotHideAChangedKeyCodec(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		putRows(s, `"k"="abc"`)
		caughtUp(s.StartJob(keyedSum(stream.Config{}, stream.TableTopic[string, string]{}))).Stop()

		changed := stream.TableTopic[string, string]{KeyCodec: flow.JSON[string](1), NewestWins: true}
		s.RequireRefusal(keyedSum(stream.Config{}, changed), "the KeyCodec of topic visits changed")
	})
}

func TestAKeyCodecThatHasReadNoRowCanBeCorrected(t *testing.T) {
	wrong := stream.TableTopic[string, string]{KeyCodec: flow.JSON[string](1)}
	for _, config := range []stream.Config{{}, {DeadLetters: true}} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.ChangeTable(0, "k=abc")
			m := s.StartJob(keyedSum(config, wrong))
			if config.DeadLetters {
				caughtUp(m).Stop()
			} else {
				require.ErrorContains(s, m.Wait(), "set TableTopic.KeyCodec")
			}

			s.RunUntilRows(keyedSum(config, stream.TableTopic[string, string]{}), map[string]string{"a": "3"})
		})
	}
}

func TestAChangedKeyCodecWaitsForTheOldMembers(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.StartJob(keyedSum(stream.Config{}, stream.TableTopic[string, string]{})).AwaitReady()
		m := s.StartJob(keyedSum(stream.Config{}, stream.TableTopic[string, string]{KeyCodec: flow.JSON[string](1)}))
		s.Await("the wait for the old member", func() bool { return strings.Contains(m.Health().Starting, "still has members") })

		putRows(s, `"k"="abc"`)
		require.ErrorContains(s, m.Wait(), "the KeyCodec of topic visits changed")
	})
}

// sumAmountsOf returns a job whose only operation has the given name.
func sumAmountsOf[V any](step, output string, codec flow.Codec[V], amount func(V) int, removed ...string) *stream.Job {
	j := stream.NewJob("j", stream.Config{Removed: removed})
	in := stream.FromTable(j, "visits", stream.TableTopic[string, V]{Codec: codec})
	stream.Regroup(step, in, func(string, V) (string, bool) { return "all", true },
		func(sum int, row V, sign int) int { return sum + sign*amount(row) }).ToTopic(output)
	return j
}

func TestANewReaderOfATableWithUpgradesIsRefusedIfItsTopicHasRecords(t *testing.T) {
	tier.Long(t)
	rename := func(data []byte) ([]byte, error) {
		return bytes.Replace(data, []byte(`"N"`), []byte(`"Total"`), 1), nil
	}
	upgrading := flow.JSON[renamedAmount](2, rename)

	t.Run("with records", func(t *testing.T) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.CreateTopic("old", 1, nil)
			putRows(s, `k={"N":5000}`, `m={"N":2}`)
			caughtUp(s.StartJob(sumAmountsOf("first", "old", nil, amountOf))).Stop()
			putRows(s, `m={"Total":7}`)
			caughtUp(s.StartJob(sumAmountsOf("first", "old", upgrading, renamedAmount.get))).Stop()
			require.Equal(s, streamtest.SumOf(5007), s.RowsOf("old"))

			replaced := sumAmountsOf("second", "out", upgrading, renamedAmount.get, "first")
			s.RequireRefusal(replaced, "older records would skip the codec's upgrades")
			s.RequireRefusal(replaced, "an UnmarshalJSON that reads every form")

			either := flow.JSON[eitherAmount](3, rename, unchanged)
			s.RunUntilRows(sumAmountsOf("second", "out", either, eitherAmount.get, "first"), streamtest.SumOf(5007))
		})
	})

	t.Run("without records", func(t *testing.T) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.CreateTopic("old", 1, nil)
			s.StartJob(sumAmountsOf("first", "old", upgrading, renamedAmount.get)).AwaitReady().Stop()
			s.StartJob(sumAmountsOf("second", "out", upgrading, renamedAmount.get, "first")).AwaitReady().Stop()
		})
	})
}
