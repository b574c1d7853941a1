package jsontype

import (
	"strings"
	"unicode/utf8"
)

// Match is how well the name of a member fits that of a field. Of an object's members, a field reads the one with the highest Match.
// So the field UserID reads "UserID" if there is one, or else "userId", or else "user_id".
//
// A leading "_" is part of a name, because it marks metadata: Debezium's "__deleted" is not the column "deleted".
type Match int

const (
	NoMatch Match = iota
	// MatchesLetters means that the names also differ in "_" and "-". encoding/json does not read such a member by itself.
	MatchesLetters
	MatchesInOtherCase
	MatchesExactly
)

func MatchOf(field, member string) Match {
	switch {
	case field == member:
		return MatchesExactly
	case !hasSameLetters(field, member), strings.HasPrefix(field, "_") != strings.HasPrefix(member, "_"):
		return NoMatch
	case strings.EqualFold(field, member):
		return MatchesInOtherCase
	}
	return MatchesLetters
}

// BestMatch returns the index of the first field whose name fits a member best, or -1.
func BestMatch[F any](fields []F, nameOf func(*F) string, member string) (best int, match Match) {
	best = -1
	for i := range fields {
		if m := MatchOf(nameOf(&fields[i]), member); m > match {
			best, match = i, m
		}
	}
	return best, match
}

// hasSameLetters is strings.EqualFold without regard to "_" and "-". It runs for each member that a type does not read.
func hasSameLetters(a, b string) bool {
	const lowerCaseBit = 'a' - 'A'
	for {
		a, b = skipDelimiters(a), skipDelimiters(b)
		if a == "" || b == "" {
			return a == b
		}

		sizeA, sizeB := 1, 1
		if a[0]|b[0] >= utf8.RuneSelf {
			_, sizeA = utf8.DecodeRuneInString(a)
			_, sizeB = utf8.DecodeRuneInString(b)
		} else if a[0]|lowerCaseBit != b[0]|lowerCaseBit {
			return false
		}

		if a[:sizeA] != b[:sizeB] && !strings.EqualFold(a[:sizeA], b[:sizeB]) {
			return false
		}
		a, b = a[sizeA:], b[sizeB:]
	}
}

func skipDelimiters(name string) string {
	for name != "" && (name[0] == '_' || name[0] == '-') {
		name = name[1:]
	}
	return name
}
