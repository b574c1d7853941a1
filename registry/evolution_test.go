package registry_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
)

// recordOf takes fields in the form "NAME TYPE".
func recordOf(fields ...string) string {
	for i, field := range fields {
		name, rest, _ := strings.Cut(field, " ")
		fields[i] = fmt.Sprintf(`{"name":%q,"type":%s}`, name, rest)
	}
	return `{"type":"record","name":"R","namespace":"n","fields":[` + strings.Join(fields, ",") + `]}`
}

func TestAvroResolvesEachValue(t *testing.T) {
	const (
		nullable = `v ["null","long"]`
		enum     = `{"type":"enum","name":"E","symbols":`
		millis   = `{"type":"long","logicalType":"timestamp-millis"}`
		micros   = `{"type":"long","logicalType":"timestamp-micros"}`
		lists    = `m {"type":"map","values":{"type":"array","items":`
	)
	for name, test := range map[string]struct{ writer, reader, payload, want, problem string }{
		"nullable":   {recordOf(`x "string"`, nullable), recordOf(`d "string","default":"a"`, `v "long"`), "\x02x\x02\x08", "map[d:a v:4]", ""},
		"null":       {recordOf(nullable), recordOf(`v "long"`), "\x00", "", "R.v is written as null"},
		"recursive":  {recordOf(nullable, `r ["null","R"]`), recordOf(`r ["R","null"]`, `v "long"`), "\x02\x02\x02\x02\x04\x00", "map[r:map[r:<nil> v:2] v:1]", ""},
		"blocks":     {recordOf(lists + `["null","int","float"]}}`), recordOf(lists + `"double"}}`), "\x02\x02k\x03\x0e\x02\x06\x04\x00\x00\x80\x3f\x00\x00", "map[m:map[k:[3 1]]]", ""},
		"old symbol": {enum + `["B","A"]}`, enum + `["A"]}`, "\x02", "A", ""},
		"new symbol": {enum + `["B","A"]}`, enum + `["A"]}`, "\x00", "", "add the symbol"},
		"finer":      {millis, micros, "\x02", "00:00:00.001 ", ""},
		"coarser":    {micros, millis, "\x01", "23:59:59.999 ", ""},
		"overflow":   {millis, micros, "\xfe\xff\xff\xff\xff\xff\xff\xff\x7f", "", "overflows"},
		"Debezium":   {`["null",{"type":"long","connect.name":"io.debezium.time.MicroTimestamp"}]`, `["null",` + millis + `]`, "\x02\xd0\x0f", "00:00:00.001 ", ""},
		"spelling":   {recordOf(`A_B "long"`), recordOf(`aB "long","default":0`), "\x02", "", `"aliases":["A_B"]`},
		"alias":      {recordOf(`A_B "long"`), recordOf(`aB "long","aliases":["A_B"]`), "\x02", "map[aB:1]", ""},
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer()
			s.SeedSchema("a", 1, 9, sr.Schema{Schema: test.writer})
			codec := avro.Codec[any](s.connect(), test.reader)
			value, err := codec.Decode(frame(9, test.payload), 1)
			if test.problem != "" {
				require.ErrorContains(t, err, test.problem)
				return
			}
			require.NoError(t, err)
			require.Contains(t, fmt.Sprint(value), test.want)

			if row := must(codec.(codecs.Framed).Unframe(frame(9, test.payload))); row != nil {
				require.Equal(t, value, must(codecs.ForStorage(codec).Decode(row, 1)))
			}
			for size := range len(test.payload) {
				require.Error(t, errorOf(codec.Decode(frame(9, test.payload[:size]), 1)))
			}
		})
	}
}

func TestARefusedAvroChangeNamesItsRemedy(t *testing.T) {
	old, renamed := recordOf(`sum "long"`), recordOf(`total "long","default":0`)
	compare := codecs.ForStorage(avro.Codec[any](registry.ForTests(), old)).(codecs.Evolving).Compare
	require.ErrorContains(t, errorOf(compare(old, renamed)), `"aliases":["sum"]`)
	require.NoError(t, errorOf(compare(old, recordOf(`total "long","aliases":["sum"]`))))
	require.NoError(t, errorOf(compare(old, `{"dropped":["sum"],`+renamed[1:])))
	require.ErrorContains(t, errorOf(compare(old, recordOf(`sum "long"`, `n "long"`))), `add a "default"`)
	require.Error(t, errorOf(compare(recordOf(`sum ["null","long"]`), old)))
}

func TestAFlowErasesAnAvroFieldOnlyWithAHigherVersion(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("in")
		run := func(schema string, version int) *persistencetest.Member {
			f := must(flow.New(flow.Spec[map[string]any]{
				Codec: avro.Codec[map[string]any](registry.ForTests(), schema, registry.Version(version)),
				Fold: func(_ context.Context, k *flow.Key[map[string]any], e *kgo.Record) error {
					k.State = map[string]any{"item": "tea", "count": e.Offset}
					return nil
				},
			}))
			c.Produce(&kgo.Record{Key: []byte("k"), Value: []byte("0")})
			return c.Start(func(ctx context.Context, options ...persistence.Option) error {
				module := must(persistence.New(options...))
				defer module.Close(context.Background())
				return f.Run(ctx, module)
			})
		}

		newer := run(notedSchema, 1)
		c.Settle(newer)
		require.NoError(t, newer.Stop())
		require.ErrorContains(t, run(orderSchema, 1).Wait(), "Order.note of the stored state would be erased")
		c.Settle(run(orderSchema, 2))
	})
}

func TestAStoredAvroTimeMustKeepItsUnit(t *testing.T) {
	const millis, micros = `{"type":"long","logicalType":"timestamp-millis"}`, `{"type":"long","logicalType":"timestamp-micros"}`

	for _, field := range []string{`at %s`, `at ["null",%s]`, `at {"type":"array","items":%s}`, `at {"type":"map","values":%s}`} {
		coarse, fine := recordOf(fmt.Sprintf(field, millis)), recordOf(fmt.Sprintf(field, micros))
		compare := codecs.ForStorage(avro.Codec[any](registry.ForTests(), coarse)).(codecs.Evolving).Compare

		require.ErrorContains(t, errorOf(compare(coarse, fine)), "keep the unit", field)
		require.ErrorContains(t, errorOf(compare(fine, coarse)), "keep the unit", field)
	}
}
