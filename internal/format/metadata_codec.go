package format

import (
	"strconv"
	"strings"
)

// fieldCodec writes or reads the rows of storedMetadata.table. It has a method for each kind of row.
//
// A reader takes the fields in the order of the text. Each row reads the next field if that has the row's name, so one pass over the
// table reads all fields that are in the table's order.
type fieldCodec struct {
	mode codecMode
	out  strings.Builder

	nextName, nextValue string // the field that is waiting for its row
	rest                string // the text after that field
	value               string // of the last field that was read
	fieldsRead          int
	rules               Rule // the flags of all fields that were read
}

type codecMode int

const (
	writing codecMode = iota
	parsing
	findingRule
)

// parse reads all fields of a text into s, and skips those that no row reads.
func (c *fieldCodec) parse(text string, s *storedMetadata) {
	c.rest = text
	c.advance()
	for c.nextName != "" || c.rest != "" {
		before := c.fieldsRead
		s.table(c)
		if c.fieldsRead == before {
			c.advance()
		}
	}
}

func (c *fieldCodec) advance() {
	var field string
	field, c.rest, _ = strings.Cut(strings.TrimLeft(c.rest, ";"), ";")
	c.nextName, c.nextValue, _ = strings.Cut(field, "=")
}

// writes reports whether the caller must write a row's value. If so, it has written the name.
func (c *fieldCodec) writes(name string, isSet bool) bool {
	if !isSet || c.mode != writing {
		return false
	}
	c.writeName(name)
	return true
}

// reads reports whether the next field belongs to a row. If so, the caller must parse c.value.
func (c *fieldCodec) reads(name string, rule Rule) bool {
	if c.nextName != name {
		return false
	}
	c.takeNext(rule)
	return true
}

// follows guards the rows that count only after an earlier field.
func (c *fieldCodec) follows(hasEarlierField bool) bool {
	return hasEarlierField || c.mode == findingRule
}

func (c *fieldCodec) takeNext(rule Rule) {
	c.value = c.nextValue
	c.fieldsRead++
	c.rules |= rule
	c.advance()
}

func (c *fieldCodec) writeName(name string) {
	c.out.WriteByte(';')
	c.out.WriteString(name)
	c.out.WriteByte('=')
}

func (c *fieldCodec) writeNumber(n int64) {
	var digits [20]byte
	c.out.Write(strconv.AppendInt(digits[:0], n, 10))
}

// text is a string that is omitted if it is empty.
func (c *fieldCodec) text(name string, v *string, rule Rule) {
	if c.writes(name, *v != "") {
		c.out.WriteString(*v)
	} else if c.reads(name, rule) {
		*v = c.value
	}
}

// texts is a list of strings, separated by commas.
func (c *fieldCodec) texts(name string, v *[]string, rule Rule) {
	if c.writes(name, len(*v) > 0) {
		c.out.WriteString(strings.Join(*v, ","))
	} else if c.reads(name, rule) {
		*v = strings.Split(c.value, ",")
	}
}

// flag is written as 1, and any value is read as true.
func (c *fieldCodec) flag(name string, v *bool, rule Rule) {
	if c.writes(name, *v) {
		c.out.WriteByte('1')
	} else if c.reads(name, rule) {
		*v = true
	}
}

// number is omitted unless it is positive. A malformed value is read as 0.
func (c *fieldCodec) number(name string, v *int64, rule Rule) {
	if c.writes(name, *v > 0) {
		c.writeNumber(*v)
	} else if c.reads(name, rule) {
		*v = parseNumber[int64](c.value)
	}
}

// optional is a number for which 0 differs from a missing field.
func (c *fieldCodec) optional(name string, v *int64, isSet *bool, rule Rule) {
	if c.writes(name, *isSet) {
		c.writeNumber(*v)
	} else if c.reads(name, rule) {
		*v, *isSet = parseNumber[int64](c.value), true
	}
}

// offset is omitted if it is Unknown. A malformed value is read as Unknown.
func (c *fieldCodec) offset(name string, v *int64, rule Rule) {
	if c.writes(name, *v != Unknown) {
		c.writeNumber(*v)
	} else if c.reads(name, rule) {
		*v = parseOffset([]byte(c.value))
	}
}

// count is a small number, which is omitted unless it is positive. A value that parse rejects is skipped.
func (c *fieldCodec) count[T int | int32](name string, v *T, parse func(string) (int, bool), rule Rule) {
	if c.writes(name, *v > 0) {
		c.writeNumber(int64(*v))
	} else if c.reads(name, rule) {
		if n, ok := parse(c.value); ok {
			*v = T(n)
		}
	}
}

// custom is a value with its own encoding.
func (c *fieldCodec) custom[T any](name string, v *T, isSet bool, encode func(T) string, parse func(string) T, rule Rule) {
	if c.writes(name, isSet) {
		c.out.WriteString(encode(*v))
	} else if c.reads(name, rule) {
		*v = parse(c.value)
	}
}

// numbers is a list of numbers, separated by commas. A repeated field extends the list.
func (c *fieldCodec) numbers(name string, v *[]int64, rule Rule) {
	if c.writes(name, len(*v) > 0) {
		c.out.WriteString(encodeNumbers(*v...))
	} else if c.reads(name, rule) {
		*v = appendParsed(*v, c.value, parseNumber)
	}
}

// ends is a list such as 120,L7,L. A link's end begins with L, and an Unknown offset is empty. A repeated field extends the list.
func (c *fieldCodec) ends(name string, v *[]InputEnd, isSet bool, rule Rule) {
	if c.writes(name, isSet) {
		for i, end := range *v {
			if i > 0 {
				c.out.WriteByte(',')
			}
			if end.Link {
				c.out.WriteByte('L')
			}
			if end.Offset != Unknown {
				c.writeNumber(end.Offset)
			}
		}
	} else if c.reads(name, rule) {
		*v = appendParsed(*v, c.value, parseInputEnd)
	}
}

func appendParsed[T any](list []T, value string, parse func(string) T) []T {
	for element := range strings.SplitSeq(value, ",") {
		list = append(list, parse(element))
	}
	return list
}

func parseInputEnd(value string) InputEnd {
	offset, isLink := strings.CutPrefix(value, "L")
	return InputEnd{Offset: parseOffset([]byte(offset)), Link: isLink}
}

func parseCount(value string) (int, bool) {
	n, err := strconv.ParseInt(value, 10, 32)
	return max(int(n), 0), err == nil
}

func parseRoom(value string) (int, bool) {
	n, err := strconv.ParseUint(value, 10, 16)
	return int(n), err == nil
}

func encodeNumber[T ~int](n T) string { return strconv.FormatInt(int64(n), 10) }

// parseNumber takes a negative or malformed number as 0.
func parseNumber[T ~int | int64](value string) T { return T(max(parseOffset([]byte(value)), 0)) }

// encodeNumbers separates numbers by commas.
func encodeNumbers(numbers ...int64) string {
	b := make([]byte, 0, 128)
	for _, n := range numbers {
		b = strconv.AppendInt(append(b, ','), n, 10)
	}
	return string(b[1:])
}

// parseNumbers reverses encodeNumbers. It takes a missing or malformed number as 0.
func parseNumbers(value string, numbers ...*int64) {
	for _, number := range numbers {
		var text string
		text, value, _ = strings.Cut(value, ",")
		*number = parseNumber[int64](text)
	}
}
