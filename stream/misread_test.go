package stream_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

type remittance struct {
	AmountCents int64
	PaidAt      time.Time
	Note        string
}

// remittanceJob reads "visits" as events and "clicks" as a table.
func remittanceJob(config stream.Config, source stream.Source[remittance]) *stream.Job {
	j := stream.NewJob("j", config)
	events := stream.ByRecordKey(stream.From(j, "visits", source))
	table := stream.FromTable(j, "clicks", stream.TableTopic[string, remittance]{Codec: source.Codec})
	stream.Lookup("both", events, table).To("out", nil, nil)
	return j
}

func documentIn(topic, document string) *kgo.Record {
	return &kgo.Record{Topic: topic, Key: []byte("a"), Value: []byte(document)}
}

func TestAMemberReportsAProducerThatChanges(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		m := s.StartJob(remittanceJob(stream.Config{}, stream.Source[remittance]{})).AwaitReady()
		produce := func(document string) {
			for range 30 {
				s.ProduceAll(documentIn("visits", document), documentIn("clicks", document))
			}
			time.Sleep(7 * time.Second) // the time within which a misread must be reported
		}

		produce(`{"amount_cents":5}`)
		require.Empty(s, m.Health().Misreads)

		produce(`{"total":5}`)
		h := m.Health()
		require.NoError(s, h.Ready())
		require.Len(s, h.Misreads, 2)
		for i, topic := range []string{"clicks", "visits"} {
			require.Equal(s, topic, h.Misreads[i].Topic)
			require.Equal(s, "stream_test.remittance.*", h.Misreads[i].Field)
			require.Contains(s, h.Misreads[i].Problem, "`json:\"total\"`")
		}

		produce(`{"total":5}`)
		m.Stop()
		require.Equal(s, 2, strings.Count(s.Logged(), "remittance stays empty"))
	})
}

func TestAShortRunReportsAMisread(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ProduceAll(documentIn("visits", `{"total":5}`))
		m := s.StartJob(remittanceJob(stream.Config{Bounded: true}, stream.Source[remittance]{}))
		require.NoError(s, m.Wait())
		require.Contains(s, s.Logged(), "none of its fields")
	})
}

func TestTheDriverReportsMisreadsOfJSONOnly(t *testing.T) {
	const envelope = `{"payload":{"amountCents":5}}`
	misreadsWith := func(t *testing.T, codec flow.Codec[remittance]) []stream.Misread {
		d := streamtest.DriverOf(t, remittanceJob(stream.Config{}, stream.Source[remittance]{Codec: codec}))
		require.NoError(t, d.SendRecords(documentIn("visits", envelope), documentIn("clicks", envelope)))
		return d.Misreads()
	}

	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[remittance]) {
		misreads := misreadsWith(t, codec)
		require.Len(t, misreads, 2)
		require.Contains(t, misreads[0].Problem, `under "payload"`)
	})
	own := flow.NewCodec("own", 1, flow.JSON[remittance](1).Encode, func([]byte) (remittance, error) { return remittance{}, nil })
	require.Empty(t, misreadsWith(t, own))
}

func TestAMisreadUnitIsReportedButNotSmallTimes(t *testing.T) {
	misreadsOf := func(times ...int64) []stream.Misread {
		j := stream.NewJob("j", stream.Config{})
		millis := func(e stream.Event[int64]) (time.Time, error) { return time.UnixMilli(e.Value), nil }
		stream.From(j, "in", stream.Source[int64]{Time: millis}).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, stream.Send(d, "in", times...))
		require.NoError(t, d.AdvanceTo(time.Now()))
		return d.Misreads()
	}

	const seconds = 1746100800
	require.Contains(t, fmt.Sprint(misreadsOf(seconds)), "1970-01-21T05:01:40Z, but would be 2025-05-01T12:00:00Z")
	require.Empty(t, misreadsOf(1000*seconds))
	require.Empty(t, misreadsOf(0, 1500, seconds))
}

func TestARefusalNamesTheFieldOrTheFraming(t *testing.T) {
	refusal := func(source stream.Source[remittance], record *kgo.Record) error {
		return streamtest.DriverOf(t, remittanceJob(stream.Config{}, source)).SendRecords(record)
	}
	for document, want := range map[string]string{
		"\x00\x00\x00\x00\x07{}":               "registry.JSON",
		`{"paidAt":1}`:                         "$.paidAt is a number",
		`{"schema":{},"payload":{"note":"a"}}`: "value.converter.schemas.enable",
	} {
		for _, topic := range []string{"visits", "clicks"} {
			require.ErrorContains(t, refusal(stream.Source[remittance]{}, documentIn(topic, document)), want)
		}
	}

	require.ErrorContains(t, refusal(stream.Source[remittance]{}, documentIn("visits", `{"note":"\ud83d"}`)), ".Note")

	timed := stream.Source[remittance]{Time: func(e stream.Event[remittance]) (time.Time, error) { return e.Value.PaidAt, nil }}
	require.ErrorContains(t, refusal(timed, documentIn("visits", `{"paid":"2025-05-01T12:00:00Z"}`)), "`json:\"paid\"`")
}

func TestAMemberQuotesNoValueOfABadRecord(t *testing.T) {
	const card = "4111111111111111"
	for _, topic := range []string{"visits", "clicks"} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			s.ProduceAll(documentIn(topic, `{"note":`+card+`,"amountCents":`+card+`.5}`))
			err := s.StartJob(remittanceJob(stream.Config{}, stream.Source[remittance]{})).Wait()
			require.ErrorContains(s, err, "$.amountCents is a number")
			require.NotContains(s, err.Error()+s.Logged(), card)
		})
	}
}

func TestAMemberReportsOnePlaceholderLateInATopic(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var records []*kgo.Record
		for _, topic := range []string{"visits", "clicks"} {
			for i := range 200 {
				note := "none"
				if i == 150 {
					note = "__debezium_unavailable_value"
				}
				records = append(records, documentIn(topic, `{"note":"`+note+`"}`))
			}
		}
		s.ProduceAll(records...)

		m := s.StartJob(remittanceJob(stream.Config{}, stream.Source[remittance]{})).AwaitReady()
		s.Eventually("both topics are reported", func() bool { return len(m.Health().Misreads) == 2 })
		require.NoError(s, m.Health().Ready())
		for _, misread := range m.Health().Misreads {
			require.Equal(s, "stream_test.remittance.Note", misread.Field)
			require.Contains(s, misread.Problem, "REPLICA IDENTITY FULL")
		}
	})
}
