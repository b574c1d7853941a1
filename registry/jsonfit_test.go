package registry_test

import (
	"fmt"
	"math/big"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/stream"
)

type sum struct{ TotalCents int64 }

type bill struct {
	ID         string `json:"id"`
	TotalCents int64
}

const (
	sumSchema  = `{"type":"object","properties":{"total_cents":{"oneOf":[{"type":"null"},{"type":"integer"}]}}}`
	billSchema = `{"type":"object","properties":{"id":{},"total_cents":{}}}`
	sumTag     = "`json:\"total_cents\"`"
)

// addJSON gives a subject its versions, whose IDs begin at firstID.
func (s *server) addJSON(subject string, firstID int, versions ...string) *server {
	for i, text := range versions {
		s.SeedSchema(subject, i+1, firstID+i, sr.Schema{Schema: text, Type: sr.TypeJSON})
	}
	return s
}

func encodeZero[T any](s *server, subject string) ([]byte, error) {
	var zero T
	return registry.JSON[T](s.connect(), registry.Subject(subject)).Encode(zero)
}

func TestTheNamesOfAJSONOutputAreComparedWithItsSchema(t *testing.T) {
	type wrapper struct{ Sum *sum }
	type nested struct {
		ID   string
		Sums map[string][]sum
	}
	type bothSpellings struct {
		TotalCents int64
		Tagged     int64 `json:"total_cents"`
	}
	type chain struct {
		Next       *chain
		TotalCents int64
	}
	type money struct{ Sum *big.Rat }
	nestedSchema := func(sum string) string {
		return `{"properties":{"ID":{},"Sums":{"additionalProperties":{"items":` + sum + `}}}}`
	}
	const other = `{"properties":{"other":{}}}`

	for name, test := range map[string]struct {
		encode          func(*server, string) ([]byte, error)
		schema, refusal string
	}{
		"no property":             {encodeZero[sum], sumSchema, sumTag},
		"a fraction for a number": {encodeZero[money], `{"properties":{"Sum":{"oneOf":[{"type":"null"},{"type":"number"}]}}}`, "json.Number"},
		"a fraction for a text":   {encodeZero[money], `{"properties":{"Sum":{"oneOf":[{"type":"number"},{"type":"string"}]}}}`, ""},
		"no similar name":         {encodeZero[sum], other, `["other"]`},
		"closed":                  {encodeZero[bill], `{"additionalProperties":false,` + billSchema[1:], sumTag},
		"slice":                   {encodeZero[[]sum], `{"items":` + sumSchema + `}`, sumTag},
		"map":                     {encodeZero[map[string]*sum], `{"additionalProperties":` + sumSchema + `}`, sumTag},
		"reference":               {encodeZero[sum], `{"$ref":"#/$defs/s","$defs":{"s":` + sumSchema + `}}`, sumTag},
		"allOf":                   {encodeZero[sum], `{"allOf":[` + other + `,` + sumSchema + `]}`, sumTag},
		"nullable wrapper":        {encodeZero[wrapper], `{"properties":{"Sum":{"oneOf":[{"type":"null"},` + sumSchema + `]}}}`, sumTag},
		"only links":              {encodeZero[chain], `{"properties":{"Next":{"$ref":"#"},"total_cents":{}}}`, sumTag},

		"letter case":       {encodeZero[sum], `{"properties":{"totalCents":{}}}`, "`json:\"totalCents\"`"},
		"underscore":        {encodeZero[bill], billSchema, sumTag},
		"hyphen":            {encodeZero[bill], `{"properties":{"id":{},"total-cents":{}}}`, "`json:\"total-cents\"`"},
		"another part":      {encodeZero[bill], `{"allOf":[{"properties":{"id":{}}},` + sumSchema + `]}`, sumTag},
		"nested":            {encodeZero[nested], nestedSchema(sumSchema), sumTag},
		"nested, not alike": {encodeZero[nested], nestedSchema(other), `["other"]`},
		"alternatives":      {encodeZero[sum], `{"oneOf":[{"type":"object"},` + sumSchema + `]}`, sumTag},

		"extra field":         {encodeZero[bill], `{"properties":{"id":{},"other":{}}}`, ""},
		"both spellings":      {encodeZero[bothSpellings], sumSchema, ""},
		"no properties":       {encodeZero[sum], `{"type":"object"}`, ""},
		"no fields":           {encodeZero[struct{}], sumSchema, ""},
		"names from values":   {encodeZero[map[string]int], sumSchema, ""},
		"pattern":             {encodeZero[sum], `{"properties":{"other":{}},"patternProperties":{"^(?!x)":{}}}`, ""},
		"typed extras":        {encodeZero[sum], `{"properties":{"other":{}},"additionalProperties":{"type":"integer"}}`, ""},
		"only required":       {encodeZero[sum], `{"properties":{"other":{}},"required":["TotalCents"]}`, ""},
		"conditional":         {encodeZero[sum], `{"properties":{"other":{}},"if":{},"then":{"properties":{"TotalCents":{}}}}`, ""},
		"another schema":      {encodeZero[sum], `{"allOf":[{"$ref":"base.json"},` + other + `]}`, ""},
		"property in 2 parts": {encodeZero[wrapper], `{"allOf":[{"properties":{"Sum":` + other + `}},{"properties":{"Sum":{"properties":{"TotalCents":{}}}}}]}`, ""},
	} {
		for _, subject := range []string{"out-value", "out-key"} {
			t.Run(name+" in "+subject, func(t *testing.T) {
				_, err := test.encode(newServer().addJSON(subject, 10, test.schema), subject)
				if test.refusal != "" {
					require.ErrorIs(t, err, registry.ErrSetup)
					require.ErrorContains(t, err, test.refusal)
					return
				}

				require.NoError(t, err)
			})
		}
	}
}

func TestAMisspelledFieldDoesNotLeadToAnotherVersion(t *testing.T) {
	const onlyID = `{"properties":{"id":{}}}`
	s := newServer().addJSON("out-key", 10, billSchema, onlyID).addJSON("out-value", 20, onlyID+" ", `{"title":"newer",`+billSchema[1:])

	require.ErrorContains(t, errorOf(encodeZero[bill](s, "out-key")), sumTag)
	require.ErrorContains(t, errorOf(encodeZero[bill](s, "out-value")), sumTag)
	require.NoError(t, errorOf(registry.JSON[bill](s.connect(), registry.Subject("out-key"), registry.Schema(onlyID)).Encode(bill{})))
}

func TestOnlyAValuePassesOverAVersionThatHidesIt(t *testing.T) {
	const exact = `{"properties":{"TotalCents":{}}}`
	require.Equal(t, frame(10, `{"TotalCents":0}`), must(encodeZero[sum](newServer().addJSON("out-value", 10, exact, sumSchema), "out-value")))

	_, err := encodeZero[sum](newServer().addJSON("out-key", 10, sumSchema, exact), "out-key")
	require.ErrorIs(t, err, registry.ErrSetup)
	require.ErrorContains(t, err, "registry.Schema")
}

func TestATestWithoutAServerFindsAMisspelledField(t *testing.T) {
	codec := registry.JSON[bill](registry.ForTests(), registry.Schema(billSchema))
	require.ErrorContains(t, errorOf(codec.Encode(bill{})), sumTag)
}

func TestAMisspelledFieldStopsAJobBeforeItsFirstOutput(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTable("in", &kgo.Record{Key: []byte("a"), Value: []byte(`{"id":"a","TotalCents":5}`)})
		c.CreateTable("out")
		job := stream.NewJob("j", stream.Config{DeadLetters: true, Bounded: true})
		codec := registry.JSON[bill](newServer().addJSON("out-value", 10, billSchema).connect())
		stream.From(job, "in", stream.Source[bill]{}).To("out", codec, nil)

		require.ErrorContains(t, start(c, job).Wait(), sumTag)
		require.Empty(t, c.Read("out"))
		require.Empty(t, c.Read("j.dead-letters"))
	})
}

func allocatedBy(f func()) int {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return int(after.TotalAlloc - before.TotalAlloc)
}

func TestAJSONSchemaTakesMemoryInProportionToItsSize(t *testing.T) {
	type tree struct {
		ID          int
		Left, Right *tree
	}
	const count = 4000
	for name, definition := range map[string]string{
		"linked":  `{"properties":{"ID":{},"Left":%[1]s,"Right":%[1]s}}`,
		"doubled": `{"properties":{"ID":{},"Left":{"$ref":"#"}},"allOf":[%[1]s,%[1]s]}`,
	} {
		var definitions []string
		for i := range count {
			next := fmt.Sprintf(`{"$ref":"#/$defs/%d"}`, (i+1)%count)
			definitions = append(definitions, fmt.Sprintf(`"%d":`, i)+fmt.Sprintf(definition, next))
		}
		schema := `{"$ref":"#/$defs/0","$defs":{` + strings.Join(definitions, ",") + `}}`
		s := newServer().addJSON("out", 10, schema)

		allocated := allocatedBy(func() { must(encodeZero[tree](s, "out")) })
		t.Logf("%s: %d bytes for a schema of %d", name, allocated, len(schema))
		require.Less(t, allocated, 300*len(schema), name)
	}
}
