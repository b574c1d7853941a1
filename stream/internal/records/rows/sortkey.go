package rows

import (
	"encoding/binary"
	"math"
	"reflect"
	"time"
)

// SortKey returns the position of a row in a ranking. Sort keys compare bytewise: the highest score first, and then the lowest key.
// Different row keys have different sort keys. score has a type of cmp.Ordered, and key one that package keys accepts.
func SortKey(score, key any) string {
	sortKey := appendOrdered(make([]byte, 0, 64), reflect.ValueOf(score))
	for i := range sortKey { // no encoding is a prefix of another, so this reverses their order
		sortKey[i] = ^sortKey[i]
	}
	return string(appendOrdered(sortKey, reflect.ValueOf(key)))
}

// ScoreKind names the encoding of a score's type. The sort keys of types with the same name can be compared.
func ScoreKind(t reflect.Type) string {
	switch zero := reflect.Zero(t); {
	case zero.CanFloat():
		return "float"
	case t.Kind() == reflect.String:
		return "string"
	}
	return "integer"
}

// appendOrdered appends bytes that sort as the values of a type do. Structs and arrays sort by their parts in turn.
func appendOrdered(b []byte, v reflect.Value) []byte {
	switch {
	case v.CanInt():
		return appendSigned(b, v.Int())
	case v.CanUint(): // as for a signed integer of that value, because a deploy may change one type into the other
		return binary.BigEndian.AppendUint64(append(b, 1), v.Uint())
	case v.CanFloat():
		return binary.BigEndian.AppendUint64(b, orderedBits(v.Float()))
	case v.Kind() == reflect.String:
		return appendTerminated(b, v.String())
	case v.Kind() == reflect.Bool:
		return appendBool(b, v.Bool())
	case v.Type() == reflect.TypeFor[time.Time]():
		t, _ := reflect.TypeAssert[time.Time](v)
		return binary.BigEndian.AppendUint32(appendSigned(b, t.Unix()), uint32(t.Nanosecond()))
	case v.Kind() == reflect.Array:
		for i := range v.Len() {
			b = appendOrdered(b, v.Index(i))
		}
	case v.Kind() == reflect.Struct:
		fields := v.NumField() // v.Fields would also describe each field, for every row
		for i := range fields {
			b = appendOrdered(b, v.Field(i))
		}
	}
	return b
}

func appendBool(b []byte, value bool) []byte {
	if value {
		return append(b, 1)
	}
	return append(b, 0)
}

func appendSigned(b []byte, n int64) []byte {
	return binary.BigEndian.AppendUint64(appendBool(b, n >= 0), uint64(n))
}

// orderedBits follows cmp.Compare: NaN is below all other values, and the two zeros are equal.
func orderedBits(f float64) uint64 {
	const signBit = 1 << 63
	switch {
	case math.IsNaN(f):
		return 0
	case f < 0:
		return ^math.Float64bits(f)
	}
	return math.Float64bits(f) | signBit
}

// appendTerminated ends a string with two zeros, and escapes the zeros within it.
func appendTerminated(b []byte, s string) []byte {
	for i := range len(s) {
		b = append(b, s[i])
		if s[i] == 0 {
			b = append(b, 0xff)
		}
	}
	return append(b, 0, 0)
}
