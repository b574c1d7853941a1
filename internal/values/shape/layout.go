package shape

import (
	"encoding/json"
	"maps"
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// Layout has the fields of a type, to find the members of a stored document that the type would erase. It is immutable.
type Layout struct {
	root *part
	// zeros has the JSON of each field's zero value, by a path as in Of. A part that accepts any member, such as a map, has PATH.* instead.
	zeros map[string]string
}

// part describes the values at one path. A recursive type leads back to the part with the shortest path.
type part struct {
	path    string
	element *part // of a slice, array or map
	fields  []namedPart
	isFixed bool // it is a struct, and reads only fields
}

type namedPart struct {
	*part
	name string
}

// anyMember ends the path of a part whose members have no declared names.
const anyMember = ".*"

func LayoutOf(t reflect.Type) *Layout {
	l := &Layout{zeros: make(map[string]string)}
	l.root = l.add("$", t, make(map[reflect.Type]*part))
	return l
}

// add describes the type at a path. parents has the types that contain it.
func (l *Layout) add(path string, t reflect.Type, parents map[reflect.Type]*part) *part {
	if p := parents[t]; p != nil {
		return p
	}
	p := &part{path: path}
	parents[t] = p
	defer delete(parents, t)

	switch kind := t.Kind(); {
	case kind == reflect.Pointer && t.Name() == "":
		delete(parents, t) // its target ends a recursion
		return l.add(path, t.Elem(), parents)
	case kind == reflect.Interface, jsontype.CallsUnmarshaler(reflect.PointerTo(t)):
		if !jsontype.HasMarshalText(t) { // which writes a string, as a time does
			l.zeros[path+anyMember] = "null"
		}
	case kind == reflect.Map:
		l.zeros[path+anyMember] = "null"
		p.element = l.add(path+"[]", t.Elem(), parents)
	case kind == reflect.Slice, kind == reflect.Array:
		p.element = l.add(path+"[]", t.Elem(), parents)
	case kind == reflect.Struct:
		l.addFields(p, t, parents)
	}
	return p
}

func (l *Layout) addFields(p *part, t reflect.Type, parents map[reflect.Type]*part) {
	p.isFixed = true
	zero := zeroObject(t)
	written, _ := jsontype.Resolve(jsontype.Flatten(t, jsontype.IsIgnored))

	for _, f := range written {
		if slices.Contains(jsontype.TagOf(f.StructField).Options, "embed") { // it takes members of any name
			p.isFixed = false
			continue
		}
		path := p.path + "." + f.JSONName
		l.zeros[path] = canonical(zero[f.JSONName])
		p.fields = append(p.fields, namedPart{l.add(path, f.Type, parents), f.JSONName})
	}
}

// zeroObject returns the members that the zero value of a struct is written with, or nil if its methods fail.
func zeroObject(t reflect.Type) (members map[string]any) {
	defer func() { _ = recover() }()
	data, _ := json.Marshal(reflect.Zero(t).Interface())
	_ = json.Unmarshal(data, &members)
	return members
}

// canonical returns the JSON of a decoded value. An empty slice or map counts as nil.
func canonical(value any) string {
	data, _ := json.Marshal(value) // it was decoded from JSON
	if text := string(data); text != "[]" && text != "{}" {
		return text
	}
	return "null"
}

// member is a part of a document that no field reads.
type member struct {
	parent, name string
	value        any
}

// appendUnread adds the members of a decoded document that the part does not read.
func (p *part) appendUnread(unread []member, value any) []member {
	if elements, isArray := value.([]any); isArray && p.element != nil {
		for _, element := range elements {
			unread = p.element.appendUnread(unread, element)
		}
	}

	members, _ := value.(map[string]any)
	for _, name := range slices.Sorted(maps.Keys(members)) {
		switch reader := p.readerOf(name, members); {
		case reader != nil:
			unread = reader.appendUnread(unread, members[name])
		case p.isFixed:
			unread = append(unread, member{p.path, name, members[name]})
		}
	}
	return unread
}

// readerOf returns the part that reads one of an object's members, or nil.
func (p *part) readerOf(name string, members map[string]any) *part {
	i, match := jsontype.BestMatch(p.fields, func(f *namedPart) string { return f.name }, name)
	if i < 0 {
		return p.element
	}

	if match < jsontype.MatchesExactly {
		for other := range members {
			if jsontype.MatchOf(p.fields[i].name, other) > match {
				return nil
			}
		}
	}
	return p.fields[i].part
}
