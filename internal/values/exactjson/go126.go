package exactjson

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file keeps a value that Go 1.26 has stored from being lost. That version ignored some tags and methods that encoding/json
// now applies; see docs/internals/format.md#versions-of-go.
//
// Say a field T has the tag `json:"°C"`. Go 1.26 stored {"T":7}, and json.Unmarshal now skips that member and leaves T zero. So a
// document is refused if it has a field under its former name. Only a type with such a tag pays for that check.

// The remedies for a value that the library has stored, and for a record of the user's topic.
const (
	convertGo126 = "raise the version of flow.JSON, and pass an Upgrade that converts the stored JSON (see docs/internals/format.md#versions-of-go)"
	readGo126    = "give the type an UnmarshalJSON method that reads both names, or a field for that member (see docs/internals/format.md#versions-of-go)"
)

// formerName is the name of a member that only Go 1.26 wrote.
type formerName struct {
	name    string
	present string // the member that has its value now; empty if the option "embed" has dissolved it
}

var (
	go126TagName = regexp.MustCompile(`^[\pL\p{Nd}!#$%&()*+\-./:;<=>?@\[\]^_{|}~ ]*$`)
	identifier   = regexp.MustCompile(`^[\pL_][\pL\pN_]*`)
)

// formerNamesOf returns the names under which Go 1.26 stored a field, if json.Unmarshal no longer finds it there.
func formerNamesOf(f jsontype.Field) (names []formerName) {
	tag := jsontype.TagOf(f.StructField)
	if tag.Name == "" && slices.Contains(tag.Options, "embed") && dissolves(f) {
		return []formerName{{name: f.Name}}
	}

	present := tag.Name
	if strings.ContainsAny(present, "\"'`\\") { // encoding/json takes only the start of such a name, if any
		present = identifier.FindString(present)
	}
	if go126TagName.MatchString(tag.Name) || present == "" || strings.EqualFold(present, f.Name) {
		return nil
	}

	if !jsontype.IsEmbeddedStruct(f.StructField) {
		return []formerName{{f.Name, present}}
	}
	for _, inner := range membersOf(f.Type) { // without a valid name, the struct was inlined
		names = append(names, formerName{inner.JSONName, present})
	}
	return names
}

// dissolves reports whether the option "embed" leaves no member with the field's name. An embedded map can have any key.
func dissolves(f jsontype.Field) bool {
	t := jsontype.Indirect(f.Type)
	hasFieldsName := func(inner jsontype.Field) bool { return inner.JSONName == f.Name }
	return t.Kind() == reflect.Struct && !slices.ContainsFunc(membersOf(t), hasFieldsName)
}

func membersOf(structType reflect.Type) []jsontype.Field {
	written, _ := jsontype.Resolve(jsontype.Flatten(jsontype.Indirect(structType), isOmitted))
	return written
}

// isMember reports whether another field of the struct has the name, and so has always been stored under it.
func (n *node) isMember(former formerName) bool {
	i, found := n.byName[former.name]
	return found && !n.fields[i].hasEmbedOption
}

func (n *node) hasTagUnknownToGo126() bool { return len(n.formerNames) > 0 || n.hasNewOption }

// hasOptionUnknownToGo126 reports whether a field's tag has an option that Go 1.26 ignored, and that can make json.Unmarshal fail.
func hasOptionUnknownToGo126(f jsontype.Field) bool {
	isNamedPointer := f.Type.Kind() == reflect.Pointer && f.Type.Name() != ""
	return slices.ContainsFunc(jsontype.TagOf(f.StructField).Options, func(option string) bool {
		return option == "embed" || strings.HasPrefix(option, "string ") || (option == "string" && isNamedPointer)
	})
}

// hasMarshalerUnknownToGo126 reports whether the type, or its key, is now written by a method whose result may not be read back.
func (n *node) hasMarshalerUnknownToGo126() bool {
	if n.key != nil && n.key.hasMarshalerUnknownToGo126() {
		return true
	}
	if !n.pointerMarshals || jsontype.HasMarshaler(reflect.PointerTo(n.Type)) {
		return false
	}
	embedsNumber := n.embedsMarshaler && slices.ContainsFunc(n.fields, func(f field) bool { return f.Type == numberType })
	return !n.unmarshals || embedsNumber
}

// checkDecoded takes the result of decoding a stored document. It fails if the decoder has skipped a member that Go 1.26 wrote, and
// adds the remedy to an error that such a document can have caused.
func (n *node) checkDecoded(data []byte, decodeErr error) error {
	if !n.differsInGo126 {
		return decodeErr
	}
	if decodeErr != nil {
		return fmt.Errorf("%w; if a build with Go 1.26 has stored the value, %s", decodeErr, convertGo126)
	}

	return n.checkNames(data, convertGo126)
}

// checkNames fails if a valid document has a field of the type under its former name.
func (n *node) checkNames(data []byte, remedy string) error {
	var document any
	_ = json.Unmarshal(data, &document) // a number that is out of range does not matter
	if err := n.checkFormerNames(document); err != nil {
		return fmt.Errorf("%w; %s", err, remedy)
	}
	return nil
}

// checkFormerNames is checkNames for a decoded document.
func (n *node) checkFormerNames(document any) error {
	if n == nil {
		return nil
	}
	if n.Kind() == reflect.Pointer {
		return n.elem.checkFormerNames(document)
	}

	elements, _ := document.([]any)
	for _, element := range elements {
		if err := n.elem.checkFormerNames(element); err != nil {
			return err
		}
	}

	object, _ := document.(map[string]any)
	for _, former := range n.formerNames {
		if former.isIn(object) && n.loses(object, former.name) {
			return fmt.Errorf("a %v has the member %q, which Go 1.26 wrote, but which encoding/json no longer reads because of the field's tag",
				n.Type, former.name)
		}
	}
	for name, member := range object {
		part := n.elem
		if i, _ := n.findField([]byte(name), 0); i >= 0 {
			part = n.fields[i].node
		}
		if err := part.checkFormerNames(member); err != nil {
			return err
		}
	}
	return nil
}

// isIn reports whether an object has the field as Go 1.26 wrote it.
func (f formerName) isIn(object map[string]any) bool {
	_, hasFormer := object[f.name]
	_, hasPresent := object[f.present]
	return hasFormer && !hasPresent
}

// loses reports whether decoding an object skips a member that has a value. The type's own method may know the member's name.
func (n *node) loses(object map[string]any, name string) bool {
	if member := reflect.ValueOf(object[name]); !member.IsValid() || member.IsZero() {
		return false
	}

	decode := func(object map[string]any) any {
		data, _ := json.Marshal(object)
		target := reflect.New(n.Type).Interface()
		_ = json.Unmarshal(data, target) // only the difference matters
		return target
	}
	without := maps.Clone(object)
	delete(without, name)
	return !n.unmarshals || reflect.DeepEqual(decode(object), decode(without))
}
