package serde

import (
	"errors"

	"github.com/twmb/franz-go/pkg/sr"
)

// This file refuses to write what readers would get wrong, although the codec can read it.

// Use is a set of the purposes for which a codec writes.
type Use int

// The single uses.
const (
	AsValue  Use = 1 << iota // of a record in one of the user's topics
	AsKey                    // of such a record
	AsStored                 // in a link or a state, which only the program reads back
)

// UseChecker is a Format whose Go type may be unfit for some uses.
type UseChecker interface {
	CheckUse(Use) error
}

func (c *codecBase) checkUse(use Use) error {
	if checker, ok := c.format.(UseChecker); ok && c.setupErr == nil {
		return checker.CheckUse(use)
	}
	return nil
}

func (t target) use() Use {
	if t.isKey {
		return AsKey
	}
	return AsValue
}

// Reviewer is a Format whose values can fit a schema although its readers miss some of their fields.
type Reviewer interface {
	// Review fails for such a schema, which it gets without its references.
	Review(schema sr.Schema) error
}

// review fails if the readers of the schema that the codec has chosen would miss a field. The codec does not try another version,
// because that would change the bytes of keys, and an older version may only lack the field.
func (c *codecBase) review(subject string, schema sr.Schema) error {
	reviewer, ok := c.format.(Reviewer)
	if !ok {
		return nil
	}
	if err := reviewer.Review(schema); err != nil {
		return Setupf("the readers of subject %q would miss a field: %w; or name another version with registry.Schema", subject, err)
	}
	return nil
}

// ErrInvisible is matched by an error of Format.Fit if the values are valid, but the schema's readers would find nothing in them.
var ErrInvisible = errors.New("its readers would find no value")

// refuseInvisibleKey returns an error if a key must not pass over a version that has failed with misfit. Existing keys can have
// that version, so another one would silently change their bytes and their partitions.
func refuseInvisibleKey(t target, number int, misfit error) error {
	if !t.isKey || !errors.Is(misfit, ErrInvisible) {
		return nil
	}
	return Setupf("version %d of subject %q does not fit the codec: %w; or name another version with registry.Schema", number, t.subject, misfit)
}
