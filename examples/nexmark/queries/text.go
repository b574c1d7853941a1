package queries

import (
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence/flow"
)

// text returns a codec that writes the int64 and string fields of a T as columns, separated by '|'. A slice is its length
// and then its elements, and a pointer is like a slice of at most one. It is faster and shorter than JSON.
func text[T any]() flow.Codec[T] {
	return flow.NewCodec("columns", 1,
		func(value T) ([]byte, error) { return encodeColumns(reflect.ValueOf(&value).Elem()) },
		decodeColumns[T])
}

func decodeColumns[T any](data []byte) (value T, err error) {
	r := columnReader{rest: string(data)}

	// Every input is one of the three events, so they are read without reflection.
	switch event := any(&value).(type) {
	case *Person:
		*event = r.person()
	case *Auction:
		*event = r.auction()
	case *Bid:
		*event = r.bid()
	default:
		other := new(T) // reflection on value would move it to the heap for the events too
		r.read(reflect.ValueOf(other).Elem())
		value = *other
	}

	if !r.ended {
		r.fail(errors.New("too many columns"))
	}
	return value, r.err
}

// scratchBytes is the size of the buffer on the stack in which columns are formatted. Longer values continue on the heap.
const scratchBytes = 256

// row formats a result as the codec does. It panics if a string contains '|', which no decoded string does.
func row(columns ...any) string {
	data := make([]byte, 0, scratchBytes)
	for _, column := range columns {
		var err error
		data, err = appendColumns(data, reflect.ValueOf(column))
		if err != nil {
			panic(err)
		}
	}
	return string(data[:len(data)-1])
}

func encodeColumns(v reflect.Value) ([]byte, error) {
	data, err := appendColumns(make([]byte, 0, scratchBytes), v)
	if err != nil {
		return nil, err
	}
	return append([]byte{}, data[:len(data)-1]...), nil // never nil, which would be a tombstone
}

// appendColumns appends each column of v, followed by '|'.
func appendColumns(data []byte, v reflect.Value) (_ []byte, err error) {
	switch v.Kind() {
	case reflect.Int, reflect.Int64:
		return append(strconv.AppendInt(data, v.Int(), 10), '|'), nil
	case reflect.String:
		if strings.Contains(v.String(), "|") {
			return nil, fmt.Errorf("column %.100q: must not contain '|'", v.String())
		}
		return append(append(data, v.String()...), '|'), nil
	case reflect.Struct:
		for i := 0; i < v.NumField() && err == nil; i++ {
			data, err = appendColumns(data, v.Field(i))
		}
	case reflect.Slice:
		data = append(strconv.AppendInt(data, int64(v.Len()), 10), '|')
		fallthrough
	case reflect.Array:
		for i := 0; i < v.Len() && err == nil; i++ {
			data, err = appendColumns(data, v.Index(i))
		}
	case reflect.Pointer:
		if v.IsNil() {
			return append(data, "0|"...), nil
		}
		return appendColumns(append(data, "1|"...), v.Elem())
	default:
		err = fmt.Errorf("a %v cannot be a column", v.Type())
	}
	return data, err
}

// columnReader is the inverse of appendColumns.
type columnReader struct {
	rest  string
	ended bool  // the last column has been read
	err   error // the first failure
}

func (r *columnReader) person() (p Person) {
	p.ID = r.integer()
	p.Name = r.column()
	p.Email = r.column()
	p.CreditCard = r.column()
	p.City = r.column()
	p.State = r.column()
	p.DateTime = r.integer()
	p.Extra = r.column()
	return p
}

func (r *columnReader) auction() (a Auction) {
	a.ID = r.integer()
	a.ItemName = r.column()
	a.Description = r.column()
	a.InitialBid = r.integer()
	a.Reserve = r.integer()
	a.DateTime = r.integer()
	a.Expires = r.integer()
	a.Seller = r.integer()
	a.Category = r.integer()
	a.Extra = r.column()
	return a
}

func (r *columnReader) bid() (b Bid) {
	b.Auction = r.integer()
	b.Bidder = r.integer()
	b.Price = r.integer()
	b.Channel = r.column()
	b.URL = r.column()
	b.DateTime = r.integer()
	b.Extra = r.column()
	return b
}

func (r *columnReader) read(v reflect.Value) {
	switch v.Kind() {
	case reflect.Int, reflect.Int64:
		v.SetInt(r.integer())
	case reflect.String:
		v.SetString(r.column())
	case reflect.Struct:
		for _, field := range v.Fields() {
			r.read(field)
		}
	case reflect.Slice:
		n := r.length(len(r.rest))
		v.Grow(n)
		v.SetLen(n)
		fallthrough
	case reflect.Array:
		for i := range v.Len() {
			r.read(v.Index(i))
		}
	case reflect.Pointer:
		if r.length(1) == 1 {
			v.Set(reflect.New(v.Type().Elem()))
			r.read(v.Elem())
		}
	default:
		r.fail(fmt.Errorf("a %v cannot be a column", v.Type()))
	}
}

func (r *columnReader) column() string {
	if r.ended {
		r.fail(errors.New("too few columns"))
	}
	end := strings.IndexByte(r.rest, '|')
	column := r.rest
	if end < 0 {
		r.rest, r.ended = "", true
		return column
	}
	r.rest = column[end+1:]
	return column[:end]
}

func (r *columnReader) integer() int64 {
	column := r.column()
	if n, err := strconv.Atoi(column); err == nil {
		return int64(n)
	}

	// Atoi is faster, but an int may have only 32 bits.
	n, err := strconv.ParseInt(column, 10, 64)
	r.fail(err)
	return n
}

func (r *columnReader) length(limit int) int {
	n := r.integer()
	if n < 0 || n > int64(limit) {
		r.fail(fmt.Errorf("length %d: must be from 0 to %d", n, limit))
		return 0
	}
	return int(n)
}

func (r *columnReader) fail(err error) {
	if err != nil && r.err == nil {
		r.err = err
	}
}
