package schema

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/avro"
)

// The codec converts values by this package's types, and decodes them by those of github.com/twmb/avro.
func FuzzParseAgreesWithTheDecoder(f *testing.F) {
	for _, seed := range []string{
		`"long"`, `[]`, `{"type":"long","logicalType":"date"}`, `{"type":"fixed","name":"F","size":"16","logicalType":"uuid"}`,
		`{"type":"error","name":"a.E","fields":[{"name":"next","type":["null",{"type":"E"}]}]}`,
		`{"type":"record","name":"R","fields":[{"name":"early","type":"L"},{"name":"late","type":{"type":"enum","name":"L","symbols":["A"]}}]}`,
		`{"type":"record","name":"a.R","fields":[{"name":"x","type":{"type":"fixed","name":"R","namespace":"","size":1}},{"name":"y","type":".R"}]}`,
		`{"type":"record","name":"R","fields":[{"name":"flat","type":"enum","symbols":["A"],"default":"A"},{"name":"l","type":"array","items":"flat"}]}`,
		`{"type":"record","name":"R","fields":[{"name":"at","type":["null","long"],"logicalType":"timestamp-micros"}]}`,
		`{"type":"record","name":"R","fields":[{"name":"d","type":{"type":"bytes","scale":2},"logicalType":"decimal","precision":5}]}`,
		`{"type":"record","name":"error","fields":[{"name":"cause","type":["null","error"],"logicalType":"date"}]}`,
		`{"type":"map","values":{"type":"bytes","logicalType":"decimal","precision":5}}`,
	} {
		_, err := avro.Parse(seed)
		require.NoError(f, err)
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		parsed, err := Parse(text)
		if err == nil {
			again, err := Parse(parsed.Text())
			require.NoError(t, err, parsed.Text())
			require.NoError(t, Difference(parsed, again))
		}

		theirs, refusal := avro.Parse(text)
		if refusal != nil {
			return
		}
		require.NoError(t, err)

		ours, err := avro.Parse(parsed.TextWithDefaults())
		require.NoError(t, err, parsed.TextWithDefaults())
		require.Equal(t, string(theirs.Canonical()), string(ours.Canonical()))
		require.Equal(t, logicalTypes(theirs.Root()), logicalTypes(ours.Root()))
	})
}

type logicalType struct {
	name             string
	precision, scale int
}

func logicalTypes(n *avro.SchemaNode) (found []logicalType) {
	switch {
	case n.OkLogicalType():
		return []logicalType{{n.LogicalType, n.Precision, n.Scale}}
	case n.Type == "array":
		return logicalTypes(n.Items)
	case n.Type == "map":
		return logicalTypes(n.Values)
	case n.Type == "record", n.Type == "error":
		for _, field := range n.Fields {
			found = append(found, logicalTypes(&field.Type)...)
		}
	}

	for _, branch := range n.Branches {
		found = append(found, logicalTypes(&branch)...)
	}
	return found
}

func TestReferencesMayRepeatADefinitionButNotChangeIt(t *testing.T) {
	const color = `{"type":"enum","name":"Color","symbols":["RED"]}`
	pair, err := Parse(color, `{"type":"record","name":"Pair","fields":[{"name":"a","type":"Color"},{"name":"b","type":`+color+`}]}`)
	require.NoError(t, err)
	require.Same(t, pair.Fields[0].Type, pair.Fields[1].Type)

	holder := func(part string) string {
		return `{"type":"record","name":"Holder","fields":[{"name":"a","type":` + part + `}]}`
	}
	_, err = Parse(color, holder(`"Color"`), holder(color))
	require.NoError(t, err, "one copy may expand a reference of the other")

	_, err = Parse(color, `{"type":"enum","name":"Color","symbols":["BLUE"]}`)
	require.ErrorContains(t, err, `two different definitions of "Color"`)
}
