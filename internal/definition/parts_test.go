package definition

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestADeployChecksEachPart(t *testing.T) {
	nested := func(name string, part *Encoding) *Encoding {
		return &Encoding{Codec: "parts", Version: 1, Reads: 1, Parts: map[string]*Encoding{name: part}}
	}
	stepWith := func(name, codec string, version int, fields map[string]string) Step {
		e := nested("Value", nested(name, &Encoding{Codec: codec, Version: version, Reads: version, Fields: fields}))
		return Step{State: e, Inputs: []Input{{Values: e}}}
	}
	fields := map[string]string{"$.A": "string"}
	old := stepWith("Left", "json", 1, fields)

	for want, proposed := range map[string]Step{
		"in part Value, in part Left, the codec changed": stepWith("Left", "other", 1, nil),
		"field $.A changed from string to bool":          stepWith("Left", "json", 1, map[string]string{"$.A": "bool"}),
		"field $.Value.Left.A would be erased":           stepWith("Left", "json", 1, nil),
		"the parts changed from [Left] to [Key]":         stepWith("Key", "json", 1, fields),
	} {
		var c comparison
		c.compareStep(old, proposed)
		require.Contains(t, strings.Join(c.problems, ";"), want)
	}

	newer := stepWith("Left", "json", 2, fields)
	require.True(t, newer.canRunBeside(old))
	require.False(t, old.State.reads(newer.State))
	require.False(t, old.State.preserves(newer.State))
}
