package stream_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func recordIn(topic, key, value string) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(value)}
}

// twoSided has jobs that pair the values of "visits" with the keys of "clicks", which a codec decodes.
var twoSided = map[string]func(j *stream.Job, keys flow.Codec[string]){
	"Lookup": func(j *stream.Job, keys flow.Codec[string]) {
		stream.Lookup("s", streamtest.VisitsByValue(j), decodedClicks(j, keys)).To("out", nil, nil)
	},
	"AsOf": func(j *stream.Job, keys flow.Codec[string]) {
		stream.AsOf("s", streamtest.VisitsByValue(j), clicksByKey(j, keys), nil).To("out", nil, nil)
	},
	"Join": func(j *stream.Job, keys flow.Codec[string]) {
		stream.Join("s", streamtest.VisitsByValue(j), clicksByKey(j, keys), stream.Within{}).To("out", nil, nil)
	},
	"Both": func(j *stream.Job, keys flow.Codec[string]) {
		stream.Latest("s", stream.Both(streamtest.VisitsByValue(j), clicksByKey(j, keys)), nil).To("out", nil)
	},
	"JoinTables": func(j *stream.Job, keys flow.Codec[string]) {
		stream.JoinTables("s", streamtest.WordTableOf(j, "visits"), decodedClicks(j, keys),
			func(_, value string) (string, bool) { return value, true },
			func(value string, _ *string) (string, bool) { return value, true }).To("out", nil)
	},
}

func decodedClicks(j *stream.Job, keys flow.Codec[string]) streamtest.WordTable {
	return stream.FromTable(j, "clicks", stream.TableTopic[string, string]{KeyCodec: keys})
}

func clicksByKey(j *stream.Job, keys flow.Codec[string]) stream.Keyed[string, string] {
	return stream.ByDecodedKey(streamtest.WordsOf(j, "clicks", 0), keys)
}

func TestEachStepWithTwoSidesReportsKeysThatNeverMatch(t *testing.T) {
	for name, define := range twoSided {
		t.Run(name, func(t *testing.T) {
			misreadsOf := func(key string, codec flow.Codec[string]) []stream.Misread {
				j := stream.NewJob("j", stream.Config{})
				define(j, codec)
				d := streamtest.DriverOf(t, j)
				require.NoError(t, d.SendRecords(recordIn("clicks", key, `"row"`), recordIn("visits", "v", `"tea"`)))
				require.NoError(t, d.EndInput())
				return d.Misreads()
			}

			misreads := misreadsOf(`"tea"`, nil)
			require.Len(t, misreads, 1)
			require.Equal(t, "clicks", misreads[0].Topic)
			require.Equal(t, "Record.Key", misreads[0].Field)
			require.Regexp(t, `in step "s".*topic visits are plain text.*flow.JSON\[string\]\(1\)`, misreads[0].Problem)

			require.Empty(t, misreadsOf(`"tea"`, flow.JSON[string](1)), "with the advised codec")
			require.Empty(t, misreadsOf("rye", nil), "a miss")
		})
	}
}

func TestAMemberReportsKeysThatNeverMatch(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		twoSided["Lookup"](j, nil)
		m := s.StartJob(j).AwaitReady()

		s.ProduceAll(recordIn("clicks", `{"name":"tea"}`, `"row"`), recordIn("visits", "v", `"tea"`))
		sent := time.Now()
		s.Await("a misread", func() bool { return len(m.Health().Misreads) == 1 })
		require.Less(s, time.Since(sent), 10*time.Second)
		require.NoError(s, m.Health().Ready())
		s.Expect(`{"Left":"tea","Right":null}`)

		m.Stop()
		require.Equal(s, 1, strings.Count(s.Logged(), "keys never match"))
	})
}

type shelfKey struct {
	ShopID int
	Shelf  string
}

// shelfDrivers return a driver that decodes the keys of "in" with a codec.
var shelfDrivers = map[string]func(*testing.T, flow.Codec[shelfKey]) *stream.TestDriver{
	"FromTable": func(t *testing.T, codec flow.Codec[shelfKey]) *stream.TestDriver {
		j := stream.NewJob("j", stream.Config{})
		stream.FromTable(j, "in", stream.TableTopic[shelfKey, string]{KeyCodec: codec}).To("out", nil)
		return streamtest.DriverOf(t, j)
	},
	"ByDecodedKey": func(t *testing.T, codec flow.Codec[shelfKey]) *stream.TestDriver {
		j := stream.NewJob("j", stream.Config{})
		stream.Latest("s", stream.ByDecodedKey(streamtest.WordsOf(j, "in", 0), codec), nil).To("out", nil)
		return streamtest.DriverOf(t, j)
	},
}

func TestKeysThatMissFieldsOfTheirTypeAreReported(t *testing.T) {
	lenient := flow.JSON[shelfKey](1)
	for name, newDriver := range shelfDrivers {
		for _, c := range []struct {
			key         string
			codec       flow.Codec[shelfKey]
			field, want string
		}{
			{`{"shopID":1,"shelf":""}`, nil, "", ""},
			{`{"shopID":1,"shelf":"a","other":1}`, lenient, "", ""},
			{`{"shopID":1}`, nil, "Shelf", "read a struct{ ShopID int64 `json:\"shopID\"` }"},
			{`{"shop_id":1,"shelf":"a"}`, lenient, "", ""},
			{`{"id":1}`, lenient, "*", "none of its fields"},
		} {
			d := newDriver(t, c.codec)
			require.NoError(t, d.SendRecords(recordIn("in", c.key, `"row"`)))

			misreads := d.Misreads()
			if c.want == "" {
				require.Empty(t, misreads, name)
				continue
			}
			require.Len(t, misreads, 1, "%s: %s", name, c.key)
			require.Equal(t, "key stream_test.shelfKey."+c.field, misreads[0].Field)
			require.Contains(t, misreads[0].Problem, c.want)
		}

		wrapped := recordIn("in", `{"schema":{},"payload":{"shopID":1,"shelf":"a"}}`, `"row"`)
		require.ErrorContains(t, newDriver(t, lenient).SendRecords(wrapped), "key.converter.schemas.enable", name)
	}
}

func TestARefusedKeyNamesItsTypeOrCodec(t *testing.T) {
	for name, newDriver := range shelfDrivers {
		for key, want := range map[string]string{
			`{"id":1}`:                         "as a struct{ ID int64 `json:\"id\"` }",
			`{"schema":{},"payload":{"id":1}}`: "struct{ Payload struct{ ID int64 `json:\"id\"` } `json:\"payload\"` } with the codec flow.JSON[K](1)",
			`"a"`:                              "flow.JSON[string](1)",
		} {
			require.ErrorContains(t, newDriver(t, nil).SendRecords(recordIn("in", key, `"row"`)), want, name)
		}
	}
}
