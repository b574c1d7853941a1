package stream_test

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
)

// These tests follow the advice for a changed table literally, and require the right rows afterwards.

// putRows writes records to "visits" that are given as KEY=VALUE, or as KEY for a tombstone. The values are not quoted.
func (s *site) putRows(changes ...string) {
	time.Sleep(time.Millisecond)
	for _, change := range changes {
		key, value, isPresent := strings.Cut(change, "=")
		record := &kgo.Record{Topic: "visits", Key: []byte(key)}
		if isPresent {
			record.Value = []byte(value)
		}
		s.produceAll(record)
	}
}

// reaches runs a job until the topic "out" has these rows.
func (s *site) reaches(j *stream.Job, want map[string]string) {
	s.Helper()
	m := s.start(j).ready()
	s.expectRows(want)
	m.stop()
}

// joinedSumJob writes the sum of the rows in "visits" under the key "all". It first converts each row in a join.
func joinedSumJob[V, R any](topic stream.TableTopic[string, V], convert func(V) R, amount func(R) int) *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	joined := stream.JoinTables("join", stream.FromTable(j, "visits", topic), wordTableOf(j, "clicks"),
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

func sumOf(n int) map[string]string { return map[string]string{"all": fmt.Sprint(n)} }

func unchanged(data []byte) ([]byte, error) { return data, nil }

type (
	renamedAmount struct{ Total int }
	numberAmount  struct{ N json.Number }
	eitherAmount  struct{ Total int } // it also reads a plainAmount
)

func (a renamedAmount) get() int { return a.Total }
func (a eitherAmount) get() int  { return a.Total }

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
	atSite(t, 1, func(s *site) {
		s.putRows(`k={"N":1}`, `m={"N":2}`)
		s.reaches(amountsJob(stream.TableTopic[string, plainAmount]{}, plainAmount.get), sumOf(3))

		s.putRows(`m={"Total":20}`)
		upgrading := stream.TableTopic[string, renamedAmount]{Codec: flow.JSON[renamedAmount](2, rename), NewestWins: true}
		s.refuses(amountsJob(upgrading, renamedAmount.get), "an UnmarshalJSON that reads every form")

		either := stream.TableTopic[string, eitherAmount]{Codec: flow.JSON[eitherAmount](3, rename, unchanged), NewestWins: true}
		s.reaches(amountsJob(either, eitherAmount.get), sumOf(21))
		require.NotContains(s, s.logged(), "never deletes")
	})
}

func TestAnIntegerBecomesAJSONNumberWithoutAnUpgrade(t *testing.T) {
	tier.Long(t)
	atSite(t, 1, func(s *site) {
		integers := pairsJob(stream.TableTopic[string, plainAmount]{}, plainAmount.get)
		s.putRows(`k={"N":1}`, `m={"N":2}`)
		s.reaches(integers, sumOf(3))

		s.putRows(`m={"N":"20"}`)
		require.ErrorContains(s, s.start(integers).wait(), "read it as a json.Number")
		s.reaches(pairsJob(stream.TableTopic[string, numberAmount]{}, numberAmount.get), sumOf(21))

		s.refuses(pairsJob(stream.TableTopic[string, textAmount]{}, func(textAmount) int { return 0 }), "changed from number to string")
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

	atSite(t, 1, func(s *site) {
		before := pairsJob(debezium.Table[string, first](), func(row first) int { return row.N })
		s.putRows(change("k", 1, "a", 0), change("m", 2, "b", 0))
		s.reaches(before, sumOf(3))

		s.putRows(change("m", 20, "__debezium_unavailable_value", 9223372036825200000))
		require.ErrorContains(s, s.start(before).wait(), "a newer record does not get the job past this one")

		err := s.start(secondJob(debezium.Table[string, second]())).wait()
		require.ErrorContains(s, err, "pass one more upgrade to debezium.Table")
		require.NotContains(s, err.Error(), "flow.JSON")
		require.NotContains(s, err.Error(), "raise the codec's version")

		plain := stream.TableTopic[string, second]{Codec: flow.JSON[second](2, unchanged), KeyCodec: debezium.Table[string, second]().KeyCodec}
		s.refuses(secondJob(plain), "no longer reads topic visits with debezium.Table")

		upgrading := debezium.Table[string, second](unchanged)
		s.reaches(secondJob(upgrading), sumOf(21))

		s.putRows("k")
		upgrading.NewestWins = true
		s.reaches(secondJob(upgrading), sumOf(20))
	})
}

// TestRemediesForAReusedTableTopic follows the other remedies of the refusal.
func TestAChangedKeyCodecIsReportedAndAReusedTableTopicIsRefused(t *testing.T) {
	job := func(step, output string, keys flow.Codec[string], removed ...string) *stream.Job {
		j := stream.NewJob("j", stream.Config{Removed: removed})
		in := stream.FromTable(j, "visits", stream.TableTopic[string, string]{KeyCodec: keys})
		stream.Regroup(step, in, func(key, _ string) (string, bool) { return key, true }, addLength).ToTopic(output)
		return j
	}
	atSite(t, 1, func(s *site) {
		s.CreateTopic("old", 1, nil)
		s.putRows(`"k"="abc"`)
		s.start(job("first", "old", nil)).caughtUp().stop()
		require.NotContains(s, s.logged(), "KeyCodec")

		quoted := flow.JSON[string](1)
		s.start(job("first", "old", quoted)).ready().stop()
		require.Regexp(s, `KeyCodec has changed.*Config.Removed: \[\\"first\\"\], with new topics instead of \[\\"old\\"\]`, s.logged())

		s.refuses(job("second", "old", quoted, "first"), `step "second" would begin to write its table to topic old`)
		s.reaches(job("second", "out", quoted, "first"), map[string]string{"k": "3"})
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
		atSite(t, 1, func(s *site) {
			s.CreateTopic("old", 1, nil)
			s.putRows(`k={"N":5000}`, `m={"N":2}`)
			s.start(sumAmountsOf("first", "old", nil, plainAmount.get)).caughtUp().stop()
			s.putRows(`m={"Total":7}`)
			s.start(sumAmountsOf("first", "old", upgrading, renamedAmount.get)).caughtUp().stop()
			require.Equal(s, sumOf(5007), s.rowsOf("old"))

			replaced := sumAmountsOf("second", "out", upgrading, renamedAmount.get, "first")
			s.refuses(replaced, "older records would skip the codec's upgrades")
			s.refuses(replaced, "an UnmarshalJSON that reads every form")

			either := flow.JSON[eitherAmount](3, rename, unchanged)
			s.reaches(sumAmountsOf("second", "out", either, eitherAmount.get, "first"), sumOf(5007))
		})
	})

	t.Run("without records", func(t *testing.T) {
		atSite(t, 1, func(s *site) {
			s.CreateTopic("old", 1, nil)
			s.start(sumAmountsOf("first", "old", upgrading, renamedAmount.get)).ready().stop()
			s.start(sumAmountsOf("second", "out", upgrading, renamedAmount.get, "first")).ready().stop()
		})
	})
}
