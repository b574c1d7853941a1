package stream

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/assemble"
)

func TestChangesOfACollection(t *testing.T) {
	type item struct {
		Extra any
		Qty   int
	}
	type renamed struct {
		Extra    any
		Quantity int
	}
	type smaller struct{ Qty int }
	type larger struct {
		item
		Note string
	}
	describe := func(maps ...flow.Collection) definition.Description {
		j := NewJob("j", Config{})
		Fold("f", ByRecordKey(From(j, "in", Source[int]{})), func(*Key[string, int, int], Event[int]) error { return nil }, nil, Collections(maps...)).To("out", nil, nil)
		d, err := assemble.Describe(&j.graph)
		require.NoError(t, err)
		return d
	}
	first, err := definition.Definition{Description: describe()}.Evolve(describe(flow.NewMap[int]("m", flow.JSON[item](1))), nil)
	require.NoError(t, err)
	removed, err := first.Evolve(describe(), nil)
	require.NoError(t, err)
	upgraded := flow.JSON[renamed](2, func(data []byte) ([]byte, error) { return data, nil })
	for i, c := range []struct {
		next    flow.Collection
		refusal string
		rolling bool
	}{
		{next: flow.NewMap[int64]("m", flow.JSON[item](1)), rolling: true},
		{next: flow.NewMap[string]("other", flow.Bytes()), rolling: true},
		{next: flow.NewMap[int]("m", flow.WriteOlder(flow.JSON[larger](2), nil)), rolling: true},
		{next: flow.NewMap[int]("m", flow.WriteOlder(upgraded, upgraded.Encode)), rolling: true},
		{next: flow.NewMap[int]("m", flow.JSON[larger](1))},
		{next: flow.NewMap[int]("m", flow.JSON[smaller](2))},
		{next: flow.NewMap[int]("m", upgraded)},
		{next: flow.NewMap[int]("m", flow.JSON[renamed](1)), refusal: `in its collection "m", field $.Qty may have been renamed`},
		{next: flow.NewMap[int]("m", flow.JSON[renamed](2)), refusal: "without an upgrade"},
		{next: flow.NewMap[int]("m", flow.JSON[smaller](1)), refusal: "$.Extra would be erased"},
		{next: flow.NewMap[string]("m", flow.JSON[item](1)), refusal: "from int to string"},
		{next: flow.NewMap[int]("m", flow.Bytes()), refusal: "from json to bytes"},
	} {
		for _, stored := range []definition.Definition{first, removed} {
			now := describe(c.next)
			next, err := stored.Evolve(now, nil)
			if c.refusal != "" {
				require.ErrorContains(t, err, c.refusal)
				continue
			}
			require.NoError(t, err)
			require.Equal(t, c.rolling, len(first.Description.OutdatedBy(now)) == 0, "change %d", i)
			require.Empty(t, now.OutdatedBy(next.Description), "change %d", i)
		}
	}
}
