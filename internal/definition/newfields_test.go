package definition

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFindingANewField(t *testing.T) {
	encoding := func(version, reads int, upgrades bool, paths ...string) *Encoding {
		e := &Encoding{Codec: "json", Version: version, Reads: reads, Upgrades: upgrades, Fields: make(map[string]string)}
		for _, path := range paths {
			e.Fields[path] = "integer"
		}
		return e
	}
	pair := func(left, right *Encoding) *Encoding {
		return &Encoding{Codec: "parts", Parts: map[string]*Encoding{"Left": left, "Right": right}}
	}
	first := encoding(1, 1, false, "$.A")
	prepared := func(paths ...string) *Encoding { // what is stored after a deploy with flow.WriteOlder
		stored, _ := evolveEncoding(first, encoding(1, 2, true, paths...))
		return stored
	}

	for name, c := range map[string]struct {
		old, proposed *Encoding
		want          newField
	}{
		"unchanged":               {first, first, newField{}},
		"added":                   {first, encoding(1, 1, false, "$.A", "$.B"), newField{name: "field $.B"}},
		"only a higher version":   {first, encoding(2, 2, false, "$.A", "$.B"), newField{name: "field $.B"}},
		"replaced":                {first, encoding(2, 2, true, "$.B"), newField{name: "field $.B", isUpgraded: true}},
		"not written yet":         {first, encoding(1, 2, true, "$.A", "$.B"), newField{}},
		"added in two deploys":    {prepared("$.A", "$.B"), encoding(2, 2, true, "$.A", "$.B"), newField{name: "field $.B", isUpgraded: true}},
		"replaced in two deploys": {prepared("$.B"), encoding(2, 2, true, "$.B"), newField{name: "field $.B", isUpgraded: true, isRollingRename: true}},
		"beside an upgraded part": {pair(first, first), pair(encoding(2, 2, true, "$.B"), encoding(1, 1, false, "$.A", "$.C")), newField{name: "field $.C"}},
	} {
		require.Equal(t, c.want, findNewField(c.old, c.proposed), name)
	}
}
