package debezium

import (
	"bytes"
	"encoding/json"
	"iter"
)

// This file takes JSON apart without decoding it, so that the parts that need no conversion keep their bytes.

// value is one valid JSON value without white space around it, or nil for a member that is absent.
type value []byte

const whiteSpace = " \t\r\n"

// parse returns nil unless data is valid JSON.
func parse(data []byte) value {
	if !json.Valid(data) {
		return nil
	}
	return bytes.Trim(data, whiteSpace)
}

func (v value) startsWith(c byte) bool { return len(v) > 0 && v[0] == c }
func (v value) isObject() bool         { return v.startsWith('{') }
func (v value) isArray() bool          { return v.startsWith('[') }
func (v value) isString() bool         { return v.startsWith('"') }
func (v value) isNull() bool           { return v.startsWith('n') }
func (v value) isNumber() bool {
	return v.startsWith('-') || (len(v) > 0 && v[0] >= '0' && v[0] <= '9')
}

// kind describes v in an error, which must not quote it.
func (v value) kind() string {
	switch {
	case v.isObject():
		return "an object"
	case v.isArray():
		return "an array"
	case v.isString():
		return "a string"
	case v.isNumber():
		return "a number"
	case v.isNull(), v == nil:
		return "null"
	}
	return "a boolean"
}

// text returns the content of a string, which may be a part of v. Any other value is returned as it is written.
func (v value) text() []byte {
	if !v.isString() {
		return v
	}
	if bytes.IndexByte(v, '\\') < 0 {
		return v[1 : len(v)-1]
	}

	var text string
	_ = json.Unmarshal(v, &text) // it is a valid string
	return []byte(text)
}

// members yields the names and values of an object, and nothing for any other value.
func (v value) members() iter.Seq2[value, value] {
	return func(yield func(name, member value) bool) {
		if !v.isObject() {
			return
		}
		for name, rest := nextValue(v[1:]); name != nil; name, rest = nextValue(rest) {
			var member value
			member, rest = nextValue(rest)
			if !yield(name, member) {
				return
			}
		}
	}
}

// elements yields the values of an array, and nothing for any other value.
func (v value) elements() iter.Seq[value] {
	return func(yield func(value) bool) {
		if !v.isArray() {
			return
		}
		for element, rest := nextValue(v[1:]); element != nil; element, rest = nextValue(rest) {
			if !yield(element) {
				return
			}
		}
	}
}

// exactMembers returns the members of an object that has exactly these two, and otherwise nil.
func (v value) exactMembers(firstName, secondName string) (first, second value) {
	for name, member := range v.members() {
		switch string(name.text()) {
		case firstName:
			first = member
		case secondName:
			second = member
		default:
			return nil, nil
		}
	}

	if first == nil || second == nil {
		return nil, nil
	}
	return first, second
}

// nextValue returns the next name or value within a valid object or array, or nil at its end.
func nextValue(data []byte) (next value, rest []byte) {
	data = bytes.TrimLeft(data, whiteSpace+",:")

	var size int
	switch data[0] {
	case '}', ']':
		return nil, nil
	case '"':
		size = stringSize(data)
	case '{', '[':
		size = containerSize(data)
	default:
		size = bytes.IndexAny(data, whiteSpace+",}]")
	}
	return data[:size:size], data[size:]
}

func stringSize(data []byte) int {
	i := 1
	for data[i] != '"' {
		if data[i] == '\\' {
			i++
		}
		i++
	}
	return i + 1
}

func containerSize(data []byte) int {
	depth := 1
	i := 1
	for depth > 0 {
		size := 1
		switch data[i] {
		case '"':
			size = stringSize(data[i:])
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		}
		i += size
	}
	return i
}
