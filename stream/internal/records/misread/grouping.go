package misread

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/values/keys"
)

// This file finds the grouping keys that are empty because a field is null or missing. The user's function does not say which fields
// it reads. A field therefore counts as the source of a part of the key as long as, in each sample, both are empty or neither is.

// Grouping says how a step groups the records of a topic.
type Grouping struct {
	Step, Topic   string
	Type, KeyType reflect.Type
	// Document returns the JSON that is decoded into Type, or nil if the value has none.
	Document func(value []byte) []byte
}

// GroupSampler examines some of the keys that one Grouping computes.
type GroupSampler struct {
	monitor  *Monitor
	grouping Grouping
	root     *typeNode

	// Empty keys can be rare, so they have their own allowance.
	allowance, emptyAllowance atomic.Int64

	// The monitor's lock guards these.
	suspectedSince map[keyPartField]time.Time
	isRefuted      map[keyPartField]bool
}

// keyPartField is the hypothesis that a part of the key comes from a field.
type keyPartField struct {
	part int
	path string // as in "main.Order.Customer.ID"
}

// GroupSampler creates and registers a sampler that detects records which are grouped under an empty key
// because a field is null or missing.
func (m *Monitor) GroupSampler(grouping Grouping) *GroupSampler {
	s := &GroupSampler{
		monitor: m, grouping: grouping, root: nodeOf(grouping.Type),
		suspectedSince: make(map[keyPartField]time.Time), isRefuted: make(map[keyPartField]bool),
	}
	s.renewAllowance()

	m.mu.Lock()
	defer m.mu.Unlock()
	m.groupSamplers = append(m.groupSamplers, s)
	return s
}

func (s *GroupSampler) renewAllowance() {
	s.allowance.Store(samplesPerTick)
	s.emptyAllowance.Store(samplesPerTick)
}

func (s *GroupSampler) allowanceFor(key []byte) *atomic.Int64 {
	if keys.MayHaveEmptyPart(key) {
		return &s.emptyAllowance
	}
	return &s.allowance
}

// Wants reports whether to examine an encoded key. It reads no clock and writes nothing, because it gets every key.
func (s *GroupSampler) Wants(key []byte) bool {
	return s.root.isStruct() && s.allowanceFor(key).Load() > 0
}

// Examine checks whether a part of a sampled key is empty because a field is missing from value, from which the job
// computed the key. The key function is opaque, so every field of the same kind is a possible source. A field is
// ruled out for good once it is empty while the key's part is not, or the other way around.
func (s *GroupSampler) Examine(key, value []byte) {
	parts := s.partsOf(key)
	fields := s.fieldsOf(value)

	m := s.monitor
	m.mu.Lock()
	defer m.mu.Unlock()
	for i, part := range parts {
		for _, f := range fields {
			o := keyPartField{i, f.path}
			switch {
			case f.kind != scalarKind(part.Type()) || s.isRefuted[o]:
				// The part does not come from this field.
			case f.isEmpty != part.IsZero():
				s.isRefuted[o] = true
				delete(s.suspectedSince, o)
			case f.isMissing && s.suspectedSince[o].IsZero():
				s.suspectedSince[o] = time.Now()
			}
		}
	}

	if !m.isForTest { // a test takes every key
		s.allowanceFor(key).Add(-sampleCost(value))
		m.ensureTick()
	}
}

func (s *GroupSampler) partsOf(key []byte) []reflect.Value {
	decoded := reflect.New(s.grouping.KeyType).Elem()
	if keys.DecodeValue(string(key), decoded) != nil {
		return nil
	}
	return keys.Parts(decoded)
}

// fieldsOf returns the string and integer fields of a value, from which a key may have been computed. It
// returns nil if the value is not a JSON object, or is certainly misread.
func (s *GroupSampler) fieldsOf(value []byte) []scalarField {
	members, isObject := parse(s.grouping.Document(value)).(object)
	if !isObject {
		return nil
	}

	e := observations{}
	e.addValue(s.root, members)
	for _, observed := range e {
		if observed.verdict == wrong { // such as an unexported field, whose report has a more exact remedy
			return nil
		}
	}
	return scalarFields(s.root, s.root.name, members, 0)
}

// appendFindings adds the fields that no other step has reported. A finding does not expire, because the empty key keeps its results.
// The monitor's lock must be held.
func (s *GroupSampler) appendFindings(findings []Finding, at time.Time) []Finding {
	for o, since := range s.suspectedSince {
		f := Finding{Topic: s.grouping.Topic, Field: "group " + o.path}
		if at.Sub(since) < suspicionDelay || slices.ContainsFunc(findings, f.hasSameSubject) {
			continue
		}

		f.Problem = fmt.Sprintf("%s is null or missing in records that step %q groups under a key with \"\" or 0, so unrelated records "+
			"may share a result; correct the producer or the field's tag, or filter those records out; %s", o.path, s.grouping.Step, declareOptional)
		findings = append(findings, f)
	}
	return findings
}

// scalarField is what a document has for a required string or integer.
type scalarField struct {
	path      string
	kind      reflect.Kind // see scalarKind
	isEmpty   bool         // the field gets its zero value
	isMissing bool         // the member is null or absent
}

// maxFieldDepth limits the number of paths in a type that contains itself.
const maxFieldDepth = 4

// scalarFields returns the required strings and integers of a struct, and of the structs within it. members may be nil.
func scalarFields(n *typeNode, path string, members object, depth int) (fields []scalarField) {
	values := make(map[string]any) // by the field's label
	for name, value := range members {
		if f := n.fieldFor(name); f != nil {
			values[f.label] = value
		}
	}

	for _, f := range n.fields {
		value, fieldPath := values[f.label], path+"."+f.Name
		switch kind := scalarKind(f.Type); {
		case value == nil && f.isOptional:
			// The program expects that.
		case f.node.isStruct() && depth < maxFieldDepth:
			inner, _ := value.(object)
			fields = append(fields, scalarFields(f.node, fieldPath, inner, depth+1)...)
		case kind == reflect.String:
			fields = append(fields, scalarField{fieldPath, kind, value == nil || value == "", value == nil})
		case kind == reflect.Int:
			isZero := value == json.Number("0") || value == "0" // the second is for the tag's option "string"
			fields = append(fields, scalarField{fieldPath, kind, value == nil || isZero, value == nil})
		}
	}
	return fields
}

// scalarKind returns the kind of a type, with reflect.Int for all integers.
func scalarKind(t reflect.Type) reflect.Kind {
	if zero := reflect.Zero(t); zero.CanInt() || zero.CanUint() {
		return reflect.Int
	}
	return t.Kind()
}
