package debezium

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"strconv"
	"strings"
)

// This file converts numbers. Kafka Connect writes a decimal as an integer in two's complement, in base64, which stands for that
// integer times 10^-scale.

const (
	fixedScaleDecimal    = "org.apache.kafka.connect.data.Decimal"
	variableScaleDecimal = "io.debezium.data.VariableScaleDecimal" // an object with the members scale and value

	// These limits admit each NUMERIC of PostgreSQL, and bound the work for one value.
	maxScale       = 16383
	maxDecimalSize = 64 << 10
)

func isDecimal(s *schema) bool {
	return s.name() == fixedScaleDecimal || s.name() == variableScaleDecimal
}

func (t target) convertDecimal(v value, s *schema) (value, error) {
	if t.kind == asBytes || t.kind == asTime || t.kind == asDuration || t.kind == asBool {
		return nil, errors.New("is a decimal; read it as a json.Number or *big.Rat")
	}

	scale, unscaled := v.exactMembers("scale", "value")
	if scale == nil {
		scale, unscaled = value(s.Parameters.Scale), v
	}
	text, err := decimalText(unscaled, scale)
	if err != nil {
		return nil, err
	}
	return t.formatNumber(text)
}

// convertPlainNumber converts a value for a numeric field, if no schema calls it a decimal.
func (t target) convertPlainNumber(v value, s *schema) (value, error) {
	if scale, _ := v.exactMembers("scale", "value"); scale != nil { // it has its scale, so it needs no schema
		return t.convertDecimal(v, s)
	}

	text := v.text()
	switch {
	case v.isNumber(), v.isString() && isNumberText(text): // the second is decimal.handling.mode=string
		return t.formatNumber(string(text))
	case string(v) == "true": // see convertNumberToBool
		return t.formatNumber("1")
	case string(v) == "false":
		return t.formatNumber("0")
	case slices.Contains(nonFiniteTexts, string(text)): // a float could hold it, but not the JSON of a stored row or an output
		return nil, fmt.Errorf("is %s, which is not a number in JSON; read it as a string, which has the digits of the other values; "+
			"%s, which puts quotes around the column's numbers", text, addUpgrade)
	case v.isString() && s == nil && isBase64(text):
		return nil, fmt.Errorf("seems to be a decimal in base64, but the record has no schema with its scale; "+
			"set the connector's decimal.handling.mode to string, %s", orEnableSchemas)
	}
	return nil, fmt.Errorf("is %s, which is not a number; %s", v.kind(), typeRemedy(v, s))
}

// isFloatNumber reports whether v is a number in a column of floats. Kafka Connect writes each with a point, unlike a date or time.
func isFloatNumber(v value, s *schema) bool {
	if s == nil {
		return v.isNumber() && bytes.ContainsRune(v, '.')
	}
	return v.isNumber() && s.isFloat()
}

// nonFiniteTexts has the strings in a column of floats, and those of decimal.handling.mode=string.
var nonFiniteTexts = []string{"NaN", "Infinity", "-Infinity", "NAN", "POSITIVE_INFINITY", "NEGATIVE_INFINITY"}

// convertNumberToBool is for MySQL's BOOLEAN, which is a TINYINT(1). Debezium writes it as a number if it knows the column from a
// snapshot, and as a boolean if it has seen the statement that added it.
func (t target) convertNumberToBool(v value, s *schema) (value, error) {
	if string(v) != "0" && string(v) != "1" {
		return nil, fmt.Errorf("is a number other than 0 and 1, which a bool cannot hold; %s; %s, which replaces the column's true and false with 1 and 0",
			typeRemedy(v, s), addUpgrade)
	}
	return t.literal(strconv.FormatBool(string(v) == "1")), nil
}

func isNumberText(text []byte) bool {
	v := parse(text)
	return v.isNumber() && len(v) == len(text)
}

func isBase64(text []byte) bool {
	data, err := base64.StdEncoding.AppendDecode(nil, text)
	return err == nil && len(data) > 0
}

// formatNumber returns the JSON for the text of a number.
func (t target) formatNumber(text string) (value, error) {
	// Any column can become a key, as in a join, so equal numbers need equal texts. A float keeps no text.
	if !t.isFloat {
		text = withoutScale(text)
	}
	if t.kind == asInteger && strings.Contains(text, ".") {
		return nil, fmt.Errorf("has a fraction, which an integer cannot hold; read it as a json.Number; %s", keepStoredRows)
	}

	if t.kind == asText || t.kind == asString || t.kind == asBig {
		return quote(text), nil
	}
	return t.literal(text), nil
}

// withoutScale returns a JSON number without an exponent, and without zeros at the end of its fraction.
func withoutScale(text string) string {
	if !strings.ContainsAny(text, ".eE") {
		return text
	}

	mantissa, exponentText, _ := strings.Cut(strings.ToLower(text), "e")
	exponent, err := strconv.Atoi(cmp.Or(exponentText, "0"))
	if err != nil || exponent > maxScale || exponent < -maxScale { // its digits could fill the memory
		return text
	}

	magnitude, isNegative := strings.CutPrefix(mantissa, "-")
	whole, fraction, _ := strings.Cut(magnitude, ".")
	digits := strings.TrimLeft(whole+fraction, "0")
	significant := strings.TrimRight(digits, "0")
	if significant == "" {
		return "0"
	}

	droppedZeros := len(digits) - len(significant)
	text = placePoint(significant, len(fraction)-exponent-droppedZeros)
	if isNegative {
		return "-" + text
	}
	return text
}

// decimalText returns a JSON number with as many digits after the point as the scale says.
func decimalText(unscaled, scaleValue value) (string, error) {
	if unscaled.isNumber() { // the converter's decimal.format is NUMERIC, so it has applied the scale
		return string(unscaled), nil
	}

	scale, err := strconv.Atoi(string(scaleValue))
	if err != nil || scale > maxScale || scale < -maxScale {
		return "", fmt.Errorf("is a decimal with the scale %.20q, which must be an integer within ±%d", scaleValue, maxScale)
	}
	data, err := base64.StdEncoding.AppendDecode(nil, unscaled.text())
	if err != nil || !unscaled.isString() || len(data) == 0 || len(data) > maxDecimalSize {
		return "", fmt.Errorf("is %s, but its schema calls for a decimal of 1 to %d bytes in base64", unscaled.kind(), maxDecimalSize)
	}

	n := new(big.Int).SetBytes(data)
	sign := ""
	if isNegative := data[0]&0x80 != 0; isNegative {
		sign = "-"
		n.Sub(new(big.Int).Lsh(big.NewInt(1), uint(8*len(data))), n)
	}
	return sign + placePoint(n.String(), scale), nil
}

// placePoint multiplies a natural number by 10^-scale.
func placePoint(digits string, scale int) string {
	switch {
	case scale > 0:
		digits = strings.Repeat("0", max(scale+1-len(digits), 0)) + digits
		point := len(digits) - scale
		return digits[:point] + "." + digits[point:]
	case digits == "0": // JSON allows no further zeros
		return digits
	}
	return digits + strings.Repeat("0", -scale)
}
