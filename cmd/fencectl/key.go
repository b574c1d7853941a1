package main

import (
	"encoding/base64"
	"encoding/hex"
	"errors"
	"strconv"
	"unicode"
	"unicode/utf8"
)

// keyFormat is a value of --key-format: the encoding of record keys in arguments and output.
type keyFormat string

var keyFormats = map[keyFormat]struct {
	parse func(string) ([]byte, error)
	show  func([]byte) string
}{
	"text": {parseText, formatText},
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
func (f keyFormat) format(key []byte) string       { return keyFormats[f].show(key) }

// formatText returns key as text. It quotes a key that is unprintable, or that looks like the quoted
// form of another key, so that parseText can always reverse it.
func formatText(key []byte) string {
	s := string(key)
	if _, quoted := unquote(s); isPrintable(s) && !quoted {
		return s
	}
	return strconv.Quote(s)
}

// parseText reverses formatText. Any other input is taken literally.
func parseText(s string) ([]byte, error) {
	if key, quoted := unquote(s); quoted {
		return key, nil
	}
	return []byte(s), nil
}

// unquote reports whether s is the quoted form that formatText gives some key, and returns that key.
func unquote(s string) (key []byte, quoted bool) {
	text, err := strconv.Unquote(s)
	return []byte(text), err == nil && formatText([]byte(text)) == s
}

func isPrintable(s string) bool {
	for _, r := range s {
		if !unicode.IsPrint(r) || r == utf8.RuneError {
			return false
		}
	}
	return true
}
