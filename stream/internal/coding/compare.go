package coding

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"maps"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/values/shape"
)

// This file compares a row from before a deploy with the row that replaces it.

// DiffersOnlyInForm reports whether two results of Encode agree in all fields that both have. It is false if either is "".
// Only JSON shows which fields a stored row has. With another codec, a field that is zero in the old row counts as new.
func (r *Rows) DiffersOnlyInForm(old, now string) bool {
	if old == "" || now == "" {
		return false
	}
	if r.DecodeAlike(old, now) {
		return true
	}

	oldFields, oldIsJSON := parseJSON(withoutVersion(old))
	newFields, newIsJSON := parseJSON(withoutVersion(now))
	if oldIsJSON && newIsJSON {
		return comparison{kinds: r.kinds()}.agree("$", oldFields, newFields)
	}

	oldFields, oldIsReadable := r.decodeToJSON(old)
	newFields, newIsReadable := r.decodeToJSON(now)
	return oldIsReadable && newIsReadable && comparison{kinds: r.kinds(), zeroIsNew: true}.agree("$", oldFields, newFields)
}

// lazyKinds defers shape.Of until a backfill needs the result.
func lazyKinds(t reflect.Type) func() map[string]string {
	return sync.OnceValue(func() map[string]string {
		kinds, _ := shape.Of(t) // with another codec, the type need not suit JSON
		return kinds
	})
}

func withoutVersion(encoded string) []byte {
	data := []byte(encoded)
	_, size := binary.Uvarint(data)
	return data[max(size, 0):]
}

func parseJSON(data []byte) (value any, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	err := decoder.Decode(&value)
	return value, err == nil && json.Valid(data)
}

// decodeToJSON decodes a stored row and returns it as a generic JSON value, so that the rows of any codec can
// be compared field by field. ok is false if user code fails or panics.
func (r *Rows) decodeToJSON(encoded string) (_ any, ok bool) {
	var data []byte
	err := usercode.Guard(func() error {
		value, err := r.Decode(encoded)
		if err == nil {
			data, err = json.Marshal(value)
		}
		return err
	})
	if err != nil {
		return nil, false
	}
	return parseJSON(data)
}

// comparison compares two results of parseJSON.
type comparison struct {
	kinds     map[string]string // by path; see shape.Of
	zeroIsNew bool
}

// agree reports whether two results of parseJSON are equal in all fields that both have. A value whose JSON
// type has changed counts as equal, except for a change to or from null. With zeroIsNew, an old value of zero
// agrees with anything.
func (c comparison) agree(path string, old, now any) bool {
	if c.zeroIsNew && isZero(old) {
		return true
	}
	if reflect.TypeOf(old) != reflect.TypeOf(now) {
		isRetyped := old != nil && now != nil
		return isRetyped
	}

	elementsAgree := func(old, now any) bool { return c.agree(path+"[]", old, now) }
	switch old := old.(type) {
	case map[string]any:
		if c.kinds[path] == "map" { // its keys are data, not fields
			return maps.EqualFunc(old, now.(map[string]any), elementsAgree)
		}
		for name, value := range now.(map[string]any) {
			if earlier, isShared := old[name]; isShared && !c.agree(path+"."+name, earlier, value) {
				return false
			}
		}
		return true
	case []any:
		return slices.EqualFunc(old, now.([]any), elementsAgree)
	case json.Number:
		return isSameNumber(old, now.(json.Number))
	}
	return old == now
}

func isZero(value any) bool {
	switch value {
	case nil, false, "", json.Number("0"), "0001-01-01T00:00:00Z":
		return true
	}
	list, isList := value.([]any)
	return isList && len(list) == 0
}

// isSameNumber allows for the rounding of floats, because a backfill adds a sum's rows in another order.
func isSameNumber(a, b json.Number) bool {
	if !strings.ContainsAny(string(a+b), ".eE") {
		return a == b
	}

	const relativeError = 1e-12
	x, _ := a.Float64()
	y, _ := b.Float64()
	return a == b || math.Abs(x-y) <= relativeError*math.Abs(x)
}
