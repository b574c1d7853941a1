package resolve

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// planner walks a writer's and a reader's schema together, and builds the conversion of each part. It serves one call of resolve.
// This file has Avro's rules, columns.go has the rules that Debezium adds, and remedies.go words the refusals.
type planner struct {
	Findings                               // the first finding of each kind so far
	planned      map[pair]*wire.Conversion // for named types, which can be used many times and within themselves
	changesBytes bool                      // a conversion so far rewrites or refuses some values, so resolve must not skip the conversions

	columns *Columns     // nil unless the writer is Debezium
	row     *schema.Type // the writer's record whose fields are columns; nil for a key of a single value
	column  *schema.Type // the writer's type of the column that is being planned; planRecord sets it for each field of row
}

type pair struct{ writer, reader *schema.Type }

// resolve plans how to read the writer's values with the reader's schema. If both encode values alike, the
// conversion is skipped. Values are then only checked, and only if decoding them could use excessive memory.
func (p *planner) resolve(writer, reader *schema.Type) *Resolution {
	p.planned = map[pair]*wire.Conversion{}
	convert := p.plan(writer, reader, cmp.Or(schema.ShortName(writer.Name), "the value"))

	r := &Resolution{Findings: p.Findings}
	switch {
	case p.changesBytes:
		r.convert = convert
	case wire.NeedsCheck(writer):
		r.checked = writer
	}
	return r
}

// plan returns the conversion from w to r. path names the place in messages.
func (p *planner) plan(w, r *schema.Type, path string) wire.Conversion {
	switch {
	case w.Kind == schema.Union:
		return p.planUnion(w, r, path)
	case r.Kind == schema.Union:
		p.changesBytes = true // the index of the branch is added
		return p.planBranch(w, r, p.branchFor(w, r, nil), path)
	case p.checksColumns() && p.changesMeaning(w, r):
		return p.refuseGoType(w, r, path)
	case p.columnPlan(w, r) != nil:
		return p.columnPlan(w, r)(w, r, path)
	case !canRead(w, r):
		return p.refuseType(w, r, path)
	}

	switch w.Kind {
	case schema.Record:
		return p.planOnce(w, r, path, p.planRecord)
	case schema.Enum:
		return p.planOnce(w, r, path, p.planEnum)
	case schema.Array, schema.Map:
		element := p.plan(w.Element, r.Element, path)
		return func(out []byte, in *wire.Input) []byte { return in.ConvertElements(out, w.Kind, element) }
	}

	if p.checksColumns() {
		return p.planCheckedScalar(w, r, path)
	}
	return p.planScalar(w, r, path)
}

type planFunc func(w, r *schema.Type, path string) wire.Conversion

// planOnce calls plan the first time that it sees a pair.
func (p *planner) planOnce(w, r *schema.Type, path string, plan planFunc) wire.Conversion {
	convert, isKnown := p.planned[pair{w, r}]
	if !isKnown {
		convert = new(wire.Conversion)
		p.planned[pair{w, r}] = convert
		*convert = plan(w, r, path)
	}

	// Within a recursive type, *convert is still nil at this point.
	return func(out []byte, in *wire.Input) []byte { return (*convert)(out, in) }
}

// refuse returns a conversion that fails. It runs only for the values that reach this place.
func (p *planner) refuse(err error) wire.Conversion {
	p.noteIncompatible(err)
	return func(out []byte, in *wire.Input) []byte {
		in.Fail(err)
		return out
	}
}

func (p *planner) noteIncompatible(err error) {
	p.changesBytes = true
	p.Incompatible = cmp.Or(p.Incompatible, err)
}

func (p *planner) noteLost(what string) {
	p.changesBytes = true
	p.Lost = cmp.Or(p.Lost, what)
}

// canRead reports whether r can read at least some values of w. Neither is a union.
func canRead(w, r *schema.Type) bool {
	switch {
	case w.IsDecimal() && r.Logical == schema.Decimal:
		return true // a wider column may also need a longer fixed type, with another name
	case w.Kind != r.Kind:
		return isPromotion(w, r)
	case w.Kind.IsNamed():
		return HasNameOf(r, w) && w.Size == r.Size
	}
	return true
}

// HasNameOf reports whether t has the writer's name, or that alias, in any namespace.
func HasNameOf(t, writer *schema.Type) bool {
	matches := func(name string) bool { return schema.ShortName(name) == schema.ShortName(writer.Name) }
	return matches(t.Name) || slices.ContainsFunc(t.Aliases, matches)
}

var promotions = map[schema.Kind][]schema.Kind{
	schema.Int:    {schema.Long, schema.Float, schema.Double},
	schema.Long:   {schema.Float, schema.Double},
	schema.Float:  {schema.Double},
	schema.String: {schema.Bytes},
	schema.Bytes:  {schema.String},
}

func isPromotion(w, r *schema.Type) bool {
	// Avro would take the text "12.34" for the bytes of a decimal's integer, and those bytes for a text.
	isDecimal := func(t *schema.Type) bool { return t.IsDecimal() || t.Logical == "big-decimal" }
	if isDecimal(w) || isDecimal(r) {
		return false
	}
	return slices.Contains(promotions[w.Kind], r.Kind)
}

// absent is the source of a field that the writer lacks.
const absent = -1

type recordConversion struct {
	fields   []wire.Conversion // in the writer's order; one that the reader lacks appends nothing
	sources  []int             // for each of the reader's fields, the index of the writer's
	defaults [][]byte          // for each of the reader's fields that is absent
}

// planRecord returns the conversion from the writer's record w to the reader's record r. It matches fields by
// name or alias, skips the fields that only w has, and fills in defaults for the fields that only r has. It
// also notes lost fields and likely renames.
func (p *planner) planRecord(w, r *schema.Type, path string) wire.Conversion {
	c := &recordConversion{sources: slices.Repeat([]int{absent}, len(r.Fields)), defaults: make([][]byte, len(r.Fields))}
	targets := indexFields(r)

	var unread []string
	var problem error
	for i, written := range w.Fields {
		target, isRead := targets[written.Name]
		if !isRead {
			unread = append(unread, written.Name)
			c.fields = append(c.fields, skip(written.Type))
			continue
		}

		if c.sources[target] != absent {
			problem = fmt.Errorf("two fields would be read as %s.%s; remove its alias", path, r.Fields[target].Name)
		}
		if w == p.row {
			p.column = written.Type
		}
		c.sources[target] = i
		c.fields = append(c.fields, p.plan(written.Type, r.Fields[target].Type, path+"."+written.Name))
	}

	var added []string
	for i, field := range r.Fields {
		if c.sources[i] != absent {
			continue
		}
		added = append(added, field.Name)

		encoded, err := encodeDefault(field, path)
		c.defaults[i] = encoded
		problem = cmp.Or(problem, err)
	}

	if len(unread) > 0 {
		p.noteLost(fmt.Sprintf("field %s.%.100s", path, unread[0]))
	}
	p.noteRenames(r, unread, added, path)

	switch {
	case problem != nil:
		return p.refuse(problem)
	case len(added) == 0 && slices.IsSorted(c.sources):
		return c.convertInOrder
	}
	p.changesBytes = true
	return c.convertAndRearrange
}

// indexFields returns the index of the field that reads each name. No name of a valid record is also an alias.
func indexFields(record *schema.Type) map[string]int {
	indexes := map[string]int{}
	for i, field := range record.Fields {
		indexes[field.Name] = i
		for _, alias := range field.Aliases {
			indexes[alias] = i
		}
	}
	return indexes
}

func skip(t *schema.Type) wire.Conversion {
	return func(out []byte, in *wire.Input) []byte {
		in.Skip(t)
		return out
	}
}

func (c *recordConversion) convertInOrder(out []byte, in *wire.Input) []byte {
	in.Record(len(c.fields), func(i int) { out = c.fields[i](out, in) })
	return out
}

// convertAndRearrange appends the fields in the writer's order and then in the reader's, and moves the second copy over the first.
func (c *recordConversion) convertAndRearrange(out []byte, in *wire.Input) []byte {
	const typicalFields = 32
	start := len(out)

	bounds := append(make([]int, 0, typicalFields), start) // the writer's field i is out[bounds[i]:bounds[i+1]]
	in.Record(len(c.fields), func(i int) {
		out = c.fields[i](out, in)
		bounds = append(bounds, len(out))
	})
	hasFailed := len(bounds) <= len(c.fields)
	if hasFailed {
		return out
	}

	second := len(out)
	for i, source := range c.sources {
		if source == absent {
			out = append(out, c.defaults[i]...)
		} else {
			out = append(out, out[bounds[source]:bounds[source+1]]...)
		}
	}
	return append(out[:start], out[second:]...)
}

// encodeDefault returns the Avro encoding of a field's default, and fails if the field has none.
func encodeDefault(field schema.Field, path string) ([]byte, error) {
	if field.Default == nil {
		return nil, fmt.Errorf(`field %s.%s was not written (add a "default" to it)`, path, field.Name)
	}

	// The usual default needs no schema, whose text would repeat all the types that the field can reach.
	if null := field.Type.NullBranch(); null >= 0 && string(field.Default) == "null" {
		return wire.AppendIndex(nil, null), nil
	}

	// The Avro library fills in the default of a missing field, and a record with one field is encoded just
	// like that field.
	wrapper := &schema.Type{Kind: schema.Record, Name: "#default", Fields: []schema.Field{field}}
	parsed, err := avro.Parse(wrapper.TextWithDefaults(), avro.WithLaxNames(nil))
	if err != nil {
		return nil, err
	}
	return parsed.Encode(map[string]any{})
}

// noteRenames sets p.Renamed if the reader's record r both ignores a field of the writer (unread) and has a
// field that the writer lacks (added). If their names are nearly equal, it also sets p.Misspelled. Fields that
// r declares as dropped do not count.
func (p *planner) noteRenames(r *schema.Type, unread, added []string, path string) {
	if len(added) == 0 {
		return
	}
	bySpelling := map[string]string{}
	for _, name := range added {
		bySpelling[normalize(name)] = name
	}

	for _, name := range unread {
		if slices.Contains(r.Dropped, name) {
			continue
		}
		if p.Renamed == nil {
			p.Renamed = mayBeRenamed(path, name, added[0])
		}
		if similar, isSimilar := bySpelling[normalize(name)]; isSimilar && p.Misspelled == nil {
			p.Misspelled = mayBeRenamed(path, name, similar)
		}
	}
}

var separators = strings.NewReplacer("_", "", "-", "")

func normalize(name string) string { return strings.ToLower(separators.Replace(name)) }

func mayBeRenamed(path, old, now string) error {
	return fmt.Errorf(`field %s.%s may have been renamed to %s (give that field "aliases":[%[2]q] or, if they are unrelated, `+
		`give the record "dropped":[%[2]q])`, path, old, now)
}

// planUnion returns the conversion from the writer's union w to r, which need not be a union. Each branch is
// planned separately, so a branch that r cannot read fails only the values that use it.
func (p *planner) planUnion(w, r *schema.Type, path string) wire.Conversion {
	options := make([]wire.Conversion, len(w.Branches))
	if r.Kind != schema.Union {
		p.changesBytes = true // the index of the branch is dropped
		for i, branch := range w.Branches {
			options[i] = p.plan(branch, r, path)
		}
		return choose(options)
	}

	// If the reader tells several kinds apart, a kind that both sides have does not also stand for one from another namespace.
	reserved := map[string]bool{}
	if len(r.Alternatives()) > 1 {
		for _, branch := range w.Branches {
			reserved[branch.Name] = branch.Kind.IsNamed()
		}
	}

	for i, branch := range w.Branches {
		target := p.branchFor(branch, r, reserved)
		if target != i {
			p.changesBytes = true
		}
		options[i] = p.planBranch(branch, r, target, path)
	}
	return choose(options)
}

// planBranch converts w to the branch of a union with that index, which is -1 if there is none.
func (p *planner) planBranch(w, union *schema.Type, index int, path string) wire.Conversion {
	if index < 0 {
		return p.refuseType(w, union, path)
	}

	convert := p.plan(w, union.Branches[index], path)
	return func(out []byte, in *wire.Input) []byte { return convert(wire.AppendIndex(out, index), in) }
}

// branchFor returns the index of the union's branch that is most like w, or -1. A branch with a reserved name reads only that
// name and its aliases.
func (p *planner) branchFor(w, union *schema.Type, reserved map[string]bool) int {
	hasSameName := func(b *schema.Type) bool { return b.Kind == w.Kind && b.Name == w.Name }
	hasAlias := func(b *schema.Type) bool {
		return b.Kind == w.Kind && (slices.Contains(b.Aliases, w.Name) || slices.Contains(b.Aliases, schema.ShortName(w.Name)))
	}
	hasSameKind := func(b *schema.Type) bool { return b.Kind == w.Kind && !reserved[b.Name] }
	isFree := func(b *schema.Type) bool { return !reserved[b.Name] }

	for _, isLike := range []func(*schema.Type) bool{hasSameName, hasAlias, hasSameKind, isFree} {
		for i, branch := range union.Branches {
			if isLike(branch) && canRead(w, branch) {
				return i
			}
		}
	}
	return slices.IndexFunc(union.Branches, func(branch *schema.Type) bool { return p.columnPlan(w, branch) != nil })
}

// choose reads the index of a branch, and goes on with that option.
func choose(options []wire.Conversion) wire.Conversion {
	return func(out []byte, in *wire.Input) []byte {
		i, ok := in.Index(len(options))
		if !ok {
			return out
		}
		return options[i](out, in)
	}
}

// planEnum returns a conversion that maps the writer's symbols to the reader's by name. An unknown symbol
// becomes the reader's default. Without a default, only the values with that symbol fail.
func (p *planner) planEnum(w, r *schema.Type, path string) wire.Conversion {
	indexes := map[string]int{}
	for i, symbol := range r.Symbols {
		indexes[symbol] = i
	}

	options := make([]wire.Conversion, len(w.Symbols))
	for i, symbol := range w.Symbols {
		target, isKnown := indexes[symbol]
		switch {
		case !isKnown && r.DefaultSymbol == "":
			// The comparison of two schemas names the symbol. The error for a record must not, because it is the record's value.
			p.noteIncompatible(fmt.Errorf("%s can be %.100s, which the codec's enum lacks; add the symbol or a default", path, symbol))
			options[i] = p.refuse(fmt.Errorf("%s is a symbol that the codec's enum lacks; add the symbol from the writer's schema, or a default", path))
			continue
		case !isKnown:
			target = indexes[r.DefaultSymbol]
			p.noteLost(fmt.Sprintf("symbol %.100s of %s", symbol, path))
		case target != i:
			p.changesBytes = true
		}
		options[i] = func(out []byte, _ *wire.Input) []byte { return wire.AppendIndex(out, target) }
	}
	return choose(options)
}

// planScalar returns the conversion between two scalar types, for which canRead must hold. It rescales
// decimals, converts time units and promotes numbers. A change of unit is converted, but also noted as
// incompatible, so that a program cannot make that change to its own schema.
func (p *planner) planScalar(w, r *schema.Type, path string) wire.Conversion {
	from, to, err := units(w, r, path)
	switch {
	case err != nil:
		return p.refuse(err)
	case w.IsDecimal() && r.Logical == schema.Decimal:
		return p.planDecimal(w, r, path)
	case from != to:
		p.noteIncompatible(fmt.Errorf("%s is written as %s, but would be read as %s (keep the unit; input records are converted to it)",
			path, logicalTypeOf(w), logicalTypeOf(r)))
		if from < to {
			p.noteLost("the unit " + logicalTypeOf(w) + " of " + path)
		}
		return convertInteger(w, r, from, to, path)
	case w.Kind == r.Kind, r.Kind != schema.Float && r.Kind != schema.Double:
		return copyValue(w) // an int is encoded like a long, and a string like bytes
	}

	p.changesBytes = true
	if w.Kind == schema.Float {
		return widenFloat
	}
	return convertInteger(w, r, from, to, path)
}

func copyValue(t *schema.Type) wire.Conversion {
	return func(out []byte, in *wire.Input) []byte { return in.Copy(out, t) }
}

func widenFloat(out []byte, in *wire.Input) []byte {
	var bits [4]byte
	copy(bits[:], in.Take(4))

	narrow := math.Float32frombits(binary.LittleEndian.Uint32(bits[:]))
	return binary.LittleEndian.AppendUint64(out, math.Float64bits(float64(narrow)))
}

// convertInteger converts an int or a long to any kind of number. from and to are the sizes of the units.
func convertInteger(w, r *schema.Type, from, to int64, path string) wire.Conversion {
	return func(out []byte, in *wire.Input) []byte {
		n, ok := convertUnit(in.Long(), from, to)
		if !ok {
			in.Fail(fmt.Errorf("%s overflows %s; read it as %s", path, logicalTypeOf(r), logicalTypeOf(w)))
		}

		switch r.Kind {
		case schema.Float:
			return binary.LittleEndian.AppendUint32(out, math.Float32bits(float32(n)))
		case schema.Double:
			return binary.LittleEndian.AppendUint64(out, math.Float64bits(float64(n)))
		}
		return binary.AppendVarint(out, n)
	}
}

// planDecimal returns the conversion between two decimal types. If the reader cannot hold every value of the
// writer, it notes the types as incompatible, but still converts the values that fit.
func (p *planner) planDecimal(w, r *schema.Type, path string) wire.Conversion {
	if w.Scale > maxScale || w.Scale < -maxScale {
		return p.refuse(fmt.Errorf("%s is written as a decimal whose scale is invalid or beyond %d", path, maxScale))
	}

	hasPrecision := w.Precision > 0
	allFit := hasPrecision && r.Scale >= w.Scale && r.Precision-r.Scale >= w.Precision-w.Scale
	if !allFit {
		p.noteIncompatible(fmt.Errorf("%s is written as decimal(%d,%d), whose values do not all fit decimal(%d,%d) (keep at least as "+
			"many digits on each side of the point)", path, w.Precision, w.Scale, r.Precision, r.Scale))
	}

	hasSameEncoding := w.Scale == r.Scale && w.Kind == r.Kind && w.Size == r.Size
	if allFit && hasSameEncoding {
		return copyValue(w)
	}

	p.changesBytes = true
	return newDecimalConversion(w, r, path, powerOfTen(r.Precision)).convert
}
