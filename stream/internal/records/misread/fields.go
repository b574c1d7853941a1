package misread

import (
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file compares the names in one record with those of its type: first the members of the value, then the required fields that
// the value lacks, and then the key.

// observations has what one record shows, by subject: a field, a type or the time. A subject becomes Finding.Field.
// The goroutine that examines the record fills the map, and each subject keeps its highest verdict.
type observations map[string]observation

func (e observations) add(subject string, s observation) {
	if earlier, found := e[subject]; !found || s.verdict > earlier.verdict {
		e[subject] = s
	}
}

func (e observations) hasProblem() bool {
	for _, s := range e {
		if s.problem != "" {
			return true
		}
	}
	return false
}

// addValue adds what it observes about a value that is decoded into n.
func (e observations) addValue(n *typeNode, value any) {
	switch value := value.(type) {
	case []any:
		if n.elem != nil {
			for _, elem := range value {
				e.addValue(n.elem, elem)
			}
		}
	case object:
		if n.elem != nil {
			for _, elem := range value {
				e.addValue(n.elem, elem)
			}
		}
		if n.isStruct() && len(value) > 0 { // an empty object says nothing about names
			e.addStruct(n, value)
		}
	}
}

// addStruct adds what it observes about an object that is decoded into a struct. A member that no field reads is no mistake by
// itself, because a type may need only a part of its documents. It counts only if it explains why a field stays empty.
func (e observations) addStruct(n *typeNode, members object) {
	read, unread := e.addFields(n, members)
	hasUnexported := e.addUnexported(n, unread)

	// These observations belong to one field, so that the other kinds of events in a topic, which never have it, cannot
	// outweigh them.
	if f, problem := n.fieldInCloudEvent(members, unread, read); f != nil {
		e.add(f.label, observation{suspect, problem})
		return
	}
	if f, problem := n.missingEnvelope(members, read); f != nil {
		e.add(f.label, observation{suspect, problem})
		return
	}

	if f, problem := n.unnoticedDeletion(members); f != nil {
		e.add(f.label, observation{wrong, problem})
	}

	// What remains is whether the struct as a whole is meant for the object.
	allFields := n.name + ".*"
	switch envelope := n.checkEnvelope(members, unread, read); {
	case envelope.problem != "": // first, because a field such as an ID may have been read from the envelope
		e.add(allFields, envelope)
	case len(read) > 0:
		e.add(allFields, observation{verdict: fits})
	case len(unread) > 0 && !hasUnexported: // an unexported field has its own observation, with a more exact remedy
		e.add(allFields, n.checkUnreadObject(unread))
	}
}

// addFields adds what it observes about the members that a field reads. It returns their values by the field's label, and the
// names of the other members.
func (e observations) addFields(n *typeNode, members object) (read map[string]any, unread []string) {
	read = make(map[string]any)
	for name, value := range members {
		if f := n.fieldFor(name); f != nil {
			read[f.label] = value
			e.add(f.label, observation{verdict: fits})
			e.addValue(f.node, value)
		} else if value != nil { // null counts as omitted
			unread = append(unread, name)
		}
	}

	slices.Sort(unread) // so that a problem's text does not depend on the order of the map
	return read, unread
}

// addUnexported adds the unexported fields that an unread member is meant for, and reports whether there are any.
func (e observations) addUnexported(n *typeNode, unread []string) (found bool) {
	for _, name := range unread {
		if f := bestMatch(n.unexported, name); f != nil {
			found = true
			e.add(f.label, observation{wrong, fmt.Sprintf("%s stays empty, because it is not exported; export it, or tag it `json:\"-\"`", f.label)})
		}
	}
	return found
}

// tagFor returns the tag with which the field reads a member. It keeps the field's options.
func (f *field) tagFor(member string) string {
	return strings.Join(append([]string{member}, jsontype.TagOf(f.StructField).Options...), ",")
}

// checkUnreadObject judges a JSON object of which the struct reads no member at all. unread names the object's members.
func (n *typeNode) checkUnreadObject(unread []string) observation {
	if len(n.fields) == 0 {
		return observation{suspect, fmt.Sprintf("%s stays empty, because it has no exported fields; export the fields that the documents have: %s", n.name, quoteNames(unread))}
	}

	var required []string
	for _, f := range n.fields {
		if !f.isOptional {
			required = append(required, f.JSONName)
		}
	}
	if required == nil { // all fields are optional, so an object may have none
		return observation{verdict: fits}
	}
	return observation{suspect, fmt.Sprintf("%s stays empty, because documents have none of its fields %s, but %s; "+
		"give each field a tag with its name in the JSON, as in `json:%.40q`, or make it a pointer if it is optional", n.name, quoteNames(required), quoteNames(unread), unread[0])}
}

func quoteNames(names []string) string {
	const limit = 12
	if len(names) > limit {
		return fmt.Sprintf("%.40q and %d more", names[:limit], len(names)-limit)
	}
	return fmt.Sprintf("%.40q", names)
}

// addAbsentFields records in e the required fields of n that a JSON value lacks. Call it after addValue for
// the same value, because it skips the fields that already have an entry. It reports whether a member that no
// field reads has a name similar to an absent field.
//
// A history reports an absent field only if none of many documents has had it.
func (e observations) addAbsentFields(n *typeNode, value any) (hasSimilar bool) {
	visit := func(n *typeNode, value any) {
		if n != nil && e.addAbsentFields(n, value) {
			hasSimilar = true
		}
	}

	elements, _ := value.([]any)
	for _, element := range elements {
		visit(n.elem, element)
	}

	members, _ := value.(object)
	if len(members) == 0 { // an empty object says nothing about names
		return hasSimilar
	}

	var unread []string
	for name, member := range members {
		if f := n.fieldFor(name); f != nil {
			visit(f.node, member)
		} else {
			visit(n.elem, member)
			unread = append(unread, name)
		}
	}
	slices.Sort(unread) // so that a problem's text does not depend on the order of the map

	for _, f := range n.fields {
		if _, isObserved := e[f.label]; isObserved || f.isOptional {
			continue
		}
		e.add(f.label, observation{absent, f.absenceProblem(unread)})
		hasSimilar = hasSimilar || slices.ContainsFunc(unread, f.isSimilarTo)
	}
	return hasSimilar
}

// isSimilarTo reports whether one of the two names begins or ends with the other, as "amount_cents" does with "Cents".
func (f *field) isSimilarTo(member string) bool {
	short, long := f.spelling, spellingOf(member)
	if len(short) > len(long) {
		short, long = long, short
	}
	return len(short) > 1 && (strings.HasPrefix(long, short) || strings.HasSuffix(long, short))
}

// absenceProblem returns the problem of a field that no document has had. unread has the members of one document that no field reads.
func (f *field) absenceProblem(unread []string) string {
	remedy := "correct the producer"
	if i := slices.IndexFunc(unread, f.isSimilarTo); i >= 0 {
		remedy = fmt.Sprintf("if their %.100q is meant, give the field the tag `json:%.100q`", unread[i], f.tagFor(unread[i]))
	} else if len(unread) > 0 {
		remedy = fmt.Sprintf("if the value is in one of the JSON fields %s, give the field a tag with that name", quoteNames(unread))
	}
	return fmt.Sprintf("%s stays empty, because none of at least %d sampled documents has %q; %s; %s",
		f.label, manySamples, f.JSONName, remedy, declareOptional)
}

const declareOptional = `if the field is optional, give its tag the option "omitzero"`

// KeyReader says how a job decodes the keys of a topic.
type KeyReader struct {
	Type reflect.Type
	// Document returns the JSON that is decoded into Type, or nil if the key has none.
	Document func(key []byte) []byte
}

// addKey records in e whether a record's JSON key fits the struct n. The entries get the prefix "key ",
// because the record's value may have the same type and must be judged separately.
func (e observations) addKey(n *typeNode, key []byte) {
	if !n.isStruct() {
		return
	}
	members, isObject := parse(key).(object)
	if !isObject {
		return
	}

	own := observations{}
	own.addValue(n, members)
	if !own.hasProblem() { // any other problem has a more exact remedy
		own.addMissingFields(n, members)
	}

	for subject, s := range own {
		if s.problem != "" {
			s.problem = "in the records' keys, " + s.problem
		}
		e.add("key "+subject, s)
	}
}

// addMissingFields adds the required fields that a key lacks. Unlike in a value, each one counts, because keys match only as a whole.
func (e observations) addMissingFields(n *typeNode, members object) {
	for _, f := range n.fields {
		if _, isRead := e[f.label]; !isRead && !f.isOptional {
			e.add(f.label, observation{suspect, fmt.Sprintf("%s stays empty, because documents have no %q; read a %s instead, "+
				"or give the field's tag the option \"omitzero\" if it is optional", f.label, f.JSONName, keyTypeFor(members))})
		}
	}
}

// addBase64Columns adds what it observes about the columns of bytes that a row of the type n reads into strings.
func (e observations) addBase64Columns(n *typeNode, columns []string) {
	for _, column := range columns {
		subject := n.name + ".*" // a map has no fields
		if f := n.fieldFor(column); f != nil {
			subject = f.label
		}
		e.add(subject, observation{wrong, fmt.Sprintf("%s gets the bytes of column %.100q in base64, which is right only if your code decodes it or "+
			"matches it with a key; otherwise read it as a []byte, and in an existing job, also pass debezium.Table one more upgrade, "+
			"which returns its input", subject, column)})
	}
}
