package codecs

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// deploy runs CheckFields for one codec, over documents of version 1.
func deploy(committed []string, c Info, documents ...string) (next []string, scans int, err error) {
	next, err = CheckFields(committed, map[string]Info{"": c}, func(_ string, visit func(string, []byte, int) error) error {
		scans++
		for _, document := range documents {
			if err := visit("ann", []byte(document), 1); err != nil {
				return err
			}
		}
		return nil
	})
	return next, scans, err
}

func TestOnlyADeployThatErasesDataIsRefused(t *testing.T) {
	type (
		cents   struct{ Cents int }
		points  struct{ Cents, Points int }
		balance struct{ Balance int }
		zeros   struct {
			Cents int
			At    time.Time
			Pair  [2]int
			Inner cents
			Text  int `json:",string"`
			List  []int
		}
		flags struct {
			Cents int
			Seen  map[string]struct{}
			Limit *int
		}
		node struct {
			Name string
			Next *node
		}
		bareNode struct{ Next *bareNode }
	)
	same := func(data []byte) ([]byte, error) { return data, nil }
	renameOld := func(data []byte) ([]byte, error) { return bytes.ReplaceAll(data, []byte("Old"), []byte("Points")), nil }
	zero, _ := json.Marshal(zeros{Cents: 1, List: []int{}})

	for name, c := range map[string]struct {
		first, second     Info
		document, refusal string
	}{
		"a rename":                     {JSON[cents](1), JSON[balance](1), `{"Cents":1}`, "renamed to $.Balance"},
		"a rename in a higher version": {JSON[cents](1), JSON[balance](2), `{"Cents":1}`, "renamed to $.Balance"},
		"a rename with an upgrade":     {JSON[cents](1), JSON[balance](2, same), `{"Cents":1}`, ""},
		"another spelling": {JSON[cents](1), JSON[struct {
			C int `json:"cents_"`
		}](1), `{"Cents":1}`, ""},
		"a drop":                          {JSON[points](1), JSON[cents](1), `{"Points":1}`, "give flow.JSON the version 2"},
		"a drop in a higher version":      {JSON[points](1), JSON[cents](2), `{"Points":1}`, ""},
		"a drop after an earlier upgrade": {JSON[points](2, renameOld), JSON[cents](2, renameOld), `{"Old":1}`, "$.Points"},
		"the rollback of an early setter": {WriteOlder(JSON[points](2), nil), JSON[cents](1), `{"Points":1}`, "$.Points"},
		"a drop below another spelling": {JSON[struct{ Items []points }](1), JSON[struct {
			Items []cents `json:"items"`
		}](1), `{"Items":[{"Points":1}]}`, "$.items[].Points"},
		"a drop of one of two spellings": {JSON[struct{ Cents, CENTS int }](1), JSON[cents](1), `{"Cents":1,"CENTS":2}`, "$.CENTS"},
		"a deleted upgrade":              {JSON[points](2, renameOld), JSON[points](2), `{"Old":1}`, "no longer has its upgrade"},
		"a deleted upgrade of a number":  {JSON[int](2, same), JSON[int](3), `1`, "no longer has its upgrade"},
		"the rollback of an upgrade":     {WriteOlder(JSON[balance](2, same), nil), JSON[cents](1), `{"Cents":1}`, ""},
		"an earlier drop":                {JSON[points](1), JSON[cents](1), `{"Points":0,"Tier":"gold"}`, ""},
		"zero values":                    {JSON[zeros](1), JSON[cents](1), string(zero), ""},
		"a slice of zeros":               {JSON[zeros](1), JSON[cents](1), `{"List":[0]}`, "$.List"},
		"a set":                          {JSON[flags](1), JSON[cents](1), `{"Seen":{"a":{}}}`, "$.Seen"},
		"a pointer to zero":              {JSON[flags](1), JSON[cents](1), `{"Limit":0}`, "$.Limit"},
		"in a map":                       {JSON[map[string][]points](1), JSON[map[string][]cents](1), `{"a":[{},{"Points":1}]}`, "$[][].Points"},
		"a map becomes a struct":         {JSON[map[string]int](1), JSON[cents](1), `{"Cents":1,"secret":2}`, "$.*"},
		"a struct becomes a map":         {JSON[points](1), JSON[map[string]int](1), `{"Points":1}`, ""},
		"in a recursive type":            {JSON[*node](1), JSON[*bareNode](1), `{"Next":{"Next":{"Name":"a"}}}`, "$.Name"},
	} {
		committed, _, err := deploy(nil, c.first)
		require.NoError(t, err, name)

		_, _, err = deploy(committed, c.second, c.document)
		if c.refusal == "" {
			assert.NoError(t, err, name)
		} else {
			assert.ErrorContains(t, err, c.refusal, name)
		}

		_, scans, err := deploy(nil, c.second, c.document)
		assert.NoError(t, err, name)
		assert.Zero(t, scans, "%s: without a summary, nothing is read", name)
	}
}

func TestAProgramKeepsTheSummariesOfOtherNamesUntilItDropsThem(t *testing.T) {
	c := JSON[struct{ Cents int }](1)
	both, err := CheckFields(nil, map[string]Info{"a": c, "b": c}, nil)
	require.NoError(t, err)

	next, err := CheckFields(both, map[string]Info{"a": c}, nil)
	require.NoError(t, err)
	require.Equal(t, both, next)

	next, err = CheckFields(both, map[string]Info{"a": c, "b": nil}, nil)
	require.NoError(t, err)
	require.Equal(t, both[:1], next)
}

// The model is a set of field names. Some types are too large for a summary with entries.
func TestRandomDeploysEraseNoField(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		count := []int{4, 300}[seed%10/9]

		randomCodec := func() (Info, map[string]bool) {
			var fields []reflect.StructField
			names := make(map[string]bool)
			for i := range count {
				if name := fmt.Sprint("F", i); i > 3 || random.IntN(4) > 0 {
					fields = append(fields, reflect.StructField{Name: name, Type: reflect.TypeFor[int]()})
					names[name] = true
				}
			}
			return &builtin{id: JSONID, version: 1, jsonType: reflect.StructOf(fields)}, names
		}

		var committed []string
		stored := make(map[string]int)
		for range 8 {
			codec, names := randomCodec()
			erases := false
			for name, value := range stored {
				erases = erases || (value != 0 && !names[name])
			}

			document, _ := json.Marshal(stored)
			next, _, err := deploy(committed, codec, string(document))
			require.Equal(t, erases, err != nil, "seed %d: %s: %v", seed, document, err)
			if err != nil {
				continue
			}

			committed = next
			require.LessOrEqual(t, len(strings.Join(next, ",")), maxSummaryBytes+16)
			if name := fmt.Sprint("F", random.IntN(4)); names[name] {
				stored[name] = random.IntN(2)
			}
		}
	}
}

func TestARenameInAHigherVersionOfALargeTypeIsRefused(t *testing.T) {
	large := func(version int, name string) Info {
		fields := []reflect.StructField{{Name: name, Type: reflect.TypeFor[int]()}}
		for i := range 300 {
			fields = append(fields, reflect.StructField{Name: fmt.Sprint("F", i), Type: reflect.TypeFor[int]()})
		}
		return &builtin{id: JSONID, version: version, jsonType: reflect.StructOf(fields)}
	}

	committed, _, err := deploy(nil, large(1, "Cents"))
	require.NoError(t, err)
	_, _, err = deploy(committed, large(2, "Balance"), `{"Cents":1}`)
	require.ErrorIs(t, err, ErrErasesField)
}

func FuzzNoSummaryOrDocumentCausesAPanic(f *testing.F) {
	type node struct{ Children []node }
	f.Add("0.1.AAAAAAAA", `{"Children":[{"A":1}]}`)
	f.Add("0.1.*ff", `[1e999]`)
	f.Fuzz(func(t *testing.T, summary, document string) {
		if _, _, err := deploy([]string{summary}, JSON[node](1), document); err != nil {
			require.ErrorIs(t, err, ErrErasesField)
		}
	})
}
