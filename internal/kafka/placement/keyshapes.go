package placement

import (
	"slices"
	"sync"
	"unicode"
	"unicode/utf8"
)

// KeyShapes remembers which kinds of states lie outside the partitions of their keys. If "score/ann" does, because ann's record has written
// it, then the partition of the key "score/bob" says nothing about that state either. Keys are of one kind if they have the same
// leading letters and the same separators:
//
//	added                        covers         does not cover
//	score/ann                    score/bob      eu/bob
//	user-17/cart                 user-18/cart   user-18
//	ann/cart, bob/cart, ...      eve/cart       eve
//
// The zero value is ready for concurrent use.
type KeyShapes struct {
	mu      sync.RWMutex
	letters map[separators][]string
}

// separators has the first ASCII characters of a key that are neither letters nor digits, each plus one.
type separators [8]byte

const (
	maxLetters    = 8    // with that many different beginnings, any counts
	maxSeparators = 1024 // with that many shapes, any counts
)

// LeadingLetters returns the ASCII letters with which a key begins.
func LeadingLetters(key []byte) []byte {
	if i := slices.IndexFunc(key, func(b byte) bool { return b >= utf8.RuneSelf || !unicode.IsLetter(rune(b)) }); i >= 0 {
		return key[:i]
	}
	return key
}

func separatorsOf(key []byte) (found separators) {
	n := 0
	for _, b := range key {
		isSeparator := b < utf8.RuneSelf && !unicode.IsLetter(rune(b)) && !unicode.IsDigit(rune(b))
		if isSeparator && n < len(found) {
			found[n] = b + 1
			n++
		}
	}
	return found
}

// Add takes the key of a state that is in another partition than the key's records.
func (k *KeyShapes) Add(key []byte) {
	if k.Covers(key) {
		return
	}

	k.mu.Lock()
	defer k.mu.Unlock()
	if k.letters == nil {
		k.letters = make(map[separators][]string)
	}
	shape := separatorsOf(key)
	k.letters[shape] = append(k.letters[shape], string(LeadingLetters(key)))
}

// Covers reports whether a key is of a kind that was passed to Add.
func (k *KeyShapes) Covers(key []byte) bool {
	k.mu.RLock()
	defer k.mu.RUnlock()
	known := k.letters[separatorsOf(key)]
	return len(k.letters) >= maxSeparators || len(known) >= maxLetters || slices.Contains(known, string(LeadingLetters(key)))
}
