package resolve

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// This file has the rules that Debezium's columns add to Avro's.

// Columns describes the reader of one of Debezium's rows or keys.
type Columns struct {
	IsKey bool

	// GoTypes has the Go type of each part of the reader's schema, without pointers. A value that it would misread is refused.
	GoTypes map[*schema.Type]reflect.Type

	// IsStored turns off those refusals. A table must read a row that it has accepted, or no record could replace that row.
	IsStored bool
}

// New compares two schemas under the rules for columns.
func (c Columns) New(writer, reader *schema.Type) *Resolution {
	p := planner{columns: &c, column: writer}
	if reader.Kind == schema.Record {
		p.row = writer
	}
	return p.resolve(writer, reader)
}

// columnPlan returns how to convert a column that Avro's rules refuse, or nil.
func (p *planner) columnPlan(w, r *schema.Type) planFunc {
	isPlainInteger := func(t *schema.Type) bool {
		return (t.Kind == schema.Int || t.Kind == schema.Long) && logicalTypeOf(t) == ""
	}

	switch {
	case p.columns == nil:
		return nil
	case isDateOrTimestamp(w) && r.Kind == schema.String && r.Logical == "":
		return p.planInstantToText
	case isTimestampText(w) && isTimestamp(r):
		return p.planTextToTimestamp
	case w.IsVariableDecimal() && r.Logical == schema.Decimal:
		return p.planVariableDecimal

	// MySQL's BOOLEAN is an int in a snapshot, and a boolean once the connector has seen the statement that declares it.
	case w.Kind == schema.Boolean && isPlainInteger(r):
		return p.planBooleanToInteger
	case w.Kind == schema.Int && isPlainInteger(w) && r.Kind == schema.Boolean:
		return p.planIntegerToBoolean
	}
	return nil
}

func (p *planner) planBooleanToInteger(_, _ *schema.Type, _ string) wire.Conversion {
	p.changesBytes = true
	return func(out []byte, in *wire.Input) []byte {
		if string(in.Take(1)) == "\x00" {
			return binary.AppendVarint(out, 0)
		}
		return binary.AppendVarint(out, 1)
	}
}

func (p *planner) planIntegerToBoolean(_, _ *schema.Type, path string) wire.Conversion {
	p.noteIncompatible(fmt.Errorf("%s is written as int, whose values are not all booleans", path))
	remedy := p.columnRemedy()

	return func(out []byte, in *wire.Input) []byte {
		n := in.Long()
		if n != 0 && n != 1 {
			in.Fail(fmt.Errorf("%s is an int other than 0 and 1, which is not a boolean; %s", path, remedy))
		}
		return append(out, byte(n))
	}
}

// checksColumns reports whether the writer is a record in one of Debezium's topics.
func (p *planner) checksColumns() bool { return p.columns != nil && !p.columns.IsStored }

var durationType = reflect.TypeFor[time.Duration]()

// changesMeaning reports whether the Go type of r would give the values of w another meaning.
func (p *planner) changesMeaning(w, r *schema.Type) bool {
	goType := p.columns.GoTypes[r]
	switch {
	case goType == durationType: // it takes any other number for nanoseconds
		hasUnit := logicalTypeOf(w) != "" || isTimestampText(w)
		isInNanos := logicalTypeOf(w) == "time-nanos" && cmp.Or(logicalTypeOf(r), "time-nanos") == "time-nanos"
		return hasUnit && !isInNanos && !isTimeOfDay(r.Logical)
	case goType != nil && goType.Kind() == reflect.String:
		return w.IsDecimal() && r.Kind == schema.Bytes && r.Logical == ""
	}
	return false
}

// planCheckedScalar is planScalar for the record of a topic. It refuses the values that the reader cannot hold.
func (p *planner) planCheckedScalar(w, r *schema.Type, path string) wire.Conversion {
	from, to, err := units(w, r, path)
	reinterpretsBits := w.ConnectName == "io.debezium.data.Bits" && r.Logical != ""
	if err != nil || reinterpretsBits {
		return p.refuseType(w, r, path)
	}

	goType := p.columns.GoTypes[r]
	convert := p.planScalar(w, r, path)
	keepsNumber := from == to && (r.Logical == "" || isNumber(goType))
	switch {
	case isDateOrTimestamp(w) && !keepsNumber:
		return p.checkInstant(w, r, path, convert)
	case isTimeOfDay(r.Logical) && !isNumber(goType):
		return p.checkDuration(r, from, to, path, convert)
	}
	return convert
}

// isNumber reports whether a Go type gets the number of a time, and not its meaning.
func isNumber(goType reflect.Type) bool {
	if goType == nil || goType == durationType {
		return false
	}
	zero := reflect.Zero(goType)
	return zero.CanInt() || zero.CanUint() || zero.CanFloat()
}

// planVariableDecimal converts Debezium's record for a decimal, in which each value has its own scale.
func (p *planner) planVariableDecimal(_, r *schema.Type, path string) wire.Conversion {
	p.noteIncompatible(fmt.Errorf("%s is written as a decimal of any scale, whose values do not all fit decimal(%d,%d)", path, r.Precision, r.Scale))
	limit := powerOfTen(r.Precision)

	return func(out []byte, in *wire.Input) []byte {
		scale := in.Long()
		if scale > maxScale || scale < -maxScale {
			in.Fail(fmt.Errorf("%s is a decimal whose scale is beyond %d", path, maxScale))
			return out
		}

		w := &schema.Type{Kind: schema.Bytes, Scale: int(scale)}
		return newDecimalConversion(w, r, path, limit).convert(out, in)
	}
}

// The rest of this file converts Debezium's dates and timestamps from and to text, and finds those that a reader cannot hold.

func isTimestamp(t *schema.Type) bool {
	return t.Kind == schema.Long && strings.Contains(logicalTypeOf(t), "timestamp-")
}

func isDateOrTimestamp(t *schema.Type) bool {
	return isTimestamp(t) || (t.Kind == schema.Int && logicalTypeOf(t) == "date")
}

func isTimeOfDay(logical string) bool { return strings.HasPrefix(logical, "time-") }

func isTimestampText(t *schema.Type) bool {
	hasName := t.ConnectName == "io.debezium.time.ZonedTimestamp" || t.ConnectName == "io.debezium.time.IsoTimestamp"
	return t.Kind == schema.String && hasName
}

// unitOf returns the nanoseconds in a unit of a time or timestamp.
func unitOf(t *schema.Type) int64 {
	name := logicalTypeOf(t)
	return nanosPerUnit[name[strings.LastIndexByte(name, '-')+1:]]
}

// infinityOf returns "infinity" or "-infinity" if a date or timestamp stands for that, and otherwise "".
func infinityOf(t *schema.Type, n int64) string {
	if !isTimestamp(t) {
		return cdc.Infinity(n, 24*time.Hour)
	}
	return cdc.Infinity(n, time.Duration(unitOf(t)))
}

func (p *planner) planInstantToText(w, _ *schema.Type, _ string) wire.Conversion {
	p.changesBytes = true
	return func(out []byte, in *wire.Input) []byte {
		return wire.AppendBytes(out, []byte(instantText(w, in.Long())))
	}
}

func instantText(t *schema.Type, n int64) string {
	if infinity := infinityOf(t, n); infinity != "" {
		return infinity
	}
	if !isTimestamp(t) {
		const secondsPerDay = 24 * 60 * 60
		return time.Unix(n*secondsPerDay, 0).UTC().Format(time.DateOnly)
	}

	unit := unitOf(t)
	perSecond := int64(time.Second) / unit
	return time.Unix(n/perSecond, n%perSecond*unit).UTC().Format(time.RFC3339Nano)
}

// planTextToTimestamp returns a conversion from RFC 3339 text to a timestamp in the unit of r. It notes the
// types as incompatible, because some texts cannot be converted, and notes a loss if the unit is coarser than
// microseconds.
func (p *planner) planTextToTimestamp(_, r *schema.Type, path string) wire.Conversion {
	p.noteIncompatible(fmt.Errorf("%s is written as string, whose values do not all fit %s", path, logicalTypeOf(r)))
	unit := unitOf(r)
	if unit > int64(time.Microsecond) {
		p.noteLost("the unit timestamp-micros of " + path)
	}
	remedy := p.textRemedy()

	return func(out []byte, in *wire.Input) []byte {
		text := string(in.Bytes())
		at, err := time.Parse(time.RFC3339Nano, text)
		whole, fits := convertUnit(at.Unix(), int64(time.Second), unit)
		n := whole + int64(at.Nanosecond())/unit

		overflows := !fits || n < whole
		if err != nil || overflows {
			in.Fail(fmt.Errorf("%s is infinite, out of range or no time, which %s cannot hold; %s", path, logicalTypeOf(r), remedy))
		}
		return binary.AppendVarint(out, n)
	}
}

// checkInstant refuses a date or timestamp that is infinite, or overflows the reader's unit.
func (p *planner) checkInstant(w, r *schema.Type, path string, convert wire.Conversion) wire.Conversion {
	from, to, _ := units(w, r, path) // the caller has checked them
	remedy := p.textRemedy()

	return p.checkNumber(convert, func(n int64) error {
		if _, fits := convertUnit(n, from, to); fits && infinityOf(w, n) == "" {
			return nil
		}
		return fmt.Errorf("%s is infinite or out of range, which %s cannot hold; %s", path, logicalTypeOf(r), remedy)
	})
}

// checkDuration wraps convert so that it refuses an interval of more than 292 years, the limit of a
// time.Duration. from and to are the sizes of the writer's and the reader's unit.
func (p *planner) checkDuration(r *schema.Type, from, to int64, path string, convert wire.Conversion) wire.Conversion {
	unit := unitOf(r) * from / to // of the number that is written
	usual := p.columns.GoType(recommendedType(p.column, false))
	goType := strings.Replace(usual, "time.Duration", "int64", 1)

	return p.checkNumber(convert, func(n int64) error {
		if _, fits := convertUnit(n, unit, 1); fits {
			return nil
		}
		return fmt.Errorf("%s is over 292 years, which a time.Duration cannot hold; give its field the type %s", path, goType)
	})
}

// checkNumber shows an int or a long to check before it is converted.
func (p *planner) checkNumber(convert wire.Conversion, check func(int64) error) wire.Conversion {
	p.changesBytes = true // otherwise no conversion would run
	return func(out []byte, in *wire.Input) []byte {
		ahead := *in
		in.Fail(check(ahead.Long()))
		return convert(out, in)
	}
}
