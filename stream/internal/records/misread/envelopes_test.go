package misread

import (
	"encoding/base64"
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/twmb/franz-go/pkg/kgo"
)

// problemsOf returns the findings for a topic that is read as a T.
func problemsOf[T any](documents ...string) string {
	m := NewForTest()
	m.SetLogger(slog.New(slog.DiscardHandler))
	t := reflect.TypeFor[T]()
	sampler := m.Sampler(Reader{Type: t, Document: valueOf, Decode: decoderOf(t)})
	for _, document := range documents {
		sampler.Examine(&kgo.Record{Value: []byte(document)}, time.Time{})
	}
	m.Conclude()

	var problems []string
	for _, finding := range m.Findings() {
		problems = append(problems, finding.Problem)
	}
	return strings.Join(problems, "\n")
}

func cloudEvent(members string) string {
	return `{"specversion":"1.0","id":"e7","type":"sold","source":"/till",` + members + `}`
}

type (
	sale struct {
		ID    string
		Total int
		Shop  string
	}
	sparseSale struct {
		ID    string
		Total *int
	}
	change struct {
		Op            string `json:",omitempty"`
		Before, After *sale
	}
)

const saleRow = `{"id":"s1","total":3,"shop":"north"}`

func TestACloudEventThatIsReadAsItsDataIsReported(t *testing.T) {
	type typed struct {
		Type, Shop string
		Total      int
	}
	partial := cloudEvent(`"data":{"id":"s1","total":3}`)
	otherKind := cloudEvent(`"data":{"door":1}`)

	for name, c := range map[string]struct{ got, want string }{
		"an omitted field":  {problemsOf[sale](partial), "sale.Total stays empty, because documents are CloudEvents"},
		"an optional field": {problemsOf[sparseSale](partial), "read a struct{ Value misread.sparseSale `json:\"data\"` }"},
		"an attribute too":  {problemsOf[typed](partial), "typed.Total"},
		"among other kinds": {problemsOf[sale](otherKind, partial, otherKind), "sale.Total"},
		"a batch":           {problemsOf[[]sale]("[" + partial + "]"), "sale.Total"},
		"from Debezium":     {problemsOf[sparseSale](cloudEvent(`"data":{"payload":{"after":` + saleRow + `}}`)), `"data.payload.after"`},
		"as text":           {problemsOf[sale](cloudEvent(fmt.Sprintf(`"data":%q`, saleRow))), "Value string `json:\"data\"`"},
		"in base64": {
			problemsOf[sale](cloudEvent(`"data_base64":"` + base64.StdEncoding.EncodeToString([]byte(saleRow)) + `"`)),
			"Value []byte `json:\"data_base64\"`",
		},
	} {
		assert.Contains(t, c.got, c.want, name)
		assert.NotContains(t, c.got, "\n", "%s: one finding suffices", name)
	}
}

func TestAnEnvelopeThatDocumentsLackIsReported(t *testing.T) {
	type wrapped struct{ Payload *change }
	type strict struct {
		Op    string
		After *sale
	}
	type event struct {
		ID   string
		Data *sale
	}

	for name, c := range map[string]struct{ got, want string }{
		"optional fields":       {problemsOf[change](saleRow), "change.After stays empty, because documents have no envelope"},
		"a required field":      {problemsOf[strict](saleRow), "the fields of misread.sale at their top; read that type"},
		"an omitted column":     {problemsOf[change](`{"id":"s1","total":3,"other":1}`), "change.After"},
		"added fields":          {problemsOf[change](`{"id":"s1","total":3,"__op":"c"}`), "change.After"},
		"among heartbeats":      {problemsOf[change](`{"ts_ms":1}`, saleRow, `{"ts_ms":2}`), "change.After"},
		"two envelopes":         {problemsOf[wrapped](saleRow), "misread.sale"},
		"one of two envelopes":  {problemsOf[wrapped](`{"op":"c","after":` + saleRow + `}`), "misread.change"},
		"the inner envelope":    {problemsOf[wrapped](`{"schema":{},"payload":` + saleRow + `}`), "change.After"},
		"a binary CloudEvent":   {problemsOf[event](saleRow), "event.Data"},
		"a producer that stops": {problemsOf[change](append([]string{`{"after":null}`}, repeated(saleRow, 9)...)...), "change.After"},
	} {
		assert.Contains(t, c.got, c.want, name)
	}
}

func repeated(document string, n int) []string {
	return strings.Fields(strings.Repeat(document+" ", n))
}

func TestEnvelopesThatAreReadAsMeantRaiseNoAlarm(t *testing.T) {
	type attributes struct {
		ID, Type string
		Subject  *string
		Time     string `json:",omitempty"`
	}
	type extended struct {
		ID, Source string
		Shop       *string
	}
	type sparselyExtended struct {
		ID   string
		Shop *string
	}
	type versioned struct {
		SpecVersion string
		Shop        *string
	}
	type withData struct {
		ID   string
		Shop *string
		Data *sale
	}
	type sourced struct {
		After *struct{ ID, Source string }
	}
	type detailed struct {
		ID     string
		Detail *struct{ ID, Shop string }
	}
	type kinds struct {
		Kind string
		Data *sale
	}
	full := cloudEvent(`"data":{"id":"s1","total":3,"shop":"north","subject":"x","time":"now"}`)

	for name, got := range map[string]string{
		"attributes":                    problemsOf[attributes](full),
		"only the ID":                   problemsOf[struct{ ID string }](full),
		"an absent extension":           problemsOf[extended](full),
		"an extension in some events":   problemsOf[sparselyExtended](full, cloudEvent(`"shop":"north","data":`+saleRow), full),
		"the version":                   problemsOf[versioned](full),
		"a field for the data":          problemsOf[withData](full),
		"an event without data":         problemsOf[withData](cloudEvent(`"total":3,"shop":"north"`)),
		"data of another kind":          problemsOf[sparseSale](cloudEvent(`"data":{"id":"d1","door":1}`)),
		"data that is not JSON":         problemsOf[sale](cloudEvent(`"data":"total"`), cloudEvent(`"data_base64":"?"`)),
		"a map":                         problemsOf[map[string]any](full),
		"not a CloudEvent":              problemsOf[sparseSale](`{"id":"s1","type":"a","data":{"id":"x","total":1}}`),
		"a deletion":                    problemsOf[change](`{"op":"d","before":` + saleRow + `,"after":null}`),
		"a deletion without nulls":      problemsOf[sourced](`{"id":"e","op":"d","source":{},"before":{"id":"a"}}`),
		"a truncation":                  problemsOf[sourced](`{"op":"t","source":{},"ts_ms":1}`),
		"a heartbeat":                   problemsOf[change](`{"ts_ms":1}`),
		"a transaction's marker":        problemsOf[change](`{"status":"BEGIN","id":"7"}`),
		"an optional payload":           problemsOf[detailed](saleRow),
		"a kind without a payload":      problemsOf[kinds](`{"kind":"a","id":"s1","total":3,"shop":"north"}`),
		"rows among envelopes":          problemsOf[change](saleRow, `{"after":`+saleRow+`}`, saleRow, saleRow),
		"an optional part":              problemsOf[struct{ Customer *sale }](saleRow),
		"an optional part of same type": problemsOf[struct{ Parent *sale }](saleRow),
	} {
		assert.Empty(t, got, name)
	}
}

const (
	insertion = `{"op":"c","before":null,"after":` + saleRow + `}`
	deletion  = `{"op":"d","before":` + saleRow + `,"after":null}`
)

func TestTheAdviceForDebeziumKeepsDeletions(t *testing.T) {
	withSchema := func(document string) string { return `{"schema":{},"payload":` + document + `}` }
	for _, document := range []string{insertion, deletion, `{"op":"d","before":null,"after":null}`} {
		for _, problem := range []string{problemsOf[sale](document), problemsOf[sale](withSchema(document))} {
			assert.Contains(t, problem, "debezium.Table[K, V]() of package stream/debezium", document)
			assert.Contains(t, problem, "struct{ Op string; Before, After *misread.sale }", document)
			assert.NotContains(t, problem, "Value misread.sale", document)
		}
	}

	assert.Contains(t, problemsOf[change](withSchema(insertion)), "debezium.Table")
	assert.Contains(t, problemsOf[sale](cloudEvent(`"data":`+insertion)), "struct{ Value struct{ Op string; Before, After *misread.sale } `json:\"data\"` }")
	assert.NotContains(t, problemsOf[sale](withSchema(saleRow)), "debezium")
}

func TestATypeThatCannotShowADeletionIsReported(t *testing.T) {
	type onlyAfter struct{ After sale }
	assert.Contains(t, problemsOf[onlyAfter](insertion, deletion, insertion), "onlyAfter.After stays empty in Debezium's deletions")

	type withOperation struct {
		Op    string
		After sale
	}
	assert.Empty(t, problemsOf[onlyAfter](insertion))
	assert.Empty(t, problemsOf[withOperation](insertion, deletion))
	assert.Empty(t, problemsOf[struct{ After *sale }](insertion, deletion))
}
