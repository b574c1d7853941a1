package placement

import (
	"bytes"
	"sync"
	"unicode"
	"unicode/utf8"
)

// maxPrefixes limits the memory of Prefixes.
const maxPrefixes = 1024

// Prefixes remembers which kinds of states lie outside the partitions of their keys. If "score/ann" does, because ann's record has written
// it, then the partition of the key "score/bob" says nothing about that state either.
//
// The zero value is ready for concurrent use.
type Prefixes struct {
	mu    sync.RWMutex
	known map[string]bool
}

// PrefixOf returns a key up to and including its first separator, which is any ASCII character except a letter or a digit. A key
// without a separator is its own prefix, and separator is then empty.
func PrefixOf(key []byte) (prefix, separator []byte) {
	i := bytes.IndexFunc(key, func(r rune) bool { return r < utf8.RuneSelf && !unicode.IsLetter(r) && !unicode.IsDigit(r) })
	if i < 0 {
		return key, nil
	}
	return key[:i+1], key[i : i+1]
}

// Add takes the key of a state that is in another partition than the key's records.
func (p *Prefixes) Add(key []byte) {
	prefix, separator := PrefixOf(key)
	p.mu.RLock()
	isKnown := p.known[string(prefix)] || p.known[string(separator)]
	isFull := len(p.known) >= maxPrefixes
	p.mu.RUnlock()

	if isFull { // the keys have a form such as "ann/cart", so the separator stands for all their prefixes
		prefix = separator
	}
	if isKnown || prefix == nil {
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.known == nil {
		p.known = make(map[string]bool)
	}
	p.known[string(prefix)] = true
}

// Covers reports whether a key has the prefix of one that was passed to Add.
func (p *Prefixes) Covers(key []byte) bool {
	prefix, separator := PrefixOf(key)
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.known[string(prefix)] || p.known[string(separator)]
}
