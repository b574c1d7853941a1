package coding

import (
	"encoding/json"
	"reflect"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
)

func TestRowsAgreeInTheFieldsThatBothHave(t *testing.T) {
	type row struct {
		N, Tax      int
		Map         map[string]row
		Note, Added string `json:",omitempty"`
		Limit       *int   `json:",omitempty"`
		Parent      *row
		Raw         json.RawMessage
	}

	for _, c := range []struct {
		old, now        string
		zeroIsNew, want bool
	}{
		{old: `{"N":1}`, now: `{"N":1,"Tax":2}`, want: true},
		{old: `[{"N":1,"Dropped":2}]`, now: `[{"N":1}]`, want: true},
		{old: `{"N":0.3}`, now: `{"N":0.30000000000000004}`, want: true},
		{old: `{"N":0}`, now: `{"N":1,"Tax":2}`},
		{old: `[{"Map":{"a":{"N":1}}}]`, now: `[{"Map":{"a":{"N":1,"Tax":2}}}]`, want: true},
		{old: `[{"Map":{"a":1}}]`, now: `[{"Map":{"a":1,"b":1}}]`},
		{old: `{}`, now: `{"Added":"a"}`, want: true},
		{old: `{}`, now: `{"Note":"a"}`},
		{old: `{"Note":"a"}`, now: `{}`},
		{old: `{"Parent":{"Map":{}}}`, now: `{"Parent":{"Map":{"a":{}}}}`},
		{old: `{"Parent":{"Map":{"a":{}}}}`, now: `{"Parent":{"Added":"a","Map":{"a":{"Added":"a"}}}}`, want: true},
		{old: `{"Parent":{}}`, now: `{"Parent":{"Note":"a"}}`},
		{old: `{"Note":"","Limit":null}`, now: `{"Tax":2}`, want: true},
		{old: `{"Limit":0}`, now: `{}`},
		{old: `{"Raw":{"a":false}}`, now: `{"Raw":{"a":"yes"}}`},
		{old: `{"Raw":{"a":1}}`, now: `{"Raw":{"b":1}}`},
		{old: `{"N":0}`, now: `{"N":1}`, zeroIsNew: true},
		{old: `{"N":null}`, now: `{"N":1}`},
		{old: `9007199254740992`, now: `9007199254740993`},
		{old: `{"N":[1],"Tax":0}`, now: `{"N":[1],"Tax":2}`, zeroIsNew: true, want: true},
		{old: `{"N":[1],"Tax":0}`, now: `{"N":[1,2],"Tax":2}`, zeroIsNew: true},
	} {
		old, _ := parseJSON([]byte(c.old))
		now, _ := parseJSON([]byte(c.now))
		rowType := reflect.TypeFor[row]()
		if _, isList := old.([]any); isList {
			rowType = reflect.SliceOf(rowType)
		}
		deploy := comparison{newFields: []string{"$.Added", "$.Tax"}, zeroIsNew: c.zeroIsNew}
		assert.Equal(t, c.want, deploy.agree("$", rowType, old, now), "%+v", c)
	}
}

func TestAReturnToAnOlderLayoutChangesOnlyTheForm(t *testing.T) {
	type row struct{ N, Tax int }
	withoutTax := func(r row) ([]byte, error) { return json.Marshal(struct{ N int }{r.N}) }
	older := NewRows(Erase(flow.WriteOlder(flow.JSON[row](2), withoutTax)))

	const stored = "\x02" + `{"N":1,"Tax":2}`
	for n, want := range map[int]bool{1: true, 2: false} {
		now, err := older.Encode(row{N: n})
		require.NoError(t, err)
		require.Equal(t, want, older.DiffersOnlyInForm(stored, now, nil), now)
	}
}
