package stream_test

import (
	"math"
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// The package holds values without their types, so only the compiler keeps the types of streams apart.
func TestOnlyTheKeyTypeOfAKeyedCanBeConverted(t *testing.T) {
	type userID string
	require.True(t, convertible[stream.Keyed[string, int], stream.Keyed[userID, int]]())
	require.False(t, convertible[stream.Keyed[string, int], stream.Keyed[string, bool]]())
	require.False(t, convertible[stream.Stream[int], stream.Stream[bool]]())
	require.False(t, convertible[*stream.Key[string, int, int], *stream.Key[string, int, bool]]())
}

func convertible[From, To any]() bool {
	return reflect.TypeFor[From]().ConvertibleTo(reflect.TypeFor[To]())
}

func TestAStreamOfAnInterfaceTypeCarriesNilAndNamesTheTypeThatFails(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	values := []any{nil, "text", math.NaN()}
	mapped := stream.Map(stream.From(j, "in", stream.Source[int]{}), func(i int) any { return values[i] })
	mapped.Filter(func(any) bool { return true }).To("out", nil, nil)
	d, err := stream.NewTestDriver(j)
	require.NoError(t, err)

	require.NoError(t, stream.Send(d, "in", 0, 1))
	results, err := stream.Results[any](d, "out")
	require.NoError(t, err)
	require.Len(t, results, 2)
	require.Equal(t, values[:2], []any{results[0].Value, results[1].Value})
	require.ErrorContains(t, stream.Send(d, "in", 2), "encoding a float64 for topic out")
}

func TestAStateCodecOfAnotherTypeIsNamedByThatType(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	fold := func(*stream.Key[string, *int, int], stream.Event[int]) error { return nil }
	keyed := stream.ByRecordKey(stream.From(j, "in", stream.Source[int]{}))
	stream.Fold("sum", keyed, fold, nil, stream.StateCodec(flow.JSON[int](1))).To("out", nil, nil)
	_, err := j.Describe()
	require.ErrorContains(t, err, "StateCodec: got a codec for int, but the state is a *int")
}
