package exactjson

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file finds the parts of a document that json.Unmarshal would misread.

// scanner reads a valid document along with its Go type.
type scanner struct {
	data []byte
	at   int

	edits           []edit
	hasLargeInteger bool // in an interface
	hasOtherNames   bool // an edit blanks or renames a member
}

// edit replaces a part of the document, or says why it cannot be read.
type edit struct {
	start, end int
	text       string
	err        error
	isText     bool // it only carries invalid text past encoding/json
}

// scan requires valid JSON.
func scan(data []byte, root *node) scanner {
	s := scanner{data: data}
	s.scanValue(root, false)
	return s
}

// apply returns the edited document. An edit inside another has no effect.
func (s *scanner) apply() (edited []byte, _ error) {
	slices.SortFunc(s.edits, func(a, b edit) int { return cmp.Compare(a.start, b.start) })
	done := 0
	for _, e := range s.edits {
		if e.start < done {
			continue
		}
		if e.err != nil {
			return nil, e.err
		}
		edited = append(append(edited, s.data[done:e.start]...), e.text...)
		done = e.end
	}
	return append(edited, s.data[done:]...), nil
}

// nextToken moves to the next token, past separators, and returns its first byte.
func (s *scanner) nextToken() byte {
	for ; ; s.at++ {
		if c := s.data[s.at]; c > ' ' && c != ',' && c != ':' {
			return c
		}
	}
}

// scanValue reads a value that is decoded into n, or that is ignored if n is nil. It adds edits that get invalid
// text and binary keys past json.Unmarshal as placeholders, and notes large integers in interfaces. It refuses
// invalid text that a type's own method would replace. inKey says that the value is part of a key, where an
// object can stand for a binary string.
func (s *scanner) scanValue(n *node, inKey bool) {
	for n != nil && n.Kind() == reflect.Pointer {
		n = n.elem
	}
	first := s.nextToken()
	start := s.at
	switch {
	case n != nil && n.unmarshals:
		s.scanValue(nil, false)
		if part := s.data[start:s.at]; !isValidText(part) && replacesText(n, part) {
			s.refuseText(start)
		}
	case first == '"':
		isString := n != nil && (n.Kind() == reflect.String || n.Kind() == reflect.Interface)
		if quoted, isSimple := s.readString(); isString && !isSimple && !isValidText(quoted) {
			s.edits = append(s.edits, edit{start: start, end: s.at, text: `"` + bytesPlaceholder(unquote(quoted)) + `"`, isText: true})
		}
	case first == '{' && n != nil && n.Kind() == reflect.Struct:
		s.scanObject(n, inKey)
	case first == '{' && n != nil && n.Kind() == reflect.String && inKey:
		s.scanValue(nil, false)
		if marked, ok := parseBinaryKey(s.data[start:s.at]); ok {
			s.edits = append(s.edits, edit{start: start, end: s.at, text: marked})
		}
	case first == '{' || first == '[':
		key, elem := n, n
		if n != nil && n.Kind() != reflect.Interface {
			key, elem = n.key, n.elem
		}
		for s.at++; s.nextToken() != '}' && s.nextToken() != ']'; {
			if first == '{' {
				s.scanValue(key, false)
			}
			s.scanValue(elem, inKey)
		}
		s.at++
	default:
		for s.at < len(s.data) && !endsLiteral(s.data[s.at]) {
			s.at++
		}
		if n != nil && n.Kind() == reflect.Interface && isLargeInteger(s.data[start:s.at]) {
			s.hasLargeInteger = true
		}
	}
}

func endsLiteral(c byte) bool { return c <= ' ' || c == ',' || c == '}' || c == ']' }

// readString reads a string, and returns it with its quotes. A simple one is ASCII without escapes.
func (s *scanner) readString() (quoted []byte, isSimple bool) {
	rest := s.data[s.at:]
	var bits byte
	i := 1
	for ; rest[i] != '"'; i++ {
		bits |= rest[i]
		if rest[i] == '\\' {
			bits |= utf8.RuneSelf
			i++
		}
	}
	s.at += i + 1
	return rest[:i+1], bits < utf8.RuneSelf
}

// scanObject reads a JSON object that is decoded into the struct n, and makes json.Unmarshal follow jsontype.Match. It blanks a member
// if another one matches the same field better, and renames a member that differs from its field in more than letter case.
func (s *scanner) scanObject(n *node, inKey bool) {
	type member struct {
		field               int
		match               jsontype.Match
		start, nameEnd, end int
	}
	inexact := make([]member, 0, 16)
	best := make([]jsontype.Match, len(n.fields))
	previous := -1

	for s.at++; s.nextToken() != '}'; {
		start := s.at
		i, match := n.findField(s.readName(), previous+1)
		nameEnd := s.at
		if i < 0 {
			s.scanValue(nil, false)
			continue
		}

		previous = i
		earlier := len(s.edits)
		s.scanValue(n.fields[i].node, inKey || n.fields[i].isKey)
		nameRefusals(s.edits[earlier:], n.fields[i].name)
		best[i] = max(best[i], match)
		if match != jsontype.MatchesExactly {
			inexact = append(inexact, member{i, match, start, nameEnd, s.at})
		}
	}
	s.at++

	for _, m := range inexact {
		switch {
		case m.match < best[m.field]:
			s.edits = append(s.edits, edit{start: m.start, end: m.end, text: `"":0`}) // no field has that name
		case m.match == jsontype.MatchesLetters:
			s.edits = append(s.edits, edit{start: m.start, end: m.nameEnd, text: string(quote([]byte(n.fields[m.field].name)))})
		default:
			continue
		}
		s.hasOtherNames = true
	}
}

// nameRefusals adds the name of a field to the errors among its edits.
func nameRefusals(edits []edit, name string) {
	for i, e := range edits {
		if e.err != nil {
			edits[i].err = fmt.Errorf("field %s: %w", name, e.err)
		}
	}
}

func (s *scanner) readName() []byte {
	quoted, isSimple := s.readString()
	if isSimple {
		return quoted[1 : len(quoted)-1]
	}
	var name string
	_ = json.Unmarshal(quoted, &name) // the document is valid
	return []byte(name)
}

func (s *scanner) refuseText(start int) {
	err := fmt.Errorf("the text at byte %d is not valid UTF-8 or has half a surrogate pair, and JSON would change it; "+
		"read it as a json.RawMessage, or convert it in a Source.Codec from flow.NewCodec", start)
	s.edits = append(s.edits, edit{start: start, end: s.at, err: err})
}

// replacesText reports whether a type that unmarshals itself replaces the invalid text in data. It may also keep,
// convert or ignore it.
func replacesText(n *node, data []byte) bool {
	decoded := reflect.New(n.Type)
	isReplaced := func(s string) bool { return strings.Contains(s, "\ufffd") }
	return json.Unmarshal(data, decoded.Interface()) == nil && visited{}.hasString(decoded, isReplaced)
}

// isLargeInteger reports whether a literal is an integer that a float64 would change, in value or when it is written.
func isLargeInteger(literal []byte) bool {
	const exactDigits = 15
	if len(literal) <= exactDigits || bytes.ContainsAny(literal, ".eE") {
		return false
	}
	f, _ := strconv.ParseFloat(string(literal), 64)
	return strconv.FormatFloat(f, 'f', 0, 64) != string(literal) || strconv.FormatFloat(f, 'f', -1, 64) != string(literal)
}
