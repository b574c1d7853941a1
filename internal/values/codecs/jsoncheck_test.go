package codecs

import (
	"encoding/json"
	"math/big"
	"net/netip"
	"reflect"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

type (
	hidden    struct{ n int }
	visible   struct{ N int }
	writeOnly struct{ n int }
	tree      struct {
		*tree
		Children []tree
	}
)

func (w writeOnly) MarshalJSON() ([]byte, error) { return json.Marshal(visible{w.n}) }

// The oracle is encoding/json itself.
func TestJSONCheckAgreesWithRoundTrip(t *testing.T) {
	seven := *big.NewInt(7)
	for _, v := range []any{
		1, struct{}{}, map[string]struct{}{"a": {}}, json.RawMessage("1"), []any{"a"},
		time.Unix(1, 0).UTC(), netip.IPv6Loopback(), tree{tree: nil, Children: []tree{{}}},
		hidden{1}, &hidden{1}, []hidden{{1}}, [1]hidden{{1}}, map[string]*hidden{"a": {1}}, writeOnly{1}, &writeOnly{1},
		struct{ hidden }{hidden{1}}, struct{ visible }{visible{1}}, struct{ v visible }{visible{1}}, struct{ H hidden }{hidden{1}},
		seven, &seven, []big.Int{seven}, [1]big.Int{seven}, map[int]big.Int{1: seven}, struct{ B big.Int }{seven}, &struct{ B big.Int }{seven},
		&struct{ Mu sync.Mutex }{}, struct{ _ int }{},
		struct{ N, cents int }{1, 2},
		struct {
			H hidden `json:"-"`
		}{},
		struct {
			N int `json:"-"`
			n int
		}{0, 1},
	} {
		data, err := json.Marshal(v)
		require.NoError(t, err)
		back := reflect.New(reflect.TypeOf(v))
		survives := json.Unmarshal(data, back.Interface()) == nil && reflect.DeepEqual(v, back.Elem().Interface())
		err = checkJSON(reflect.TypeOf(v))
		require.Equal(t, survives, err == nil, "%T is stored as %s: %v", v, data, err)
	}
}
