package exactjson

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"reflect"
	"strconv"
	"strings"
	"time"
)

// This file keeps the values of a document out of the errors of decoding it, because those reach logs and probes.

// withoutValues returns an error of encoding/json for a value of the type n, with a text that has only paths, kinds and offsets.
func (n *node) withoutValues(err error, data []byte) error {
	switch err := err.(type) {
	case nil, *json.SyntaxError: // the second names only the unexpected character
		return err
	case *json.UnmarshalTypeError:
		clean := *err
		clean.Value, _, _ = strings.Cut(err.Value, " ") // as in "number 12.5"
		clean.Field = n.withoutMapKeys(err.Field)
		clean.Err = n.withoutValues(err.Err, data)
		return &clean
	}

	// A type's own method has written the text.
	if _, isTime := errors.AsType[*time.ParseError](err); isTime {
		return hiddenError{err, "a time is not in the format of RFC 3339"}
	}
	if quotesValue(err.Error(), data) {
		return hiddenError{err, "a type's unmarshal method has refused its value, with an error that is not shown because it quotes the value"}
	}
	return err
}

// hiddenError replaces the text of its cause.
type hiddenError struct {
	cause error
	text  string
}

func (e hiddenError) Error() string { return e.text }
func (e hiddenError) Unwrap() error { return e.cause }

// withoutMapKeys replaces the keys of maps with "*" in a path such as "Cards.ann@example.com.Limit". A key may contain dots, so the path ends there.
func (n *node) withoutMapKeys(path string) string {
	names := strings.Split(path, ".")
	for i := 0; i < len(names) && path != ""; i++ {
		for n.Kind() == reflect.Pointer && n.elem != n {
			n = n.elem
		}

		switch field, _ := n.findField([]byte(names[i]), 0); {
		case field >= 0:
			n = n.fields[field].node
		case n.Kind() == reflect.Slice, n.Kind() == reflect.Array:
			n = n.elem
		default:
			return strings.Join(append(names[:i], "*"), ".")
		}
	}
	return path
}

// quotesValue reports whether a text contains a string or number of a document. Shorter values than minQuoted occur in texts by chance.
func quotesValue(text string, data []byte) bool {
	const minQuoted = 3
	decoder := jsontext.NewDecoder(bytes.NewReader(data), jsontext.AllowInvalidUTF8(true), jsontext.AllowDuplicateNames(true))
	for {
		token, err := decoder.ReadToken()
		if err != nil {
			return false
		}

		if kind := token.Kind(); kind != '0' && kind != '"' {
			continue
		}

		// A name can be the key of a map. Without quotes, the text more likely names a field.
		container, tokensRead := decoder.StackIndex(decoder.StackDepth())
		isName := container == '{' && tokensRead%2 == 1
		value := token.String()
		isQuoted := strings.Contains(text, strconv.Quote(value)) || (!isName && strings.Contains(text, value))
		if isQuoted && len(value) >= minQuoted {
			return true
		}
	}
}
