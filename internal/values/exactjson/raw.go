package exactjson

import (
	"bytes"
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
	"strconv"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file keeps the bytes of a json.RawMessage. json.Marshal removes their white space, escapes HTML in them, and writes null
// for nil. So the document is corrected afterwards: each message gets its own bytes. Nil stays null, as other readers expect.

// rawMark is white space that marks what json.Unmarshal would not restore: it surrounds a message that has white space at an end, or
// that is null behind a pointer. Without a second mark, the null after it stands for nil. Other readers ignore it, and no
// formatter writes it. It is stored; see docs/internals/format.md.
const rawMark = "\r\t\r\r \t\t\r"

const whiteSpace = " \t\r\n"

// rewriteRawMessages corrects the document that encoding/json has written for a value. Only one that is read back gets marks.
func rewriteRawMessages(data []byte, value any, isStored bool) []byte {
	if !mayChangeRawIn(value) {
		return data
	}

	v := reflect.ValueOf(value)
	w := rawWalker{data: data, isStored: isStored}
	w.walk(v, nodeOf(v.Type()), false)
	corrected, _ := w.apply() // these edits have no errors
	return corrected
}

// restoreRaw corrects the messages that have marks in data, from which json.Unmarshal has decoded target.
func restoreRaw(data []byte, target any, root *node) {
	if !root.hasRaw || !bytes.Contains(data, []byte(rawMark)) {
		return
	}
	v := reflect.ValueOf(target).Elem()
	w := rawWalker{data: data, isReading: true}
	w.walk(v, nodeOf(v.Type()), false)
}

// mayChangeRawIn is mayChangeRaw for a value of any type. It needs no reflection for what json.Unmarshal puts into an any.
func mayChangeRawIn(value any) bool {
	switch value := value.(type) {
	case nil, bool, float64, string, json.Number:
		return false
	case []any:
		return slices.ContainsFunc(value, mayChangeRawIn)
	case map[string]any:
		for _, member := range value {
			if mayChangeRawIn(member) {
				return true
			}
		}
		return false
	}

	v := reflect.ValueOf(value)
	return mayChangeRaw(v, nodeOf(v.Type()))
}

// mayChangeRaw reports whether v may have a json.RawMessage whose bytes encoding/json does not preserve: a
// message that is empty or null, or has white space or characters that get escaped. If v has none, the caller
// can skip the slower walk through the encoded document.
func mayChangeRaw(v reflect.Value, n *node) bool {
	if n.Type == rawType {
		raw := v.Bytes()
		return len(raw) == 0 || raw[0] == 'n' || slices.ContainsFunc(raw, mayBeRewritten)
	}
	if !n.mayHaveRaw() || n.marshalsItself(v) {
		return n.mayPromoteRaw(v)
	}

	switch n.Kind() {
	case reflect.Interface:
		return !v.CanInterface() || mayChangeRawIn(v.Interface())
	case reflect.Pointer:
		return !v.IsNil() && mayChangeRaw(v.Elem(), n.elem)
	case reflect.Slice, reflect.Array, reflect.Map:
		for _, elem := range v.Seq2() {
			if mayChangeRaw(elem, n.elem) {
				return true
			}
		}
	case reflect.Struct:
		for _, f := range n.fields {
			if part, err := v.FieldByIndexErr(f.index); err == nil && mayChangeRaw(part, f.node) {
				return true
			}
		}
	}
	return false
}

func mayBeRewritten(c byte) bool {
	const startOfLineSeparator = 0xe2 // U+2028 and U+2029
	return c <= ' ' || c == '<' || c == '>' || c == '&' || c == startOfLineSeparator
}

// rawWalker reads a valid document along with its value, and stops at each json.RawMessage.
type rawWalker struct {
	scanner
	isReading bool // it changes the value; otherwise it adds edits
	isStored  bool
}

// walk reads the part of the document that stands for v, and corrects each json.RawMessage in it: in v if
// w.isReading is set, and otherwise by adding an edit of the document. If a flow.Upgrade has changed the
// document, the two may not correspond. isPointedTo says that a pointer leads directly to v.
func (w *rawWalker) walk(v reflect.Value, n *node, isPointedTo bool) {
	first := w.nextToken()
	if !v.IsValid() {
		w.skip()
		return
	}

	switch kind := n.Kind(); {
	case n.Type == rawType && w.isReading:
		w.read(v)
	case n.Type == rawType:
		w.write(v.Bytes(), isPointedTo)
	case n.mayPromoteRaw(v) && !w.isReading:
		w.writePromoted(v)
	case !n.mayHaveRaw() || n.marshalsItself(v):
		w.skip()
	case kind == reflect.Interface && !v.IsNil():
		w.walk(v.Elem(), nodeOf(v.Elem().Type()), false)
	case kind == reflect.Pointer:
		// json.Unmarshal turns null into a nil pointer. A rawMark shows that the pointer led to a
		// message.
		isDropped := w.isReading && v.IsNil() && n.pointsToRaw() && w.followsRawMark()
		if isDropped && v.CanSet() {
			v.Set(reflect.New(n.elem.Type))
		}
		w.walk(v.Elem(), n.elem, true)
	case kind == reflect.Struct && first == '{':
		w.walkFields(v, n)
	case kind == reflect.Map && first == '{':
		w.walkMap(v, n)
	case (kind == reflect.Slice || kind == reflect.Array) && first == '[':
		w.walkList(v, n)
	default:
		w.skip()
	}
}

func (w *rawWalker) skip() { w.scanValue(nil, false) }

func (w *rawWalker) walkList(v reflect.Value, n *node) {
	w.at++
	for i := 0; w.nextToken() != ']'; i++ {
		if i < v.Len() {
			w.walk(v.Index(i), n.elem, false)
		} else {
			w.skip()
		}
	}
	w.at++
}

func (w *rawWalker) walkMap(v reflect.Value, n *node) {
	keys := keysByName(v)
	for w.at++; w.nextToken() != '}'; {
		quoted, _ := w.readString()
		key := keys[string(unquote(quoted))] // with the bytes of invalid text
		switch {
		case !key.IsValid():
			w.skip()
		case w.isReading: // an element cannot be changed in its map
			elem := addressOf(v.MapIndex(key)).Elem()
			w.walk(elem, n.elem, false)
			v.SetMapIndex(key, elem)
		default:
			w.walk(v.MapIndex(key), n.elem, false)
		}
	}
	w.at++
}

func (w *rawWalker) walkFields(v reflect.Value, n *node) {
	previous := -1
	for w.at++; w.nextToken() != '}'; {
		i, match := n.findField(w.readName(), previous+1)
		if match != jsontype.MatchesExactly || n.fields[i].hasEmbedOption {
			w.skip()
			continue
		}
		previous = i

		f := n.fields[i]
		part, _ := v.FieldByIndexErr(f.index) // not valid behind a nil pointer
		w.walk(part, f.node, false)
	}
	w.at++
}

// write adds an edit that replaces the next value of the document with raw, the json.RawMessage for which the
// value was written. isPointedTo says that a pointer leads directly to the message.
//
// In a stored document, rawMark, a special run of white space, marks what json.Unmarshal would not restore. One
// mark precedes a nil message. Two surround a message that has white space at an end, or is null behind a
// pointer.
func (w *rawWalker) write(raw []byte, isPointedTo bool) {
	start := w.at
	w.skip()

	isPadded := len(bytes.Trim(raw, whiteSpace)) < len(raw)
	dropsPointer := isPointedTo && string(raw) == "null"
	var text string
	switch {
	case raw == nil && w.isStored:
		text = rawMark + "null"
	case w.isStored && (isPadded || dropsPointer):
		text = rawMark + string(raw) + rawMark
	case raw == nil, bytes.Equal(raw, w.data[start:w.at]):
		return
	default:
		text = string(raw)
	}
	w.edits = append(w.edits, edit{start: start, end: w.at, text: text})
}

// writePromoted replaces the next value of the document with what the method of v returns.
func (w *rawWalker) writePromoted(v reflect.Value) {
	var text []byte
	if marshaler, ok := reflect.TypeAssert[json.Marshaler](addressOf(v)); ok {
		text, _ = marshaler.MarshalJSON() // it has succeeded for json.Marshal
	}

	if json.Valid(text) {
		w.write(bytes.Trim(text, whiteSpace), false)
	} else {
		w.skip()
	}
}

// read consumes the next value of the document, and restores the json.RawMessage v if write has marked the
// value with rawMark. The bytes between two marks are the exact message, and null
// after a single mark stands for nil.
func (w *rawWalker) read(v reflect.Value) {
	isMarked := w.followsRawMark()
	start := w.startOfWhiteSpace()
	w.skip()
	if !isMarked || !v.CanSet() {
		return
	}

	end := len(w.data) - len(bytes.TrimLeft(w.data[w.at:], whiteSpace))
	raw, isClosed := bytes.CutSuffix(w.data[start+len(rawMark):end], []byte(rawMark))
	if isClosed {
		v.SetBytes(bytes.Clone(raw))
	} else if string(raw) == "null" {
		v.SetZero()
	}
}

// followsRawMark reports whether the white space before the current token starts with a mark.
func (w *rawWalker) followsRawMark() bool {
	return bytes.HasPrefix(w.data[w.startOfWhiteSpace():], []byte(rawMark))
}

func (w *rawWalker) startOfWhiteSpace() int { return len(bytes.TrimRight(w.data[:w.at], whiteSpace)) }

// keysByName returns the keys of a map by their names in JSON. A name that several keys have gets none.
func keysByName(v reflect.Value) map[string]reflect.Value {
	keys := make(map[string]reflect.Value, v.Len())
	for key := range v.Seq() {
		name, ok := nameOfKey(key)
		if _, isTaken := keys[name]; ok && isTaken {
			keys[name] = reflect.Value{}
		} else if ok {
			keys[name] = key
		}
	}
	return keys
}

// nameOfKey returns the member name that encoding/json writes for a map key. ok is false if the name is
// unknown.
func nameOfKey(key reflect.Value) (name string, ok bool) {
	if key.Kind() == reflect.String {
		return key.String(), true
	}
	if key.Kind() == reflect.Pointer && key.IsNil() {
		return "", true
	}
	if marshaler, isText := reflect.TypeAssert[encoding.TextMarshaler](key); isText {
		text, err := marshaler.MarshalText()
		return string(text), err == nil
	}
	if key.CanInt() {
		return strconv.FormatInt(key.Int(), 10), true
	}
	if key.CanUint() {
		return strconv.FormatUint(key.Uint(), 10), true
	}
	return "", false
}
