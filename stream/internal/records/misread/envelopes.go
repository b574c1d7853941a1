package misread

import (
	"encoding/base64"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// This file finds an envelope that only the documents have, or only their type. It has special advice for Debezium's envelope,
// because a type that only unwraps the new row would take a deletion for an empty row.

// payloadNames are the members in which Kafka Connect, Debezium, CloudEvents and EventBridge put their payloads.
var payloadNames = []string{"payload", "after", "data", "detail"}

// checkEnvelope checks whether the struct's fields stay empty because the document wraps them in an envelope, such
// as "payload". unread names the JSON members that no field reads, and read has the values of the other
// members by field label. If there is no envelope, the result has an empty problem.
func (n *typeNode) checkEnvelope(members object, unread []string, read map[string]any) observation {
	var path []string
	var most int
	consider := func(inner object, names ...string) {
		found, lacksRequired := n.countMissingIn(inner, read)
		// An envelope can share names such as "id" with its payload, but so can any object with its parts.
		isPlausible := len(read) == 0 || (slices.Contains(payloadNames, names[0]) && !lacksRequired)
		if isPlausible && found > most {
			path, most = names, found
		}
	}

	// The fields can be one level down, or two, as in payload.after. The object that has most of them wins.
	for _, name := range unread {
		inner, _ := members[name].(object)
		consider(inner, name)
		for _, innerName := range slices.Sorted(maps.Keys(inner)) {
			innermost, _ := inner[innerName].(object)
			consider(innermost, name, innerName)
		}
	}

	// A deletion may have none of the row's fields, and must not be taken for an object with other names.
	toChange, hasChange := debeziumEnvelopePath(members)
	if path == nil && hasChange && len(read) == 0 && n.hasRequiredField() {
		path = append(toChange, rowAfterChange)
	}
	if path == nil {
		return observation{}
	}

	problem := fmt.Sprintf("fields of %s stay empty, because documents have them in an envelope, under %.80q; %s",
		n.name, strings.Join(path, "."), envelopeRemedy(n.name, path, hasChange))

	return observation{suspect, problem} // it may just be another kind of event
}

// envelopeRemedy says how to read the named type at a path. hasChange says that the document has Debezium's envelope.
func envelopeRemedy(typeName string, path []string, hasChange bool) string {
	last := len(path) - 1
	isRow := path[last] == rowAfterChange || (hasChange && path[last] == rowBeforeChange)
	switch {
	case isRow:
		return changeRemedy(typeName, path[:last])
	case hasChange: // the type is meant for the change itself
		return fmt.Sprintf("for a table, pass %s to FromTable; for events, read a %s instead", debeziumTable, wrapperOf(typeName, path))
	}
	return fmt.Sprintf("read a %s instead", wrapperOf(typeName, path))
}

// wrapperOf returns the declaration of a type that reads the named type at a path.
func wrapperOf(typeName string, path []string) string {
	for _, name := range slices.Backward(path) {
		typeName = fmt.Sprintf("struct{ Value %s `json:%.40q` }", typeName, name)
	}
	return typeName
}

// countMissingIn counts the fields that have not been read, and that inner has in any spelling. Optional fields count only if
// nothing has been read.
func (n *typeNode) countMissingIn(inner object, read map[string]any) (found int, lacksRequired bool) {
	spellings := spellingsIn(inner)
	for _, f := range n.fields {
		_, isRead := read[f.label]
		mayBeOmitted := f.isOptional && len(read) > 0
		if isRead || mayBeOmitted {
			continue
		}

		if spellings[f.spelling] {
			found++
		} else if !f.isOptional {
			lacksRequired = true
		}
	}
	return found, lacksRequired
}

func spellingsIn(members object) map[string]bool {
	spellings := make(map[string]bool, len(members))
	for name := range members {
		spellings[spellingOf(name)] = true
	}
	return spellings
}

// cloudEventAttributes are those of the specification. A type may be meant to read them, even where an event omits them.
var cloudEventAttributes = []string{"specversion", "id", "source", "type", "subject", "time", "datacontenttype", "dataschema"}

func isCloudEvent(members object) bool {
	_, hasVersion := members["specversion"].(string)
	return hasVersion && members["type"] != nil
}

// fieldInCloudEvent returns a field that stays empty because it is in the data of a CloudEvent, or nil.
func (n *typeNode) fieldInCloudEvent(members object, unread []string, read map[string]any) (_ *field, problem string) {
	knowsFormat := n.fieldFor("specversion") != nil
	if !isCloudEvent(members) || knowsFormat { // a type with that attribute is meant for the event, and not for its data
		return nil, ""
	}

	for _, p := range n.payloadsOf(members, unread) {
		if f := n.fieldOnlyIn(p.members, read); f != nil {
			return f, fmt.Sprintf("%s stays empty, because documents are CloudEvents that have it under %q; "+
				"fields such as an ID come from the event instead of its data; %s", f.label, strings.Join(p.path, "."), p.remedy)
		}
	}
	return nil, ""
}

// payload is an object in a CloudEvent, with the way to read it.
type payload struct {
	members object
	path    []string
	remedy  string
}

// payloadsOf returns the objects in the unread data of a CloudEvent that the struct may be meant for.
func (n *typeNode) payloadsOf(event object, unread []string) (all []payload) {
	inText := func(text []byte, name, typeName string) {
		members, _ := parse(text).(object)
		path := []string{name}
		all = append(all, payload{members, path, fmt.Sprintf("read a %s instead, and decode the JSON in it", wrapperOf(typeName, path))})
	}

	if encoded, ok := event["data_base64"].(string); ok && slices.Contains(unread, "data_base64") {
		text, _ := base64.StdEncoding.DecodeString(encoded) // otherwise it has no members
		inText(text, "data_base64", "[]byte")
	}
	if !slices.Contains(unread, "data") {
		return all
	}
	if text, ok := event["data"].(string); ok {
		inText([]byte(text), "data", "string")
	}

	// Debezium puts its own envelope into the data.
	for _, path := range [][]string{{"data"}, {"data", "after"}, {"data", "payload"}, {"data", "payload", "after"}} {
		members := event
		for _, name := range path {
			members, _ = members[name].(object)
		}

		wrapper := wrapperOf(n.name, path)
		if last := len(path) - 1; path[last] == rowAfterChange { // a deletion has no such row
			wrapper = changeTypeOf(n.name, path[:last])
		}
		all = append(all, payload{members, path, fmt.Sprintf("read a %s instead", wrapper)})
	}
	return all
}

// fieldOnlyIn returns a field that has not been read, and that the data of a CloudEvent has. An optional one may be meant for an
// extension attribute, so it counts only if the data also has all that has been read.
func (n *typeNode) fieldOnlyIn(data object, read map[string]any) (optional *field) {
	spellings := spellingsIn(data)
	hasAllRead := true
	for i := range n.fields {
		f := &n.fields[i]
		switch _, isRead := read[f.label]; {
		case isRead:
			hasAllRead = hasAllRead && spellings[f.spelling]
		case !spellings[f.spelling], slices.Contains(cloudEventAttributes, f.spelling):
			// The data lacks it too, or the field may be meant for an attribute that this event omits.
		case !f.isOptional:
			return f
		case optional == nil:
			optional = f
		}
	}

	if !hasAllRead {
		return nil
	}
	return optional
}

// missingEnvelope returns a field for an envelope's payload that stays empty because the object is that payload itself, or nil.
func (n *typeNode) missingEnvelope(members object, read map[string]any) (_ *field, problem string) {
	if isCloudEvent(members) { // one without data
		return nil, ""
	}

	// An object with a payload has its envelope.
	for _, f := range n.payloadFields() {
		if _, isRead := read[f.label]; isRead {
			return nil, ""
		}
	}

	for _, f := range n.payloadFields() {
		candidates := append([]*field{f}, f.node.payloadFields()...) // as in payload.after
		for _, candidate := range candidates {
			if candidate.node.matchesObject(members, n) {
				return f, fmt.Sprintf("%s stays empty, because documents have no envelope with %q, but the fields of %s at their top; "+
					"read that type instead, or make the producer keep the envelope, which Debezium's ExtractNewRecordState removes",
					f.label, f.JSONName, candidate.node.name)
			}
		}
	}
	return nil, ""
}

// payloadFields returns the fields whose names and types are those of an envelope's payload.
func (n *typeNode) payloadFields() (fields []*field) {
	for i := range n.fields {
		if f := &n.fields[i]; slices.Contains(payloadNames, f.spelling) && f.node.typ.Kind() == reflect.Struct {
			fields = append(fields, f)
		}
	}
	return fields
}

// matchesObject reports whether an object is a value of the struct, and not of the outer one that contains it. An envelope without
// its payload, such as that of a deletion, can share a few names with the payload.
func (n *typeNode) matchesObject(members object, outer *typeNode) bool {
	var shared, own int // the members that both structs read, and those that only this one reads
	for name, value := range members {
		_, isObject := value.(object)
		isPayload := isObject && (name == rowBeforeChange || slices.Contains(payloadNames, name))
		isInner, isOuter := n.fieldFor(name) != nil, outer.fieldFor(name) != nil

		switch {
		case isInner && isOuter:
			shared++
		case isInner:
			own++
		case isOuter, isPayload:
			return false
		}
	}

	spellings := spellingsIn(members)
	var present, absent int // of the required fields
	for _, f := range n.fields {
		switch {
		case f.isOptional:
			// A value of the struct may lack it.
		case spellings[f.spelling]:
			present++
		default:
			absent++
		}
	}

	if shared > 0 { // the outer struct has got something, so its payload may just be optional
		return own > 1 && absent == 0
	}
	return own > 0 && (absent == 0 || present > absent)
}

// rowBeforeChange is the member of Debezium's envelope that has the earlier row.
const rowBeforeChange = "before"

// debeziumTable names what reads such a topic as a table.
const debeziumTable = "debezium.Table[K, V]() of package stream/debezium"

// The members of the envelope, besides rowBeforeChange.
const (
	rowAfterChange  = "after"
	changeOperation = "op"
)

func isDebeziumEnvelope(members object) bool {
	_, hasOperation := members[changeOperation].(string)
	_, hasBefore := members[rowBeforeChange]
	_, hasAfter := members[rowAfterChange]
	return hasOperation && (hasBefore || hasAfter)
}

func debeziumEnvelopePath(members object) (path []string, found bool) {
	if payload, _ := members["payload"].(object); isDebeziumEnvelope(payload) {
		return []string{"payload"}, true
	}
	return nil, isDebeziumEnvelope(members)
}

// changeTypeOf returns the declaration of a type that reads the changes of the named type in an envelope at a path.
func changeTypeOf(rowType string, path []string) string {
	return wrapperOf(fmt.Sprintf("struct{ Op string; Before, After *%s }", rowType), path)
}

// changeRemedy says how to read rows of the named type from an envelope at a path.
func changeRemedy(rowType string, path []string) string {
	return fmt.Sprintf("for a table, pass %s to FromTable; for events, read a %s, whose After is nil in a deletion",
		debeziumTable, changeTypeOf(rowType, path))
}

// unnoticedDeletion returns the field for the new row if an object is a deletion, and the struct has no way to show that. Otherwise it
// returns nil.
func (n *typeNode) unnoticedDeletion(members object) (_ *field, problem string) {
	isDeletion := isDebeziumEnvelope(members) && members[changeOperation] == "d"
	if !isDeletion || n.fieldFor(changeOperation) != nil || n.fieldFor(rowBeforeChange) != nil {
		return nil, ""
	}

	f := n.fieldFor(rowAfterChange)
	if f == nil || f.Type.Kind() != reflect.Struct || !f.node.isStruct() { // it can be nil, or decodes itself
		return nil, ""
	}
	return f, fmt.Sprintf("%s stays empty in Debezium's deletions, which then count as rows; for a table, pass %s to FromTable; "+
		"for events, make the field a pointer, which is nil in a deletion", f.label, debeziumTable)
}
