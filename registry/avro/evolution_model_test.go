package avro

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/big"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"time"
)

// This file generates a writer's schema together with a reader's that has evolved from it, and values in both encodings. It shares
// no code with the codec.

// The two versions of a schema.
const (
	writerSide = iota
	readerSide
)

// model is a type in both versions.
type model struct {
	name string // of a record or an enum

	// A scalar has only these.
	texts    [2]string
	goType   reflect.Type
	generate func(*rand.Rand) sample

	kind    string   // in the reader's schema; a union has at most one branch of each unnamed kind
	element *model   // of an array or a map
	members []member // the fields or branches
	orders  [2][]int // the members that each version has
}

type member struct {
	names [2]string // of a field
	*model
}

// sample is one value.
type sample struct {
	encoded [2][]byte
	isUnfit bool // the reader's schema cannot hold it
}

func (s *sample) add(part sample) {
	for side := range s.encoded {
		s.encoded[side] = append(s.encoded[side], part.encoded[side]...)
	}
	s.isUnfit = s.isUnfit || part.isUnfit
}

func encodings(written, read []byte) sample { return sample{encoded: [2][]byte{written, read}} }
func unchanged(data []byte) sample          { return encodings(data, slices.Clone(data)) }
func long(n int64) []byte                   { return binary.AppendVarint(nil, n) }
func sized(data []byte) []byte              { return append(long(int64(len(data))), data...) }
func double(f float64) []byte               { return binary.LittleEndian.AppendUint64(nil, math.Float64bits(f)) }

func pick[T any](random *rand.Rand, options ...T) T { return options[random.IntN(len(options))] }

type generator struct {
	*rand.Rand
	names     int
	enclosing []*model // the records that are being generated
	finished  []*model // the records that can be used again
}

func (g *generator) newName(prefix string) string {
	g.names++
	return fmt.Sprint(prefix, g.names)
}

func (g *generator) anyType(depth int) *model {
	if depth > 0 && g.IntN(3) == 0 {
		return g.union(depth, true)
	}
	return g.branch(depth)
}

// branch returns any type but a union.
func (g *generator) branch(depth int) *model {
	switch choice := g.IntN(10); {
	case depth <= 0, choice < 4:
		return g.scalar()
	case choice < 6:
		return &model{kind: pick(g.Rand, "array", "map"), element: g.anyType(depth - 1)}
	case choice < 7 && len(g.finished) > 0:
		return pick(g.Rand, g.finished...)
	}
	return g.record(depth - 1)
}

func (g *generator) record(depth int) *model {
	record := &model{kind: "record", name: g.newName(pick(g.Rand, "a.R", "b.R"))}
	g.enclosing = append(g.enclosing, record)

	for i := range g.IntN(4) {
		name := fmt.Sprint("f", i) // records share their fields' names, so that they can be mistaken for each other
		field := member{[2]string{name, name}, g.anyType(depth)}
		if g.IntN(8) == 0 {
			field.names[readerSide] = "renamed" + name
		}
		record.add(field, true, g.IntN(8) > 0)
	}
	if g.IntN(4) == 0 {
		record.add(member{[2]string{"", "added"}, plain("long", int64(0), nil)}, false, true)
	}
	g.maybeShuffle(record)

	g.enclosing = g.enclosing[:len(g.enclosing)-1]
	g.finished = append(g.finished, record)
	return record
}

func (m *model) add(added member, isWritten, isRead bool) {
	for side, isPresent := range []bool{isWritten, isRead} {
		if isPresent {
			m.orders[side] = append(m.orders[side], len(m.members))
		}
	}
	m.members = append(m.members, added)
}

func (g *generator) maybeShuffle(m *model) {
	if order := m.orders[readerSide]; g.IntN(3) == 0 {
		g.Shuffle(len(order), func(i, j int) { order[i], order[j] = order[j], order[i] })
	}
}

func (g *generator) union(depth int, mayBeNull bool) *model {
	union := &model{kind: "union"}
	isNullable := mayBeNull && g.IntN(3) > 0
	if isNullable {
		union.add(member{model: plain("null", nil, func(*rand.Rand) []byte { return nil })}, true, true)
	}

	for i := range 1 + g.IntN(3) {
		branch := g.branch(depth)
		switch choice := g.IntN(4); {
		case choice == 0 && isNullable && len(g.enclosing) > 0: // the null lets a value end
			branch = pick(g.Rand, g.enclosing...)
		case choice == 1 && len(g.finished) > 0: // the same fields under another name
			twin := *pick(g.Rand, g.finished...)
			twin.name = g.newName("a.Twin")
			branch = &twin
		}

		// A branch that changed its kind or went missing could be promoted to another, which the model does not describe.
		isTaken := slices.ContainsFunc(union.members, func(other member) bool { return other.label() == branch.label() })
		if isTaken || branch.changesKind() {
			branch = g.record(0)
		}
		isDropped := i > 0 && branch.name != "" && g.IntN(8) == 0
		isAdded := i > 0 && !isDropped && g.IntN(8) == 0
		union.add(member{model: branch}, !isAdded, !isDropped)
	}
	g.maybeShuffle(union)
	return union
}

func (m *model) label() string {
	if m.name != "" {
		return m.name
	}
	return m.kind
}

func (m *model) changesKind() bool {
	return m.generate != nil && !strings.Contains(m.texts[writerSide], `"`+m.kind+`"`)
}

func plain(kind string, zero any, encode func(*rand.Rand) []byte) *model {
	text := `"` + kind + `"`
	generate := func(random *rand.Rand) sample { return unchanged(encode(random)) }
	return &model{kind: kind, texts: [2]string{text, text}, goType: reflect.TypeOf(zero), generate: generate}
}

func (g *generator) scalar() *model {
	text := func(random *rand.Rand) []byte { return sized([]byte(pick(random, "", "A", "B", "12.5", "é"))) }
	small := func(random *rand.Rand) []byte { return long(random.Int64N(5) - 2) }

	switch g.IntN(11) {
	case 0:
		return plain("boolean", false, func(random *rand.Rand) []byte { return []byte{byte(random.IntN(2))} })
	case 1:
		return plain("int", int32(0), small)
	case 2:
		return plain("long", int64(0), func(random *rand.Rand) []byte { return long(pick[int64](random, 0, -1, 1<<53+1)) })
	case 3:
		return plain("double", 0.0, func(random *rand.Rand) []byte { return double(pick(random, 0, 1, 0.1)) })
	case 4:
		return plain("string", "", text)
	case 5:
		return plain("bytes", []byte(nil), text)
	case 6:
		promoted := func(random *rand.Rand) sample {
			n := random.Int64N(100)
			return encodings(long(n), double(float64(n)))
		}
		return &model{kind: "double", texts: [2]string{`"int"`, `"double"`}, goType: reflect.TypeFor[float64](), generate: promoted}
	case 7:
		return g.enum()
	case 8:
		return g.timestamp()
	}
	return g.decimal()
}

func (g *generator) enum() *model {
	m := &model{kind: "enum", name: g.newName("a.E"), goType: reflect.TypeFor[string]()}
	symbols := [2]string{"ABC", pick(g.Rand, "ABC", "CBAD", "BA")}
	for side := range symbols {
		list := strings.Join(strings.Split(symbols[side], ""), `","`)
		m.texts[side] = fmt.Sprintf(`{"type":"enum","name":%q,"symbols":["%s"]}`, m.name, list)
	}

	m.generate = func(random *rand.Rand) sample {
		written := random.IntN(len(symbols[writerSide]))
		read := strings.IndexByte(symbols[readerSide], symbols[writerSide][written])
		s := encodings(long(int64(written)), long(int64(read)))
		s.isUnfit = read < 0
		return s
	}
	return m
}

func (g *generator) timestamp() *model {
	perMilli := map[string]int64{"millis": 1, "micros": 1e3, "nanos": 1e6}
	m := &model{kind: "long", goType: reflect.TypeFor[time.Time]()}

	var units [2]string
	for side := range units {
		units[side] = pick(g.Rand, "millis", "micros", "nanos")
		m.texts[side] = `{"type":"long","logicalType":"timestamp-` + units[side] + `"}`
	}

	m.generate = func(random *rand.Rand) sample {
		millis := random.Int64N(4e12) - 2e12
		return encodings(long(millis*perMilli[units[writerSide]]), long(millis*perMilli[units[readerSide]]))
	}
	return m
}

func (g *generator) decimal() *model {
	m := &model{kind: "bytes", goType: reflect.TypeFor[*big.Rat]()}

	var precisions, scales [2]int
	for side := range m.texts {
		precisions[side] = pick(g.Rand, 4, 6, 9)
		scales[side] = pick(g.Rand, 0, 2, 2, 4)
		m.texts[side] = fmt.Sprintf(`{"type":"bytes","logicalType":"decimal","precision":%d,"scale":%d}`, precisions[side], scales[side])
	}

	power := func(n int) int64 { return int64(math.Pow10(n)) }
	encode := func(n int64) []byte { return sized(binary.BigEndian.AppendUint64(nil, uint64(n))) }
	m.generate = func(random *rand.Rand) sample {
		written := pick[int64](random, 0, 1, -1) * pick(random, 100, 128, 1200, power(precisions[writerSide])-1)
		scaled := written * power(scales[readerSide])
		read := scaled / power(scales[writerSide])

		s := encodings(encode(written), encode(read))
		s.isUnfit = scaled%power(scales[writerSide]) != 0 || max(read, -read) >= power(precisions[readerSide])
		return s
	}
	return m
}

// text returns one version of the schema. defined has the names that have been defined so far.
func (m *model) text(side int, defined map[string]bool) string {
	if defined[m.name] {
		return `"` + m.name + `"`
	}
	defined[m.name] = m.name != ""

	switch {
	case m.generate != nil:
		return m.texts[side]
	case m.kind == "array":
		return `{"type":"array","items":` + m.element.text(side, defined) + `}`
	case m.kind == "map":
		return `{"type":"map","values":` + m.element.text(side, defined) + `}`
	}

	var parts []string
	for _, i := range m.orders[side] {
		part := m.members[i].text(side, defined)
		if m.kind == "record" {
			part = m.members[i].fieldText(side, part)
		}
		parts = append(parts, part)
	}
	if m.kind == "union" {
		return "[" + strings.Join(parts, ",") + "]"
	}
	return fmt.Sprintf(`{"type":"record","name":%q,"fields":[%s]}`, m.name, strings.Join(parts, ","))
}

const addedDefault = 7

func (f member) fieldText(side int, typeText string) string {
	var attributes string
	switch written := f.names[writerSide]; {
	case side == writerSide:
	case written == "":
		attributes = fmt.Sprint(`,"default":`, addedDefault)
	case written != f.names[readerSide]:
		attributes = fmt.Sprintf(`,"aliases":[%q]`, written)
	}
	return fmt.Sprintf(`{"name":%q,"type":%s%s}`, f.names[side], typeText, attributes)
}

// declare returns the Go type of the reader's version, with a struct for each union of several types. Package reflect cannot build
// a recursive type, so a record within itself is an any.
func (m *model) declare(enclosing []*model) reflect.Type {
	switch {
	case slices.Contains(enclosing, m):
		return reflect.TypeFor[any]()
	case m.generate != nil:
		return m.goType
	case m.kind == "array":
		return reflect.SliceOf(m.element.declare(enclosing))
	case m.kind == "map":
		return reflect.MapOf(reflect.TypeFor[string](), m.element.declare(enclosing))
	}

	var fields []reflect.StructField
	for _, i := range m.orders[readerSide] {
		part := m.members[i]
		field := reflect.StructField{Name: fmt.Sprint("F", i)}
		switch {
		case m.kind == "record":
			field.Tag = reflect.StructTag(`avro:"` + part.names[readerSide] + `"`)
			field.Type = part.declare(append(slices.Clip(enclosing), m))
		case part.kind == "null":
			continue
		default:
			field.Tag = reflect.StructTag(`avro:"` + part.label() + `"`)
			field.Type = reflect.PointerTo(part.declare(enclosing))
		}
		fields = append(fields, field)
	}
	return reflect.StructOf(fields)
}

// maxSampleDepth limits how many records lie around a value.
const maxSampleDepth = 6

func (m *model) sample(random *rand.Rand, depth int) (s sample) {
	switch m.kind {
	case "record":
		return m.sampleRecord(random, depth)
	case "union":
		return m.sampleUnion(random, depth)
	case "array", "map":
		if length := random.Int64N(3); length > 0 {
			s.add(unchanged(long(length)))
			for key := range byte(length) {
				if m.kind == "map" {
					s.add(unchanged(sized([]byte{'f', '0' + key}))) // like the name of a field
				}
				s.add(m.element.sample(random, depth))
			}
		}
		s.add(unchanged(long(0)))
		return s
	}
	return m.generate(random)
}

func (m *model) sampleRecord(random *rand.Rand, depth int) (s sample) {
	fields := map[int]sample{}
	for _, i := range m.orders[writerSide] {
		fields[i] = m.members[i].sample(random, depth+1)
		s.add(encodings(fields[i].encoded[writerSide], nil))
	}

	for _, i := range m.orders[readerSide] {
		field, isWritten := fields[i]
		if !isWritten {
			field = encodings(nil, long(addedDefault))
		}
		field.encoded[writerSide] = nil
		s.add(field)
	}
	return s
}

func (m *model) sampleUnion(random *rand.Rand, depth int) sample {
	written := random.IntN(len(m.orders[writerSide]))
	if depth > maxSampleDepth {
		written = 0 // the null of a union that is recursive
	}
	chosen := m.orders[writerSide][written]
	branch := m.members[chosen]
	read := slices.Index(m.orders[readerSide], chosen)

	s := encodings(long(int64(written)), long(int64(read)))
	s.isUnfit = read < 0
	s.add(branch.sample(random, depth))
	return s
}
