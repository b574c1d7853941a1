package main

import (
	"encoding/base64"
	"encoding/hex"
	"errors"
	"strconv"
	"unicode"
	"unicode/utf8"
)

// keyFormat is how keys are read and shown.
type keyFormat string

var keyFormats = map[keyFormat]struct {
	parse func(string) ([]byte, error)
	show  func([]byte) string
}{
	"text": {parseText, showText},
	"hex": {func(s string) ([]byte, error) {
		b, err := hex.DecodeString(s)
		if err != nil {
			return nil, errors.New("invalid for --key-format hex: use two hexadecimal digits per byte")
		}
		return b, nil
	}, hex.EncodeToString},
	"base64": {func(s string) ([]byte, error) {
		b, err := base64.StdEncoding.DecodeString(s)
		if err != nil {
			return nil, errors.New("invalid for --key-format base64: use the standard alphabet with padding")
		}
		return b, nil
	}, base64.StdEncoding.EncodeToString},
}

func (f keyFormat) parse(s string) ([]byte, error) { return keyFormats[f].parse(s) }
func (f keyFormat) show(key []byte) string         { return keyFormats[f].show(key) }

// showText quotes what would spoil a terminal or a table, and what would be taken for another key that
// is quoted.
func showText(key []byte) string {
	s := string(key)
	if _, quoted := unquote(s); isPlain(s) && !quoted {
		return s
	}
	return strconv.Quote(s)
}

// parseText takes a key as showText shows it, or as it is.
func parseText(s string) ([]byte, error) {
	if key, quoted := unquote(s); quoted {
		return key, nil
	}
	return []byte(s), nil
}

// unquote reports whether this is how showText shows some key.
func unquote(s string) (key []byte, quoted bool) {
	text, err := strconv.Unquote(s)
	return []byte(text), err == nil && showText([]byte(text)) == s
}

func isPlain(s string) bool {
	for _, r := range s {
		if !unicode.IsPrint(r) || r == utf8.RuneError {
			return false
		}
	}
	return true
}
