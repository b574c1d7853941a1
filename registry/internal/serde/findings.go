package serde

import (
	"errors"
	"log/slog"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file reports the fields that a codec writes, but that the readers of its schema may miss.

// Finding is such a field, and what to do about it.
type Finding struct{ Field, Problem string }

// Reviewer is a Format whose values can fit a schema although its readers miss some of their fields.
type Reviewer interface {
	// Review returns those fields. It gets a schema without its references.
	Review(schema sr.Schema) []Finding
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

// review remembers the findings for a schema that the codec is going to write.
func (c *codecBase) review(id schemaID, schema sr.Schema) {
	if reviewer, ok := c.format.(Reviewer); ok && schema.Schema != "" {
		c.findings.Store(id, reviewer.Review(schema))
	}
}

// reporter passes on the findings of one Codec, once.
type reporter struct {
	report func(field, problem string) // nil outside the outputs of a job
	isDone atomic.Bool
}

func (r *reporter) ReportTo(report func(field, problem string)) { r.report = report }

// encodeAndReport is encode. After the first value, it reports the findings for the schema of that value.
func (c *codecBase) encodeAndReport(t target, r *reporter, value any) ([]byte, error) {
	data, err := c.encode(t, value)
	if err != nil || r.isDone.Load() { // a load is cheaper than a swap
		return data, err
	}
	if r.isDone.Swap(true) {
		return data, nil
	}

	id, _, _ := cutID(data) // encode has written it
	stored, _ := c.findings.Load(schemaID{t.subject, id})
	findings, _ := stored.([]Finding)
	for _, f := range findings {
		if r.report != nil {
			r.report(f.Field, f.Problem)
		} else {
			slog.Warn(codecs.MissedFieldWarning, "subject", t.subject, "problem", f.Problem)
		}
	}
	return data, nil
}
