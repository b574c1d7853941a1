//go:build !synctests

package explore

// virtual says whether kgo was built so that its locks do not hold up virtual time.
const virtual = false
