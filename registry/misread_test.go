package registry_test

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/protobuf"
	"github.com/kafkafence/persistence/stream"
)

func misreadsOfValue[T any](t *testing.T, codec flow.Codec[T], value T) []stream.Misread {
	job := stream.NewJob("j", stream.Config{})
	stream.Map(stream.From(job, "in", stream.Source[T]{Codec: codec}), func(T) int { return 1 }).To("out", nil, nil)
	d := must(stream.NewTestDriver(job))
	require.NoError(t, stream.Send(d, "in", value))
	return d.Misreads()
}

func TestDebeziumsPlaceholderIsReportedInEachFormat(t *testing.T) {
	reg := registry.ForTests()
	for text, want := range map[string]int{"__debezium_unavailable_value": 1, "no __debezium_unavailable_value": 0} {
		require.Len(t, misreadsOfValue(t, avro.Codec[Order](reg, orderSchema), Order{text, 1}), want)
		require.Len(t, misreadsOfValue(t, protobuf.Codec[*wrapperspb.BytesValue](reg), wrapperspb.Bytes([]byte(text))), want)
		require.Len(t, misreadsOfValue(t, registry.JSON[Order](reg), Order{text, 1}), want)
	}
}

func TestARawMessageIsCompactOnlyInAKey(t *testing.T) {
	for subject, want := range map[string]string{"t-key": "[1,2]", "t-value": "[1, 2]"} {
		codec := registry.JSON[json.RawMessage](registry.ForTests(), registry.Subject(subject))
		require.Equal(t, want, string(must(codec.Encode(json.RawMessage("[1, 2]")))[5:]))
	}
}
