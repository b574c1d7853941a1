package serde

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// target is where a codec writes.
type target struct {
	subject string
	isKey   bool
}

const registerRemedy = "register the schema, pass registry.Register() to the codec, or name another subject with registry.Subject"

// findHeader chooses the schema to write with, and returns the bytes that precede each value: the schema ID
// and any index. Without the option registry.Schema, it takes the first version of the subject that fits
// exactly, or else the first that fits loosely. If none fits, it registers the codec's own schema, provided
// that registry.Register is set.
func (c *codecBase) findHeader(t target) ([]byte, error) {
	if err := c.checkUse(t.use()); err != nil {
		return nil, err
	}

	switch {
	case c.registry.isOffline:
		index, err := c.format.Fit(nil)
		return append(header(0), index...), cmp.Or(err, c.review(t.subject, c.options.Schema))
	case t.subject == "":
		return nil, Setupf(`Encode does not know the topic; pass registry.Subject("TOPIC-value") or registry.Subject("TOPIC-key") to the codec`)
	case c.options.Schema.Schema != "":
		return c.exactHeader(t.subject, c.options.Schema)
	}

	numbers, err := c.registry.versionsByPreference(t)
	if err != nil {
		return nil, err
	}

	var problem string
	var fallback *fittingVersion
	for _, number := range numbers {
		registered, err := c.registry.schemaByVersion(t.subject, number)
		if err != nil {
			return nil, err
		}
		schemas, err := c.registry.withReferences(t.subject, registered.Schema, map[version]bool{})
		if err != nil {
			return nil, err
		}

		index, err := c.fit(schemas)
		switch {
		case err == nil:
			return c.checkedHeader(t.subject, registered.ID, index)
		case errors.Is(err, ErrLooseFit):
			fallback = cmp.Or(fallback, &fittingVersion{registered.ID, index})
			continue
		}

		if err := refuseInvisibleKey(t, number, err); err != nil {
			return nil, err
		}
		problem = cmp.Or(problem, fmt.Sprintf("has no version that fits the codec (version %d: %v)", number, err))
	}

	switch {
	case fallback != nil:
		return c.checkedHeader(t.subject, fallback.id, fallback.index)
	case c.options.Register:
		return c.exactHeader(t.subject, c.ownSchema)
	}
	return nil, Setupf("subject %q %s; %s", t.subject, cmp.Or(problem, "does not exist, or the sr.Client lacks the permission to read it"), registerRemedy)
}

// ErrLooseFit is the error of Format.Fit, along with an index, for a version that is used only if no other one fits. Existing keys
// have the ID of another version if one fits, and must keep it.
var ErrLooseFit = errors.New("another version is preferred")

type fittingVersion struct {
	id    int
	index []byte
}

func (c *codecBase) fit(schemas []sr.Schema) (index []byte, _ error) {
	if err := c.checkType(schemas[len(schemas)-1]); err != nil {
		return nil, err
	}
	return c.format.Fit(schemas)
}

// exactHeader is findHeader for a given schema text. It looks the schema up in the subject, and registers it
// if it is missing and registry.Register is set.
func (c *codecBase) exactHeader(subject string, schema sr.Schema) ([]byte, error) {
	schema.Type = c.ownSchema.Type
	schemas, err := c.registry.withReferences(subject, schema, map[version]bool{})
	if err != nil {
		return nil, err
	}
	index, err := c.format.Fit(schemas)
	if err != nil && !errors.Is(err, ErrLooseFit) {
		return nil, Setupf("the text of registry.Schema does not fit the codec: %w", err)
	}

	isID := func(id int) bool { return id > 0 }
	id, err := request(fmt.Sprintf("looking up the schema in subject %q", subject), isID, func(ctx context.Context) (int, error) {
		found, err := c.registry.client.LookupSchema(ctx, subject, schema)
		return found.ID, err
	})
	switch {
	case isMissing(err) && c.options.Register:
		id, err = request(fmt.Sprintf("registering the schema in subject %q", subject), isID, func(ctx context.Context) (int, error) {
			return c.registry.client.RegisterSchema(ctx, subject, schema, -1, -1)
		})
	case isMissing(err):
		err = Setupf("subject %q lacks the text of registry.Schema, or the sr.Client lacks the permission to read it; %s", subject, registerRemedy)
	}
	if err != nil {
		return nil, err
	}
	return c.checkedHeader(subject, id, index)
}

// checkedHeader fails if a schema's readers would miss a field, or if it has rules for writing. The registry can add rules even to a
// schema that the codec has registered.
func (c *codecBase) checkedHeader(subject string, id int, index []byte) ([]byte, error) {
	found, err := c.registry.schemaByID(subject, id, sr.SchemaRuleModeWrite)
	if errors.Is(err, errdefs.ErrUnknownSchema) { // one server is behind another
		err = fmt.Errorf("registry: %w: schema %d is in its subject, but cannot be fetched yet", persistence.ErrTransient, id)
	}
	return append(header(id), index...), cmp.Or(err, c.review(subject, sr.Schema{Schema: found.Text}))
}
