package debezium

import (
	"errors"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/values/cdc"
)

// This file converts dates and times, which Debezium writes as numbers whose unit depends on the column's precision.

const day = 24 * time.Hour

// instantUnits has the logical types that count from the start of 1970.
var instantUnits = map[string]time.Duration{
	"io.debezium.time.Date":                   day,
	"io.debezium.time.Timestamp":              time.Millisecond,
	"io.debezium.time.MicroTimestamp":         time.Microsecond,
	"io.debezium.time.NanoTimestamp":          time.Nanosecond,
	"org.apache.kafka.connect.data.Date":      day,
	"org.apache.kafka.connect.data.Timestamp": time.Millisecond,
}

// durationUnits has the logical types of intervals and times of day.
var durationUnits = map[string]time.Duration{
	"io.debezium.time.Time":              time.Millisecond,
	"io.debezium.time.MicroTime":         time.Microsecond,
	"io.debezium.time.NanoTime":          time.Nanosecond,
	"io.debezium.time.MicroDuration":     time.Microsecond,
	"io.debezium.time.NanoDuration":      time.Nanosecond,
	"org.apache.kafka.connect.data.Time": time.Millisecond,
}

func isInstant(s *schema) bool  { return instantUnits[s.name()] != 0 }
func isDuration(s *schema) bool { return durationUnits[s.name()] != 0 }

func (t target) convertInstant(v value, s *schema) (value, error) {
	switch {
	case t.kind.isNumeric():
		return t.convertPlainNumber(v, s)
	case t.kind == asDuration, t.kind == asBytes, t.kind == asBool:
		return nil, fmt.Errorf("is an %s; read it as a time.Time", s.Name)
	}

	n, err := strconv.ParseInt(string(v), 10, 64)
	if err != nil {
		return nil, fmt.Errorf("is %s, but its schema calls for an integer", v.kind())
	}
	text, isRFC3339 := instantText(n, instantUnits[s.Name])
	if t.kind == asTime && !isRFC3339 {
		return nil, fmt.Errorf("is an %s that is infinity or outside the years 0 to 9999; %s", s.Name, infinityRemedy)
	}

	// Stored keys have Debezium's number for all other such times, and another text would be another row.
	isTextInKey := isRFC3339 || n == cdc.DriverInfinity || n == cdc.DriverNegativeInfinity
	if t.isKey && !isTextInKey {
		return quote(string(v)), nil
	}
	return quote(text), nil
}

// infinityRemedy names a string, because unlike an integer that also reads the times in stored rows.
const infinityRemedy = "read it as a string, which has RFC 3339 for the other times; " + keepStoredRows

// instantText returns the time that is n units after the start of 1970. A year outside 0 to 9999 has a sign, as in Debezium's own texts.
func instantText(n int64, unit time.Duration) (text string, isRFC3339 bool) {
	if infinity := cdc.Infinity(n, unit); infinity != "" {
		return infinity, false
	}

	var at time.Time
	if unit == day {
		at = time.Unix(n*int64(day/time.Second), 0)
	} else {
		perSecond := int64(time.Second / unit)
		at = time.Unix(n/perSecond, n%perSecond*int64(unit))
	}
	at = at.UTC()

	text = at.Format(time.RFC3339Nano)
	if at.Year() > 9999 {
		return "+" + text, false
	}
	return text, at.Year() >= 0
}

func (t target) convertDuration(v value, s *schema) (value, error) {
	takesAnyLength := t.isBigInt || t.isAny || t.kind == asCustom
	if t.kind != asDuration && !takesAnyLength {
		return nil, fmt.Errorf("is an %s; read it as a time.Duration", s.Name)
	}

	n, err := strconv.ParseInt(string(v), 10, 64)
	if err != nil {
		return nil, fmt.Errorf("is %s, but its schema calls for an integer", v.kind())
	}
	if n == math.MaxInt64 || n == math.MinInt64 {
		return nil, fmt.Errorf("is an interval that is too long for Debezium's number; set the connector's interval.handling.mode to string, "+
			"and read it as a string; %s, which turns the column's nanoseconds into text", addUpgrade)
	}

	unit := durationUnits[s.Name]
	if d := time.Duration(n) * unit; d/unit == time.Duration(n) {
		return t.duration(d), nil
	}
	if !takesAnyLength {
		return nil, fmt.Errorf("is an %s that a time.Duration cannot hold; read it as a *big.Int, which gets the nanoseconds; %s",
			s.Name, keepStoredRows)
	}
	nanoseconds := new(big.Int).Mul(big.NewInt(n), big.NewInt(int64(unit)))
	return t.literal(nanoseconds.String()), nil
}

func (t target) duration(d time.Duration) value { return t.literal(strconv.FormatInt(int64(d), 10)) }

// convertPlainTime converts a value for a time.Time or time.Duration, if no schema gives it a unit.
func (t target) convertPlainTime(v value, s *schema) (value, error) {
	switch {
	case v.isNumber() && s == nil && !isFloatNumber(v, s):
		return nil, t.missingUnitError()
	case v.isNumber():
		return nil, fmt.Errorf("is a number that the record does not call a time; %s", typeRemedy(v, s))
	case !v.isString():
		return nil, fmt.Errorf("is %s, which is not a time; %s", v.kind(), typeRemedy(v, s))
	}

	// With time.precision.mode=isostring, a date and a time of day end with Z. A time.Time reads the other texts itself.
	text := strings.TrimSuffix(string(v.text()), "Z")
	if t.kind == asDuration {
		return t.convertTimeOfDay(text)
	}
	if strings.TrimPrefix(text, "-") == "infinity" {
		return nil, fmt.Errorf("is %s, which a time.Time cannot hold; %s", text, infinityRemedy)
	}
	if _, err := time.Parse(time.DateOnly, text); err == nil {
		return quote(text + "T00:00:00Z"), nil
	}
	return v, nil
}

func (t target) missingUnitError() error {
	remedy := "set the connector's time.precision.mode to isostring, " + orEnableSchemas
	switch {
	case t.isKey: // a setting of the connector would change the keys, and so move them
		remedy = "declare that column of the key as an int64, which gets Debezium's number"
	case t.kind == asDuration:
		remedy += "; or read an interval, which that mode does not change, as an int64 of microseconds"
	}
	return fmt.Errorf("is a number, but the record has no schema with the unit of that time; %s", remedy)
}

func (t target) convertTimeOfDay(text string) (value, error) {
	if text == "24:00:00" { // PostgreSQL allows it, and time.Parse does not
		return t.duration(day), nil
	}

	at, err := time.Parse(time.TimeOnly, text)
	if err != nil {
		return nil, errors.New("is not a time of day in UTC; read it as a string")
	}
	return t.duration(at.Sub(at.Truncate(day))), nil
}
