// Package serde has what the codecs of all formats share: the framing, the requests to the registry, and the methods that the
// library looks for.
package serde

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"strings"
	"sync"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Format is Avro, Protobuf or JSON for one Go type. It does no I/O. A list of schemas has the references first and the schema
// itself last, and nil stands for the format's own schema.
type Format interface {
	// Own returns the type of the schemas and, if it is known, the text of its own. After an error, no other method is called.
	Own() (sr.Schema, error)
	// Reader fails if the Go type would misread the values of a schema.
	Reader(schemas []sr.Schema) (Reader, error)
	// Fit fails unless the results of Append are values of a schema. It returns what goes between the ID and a value.
	// See also ErrLooseFit.
	Fit(schemas []sr.Schema) (index []byte, err error)
	// Identity is equal for two formats that fit the same schemas. Jobs store its hash, so it must never change.
	Identity() string
	// Append appends the encoding of a value.
	Append(header []byte, value any) ([]byte, error)
}

// Reader reads the bytes that follow the ID of one schema.
type Reader interface {
	// Decode refuses a key of which it would drop a part, because different keys would become one.
	Decode(payload []byte, isKey bool) (any, error)
	// Unframe converts a payload to the encoding for links and state, as codecs.Framed specifies.
	Unframe(payload []byte) ([]byte, error)
}

// ChangeReader is a Reader of Debezium's records.
type ChangeReader interface {
	// Change returns nil unless a record is an insertion or a deletion.
	Change(payload []byte) *cdc.Change
}

// Options are documented by the functions that set them.
type Options struct {
	Subject   string
	Register  bool
	Schema    sr.Schema
	Version   int
	Unchecked bool
	Debezium  DebeziumPart
}

// DebeziumPart is the part of Debezium's records that a codec reads.
type DebeziumPart int

// The zero value is for the records of any other producer.
const (
	DebeziumKey DebeziumPart = iota + 1
	DebeziumRow
)

// Option is registry.Option.
type Option func(*Options)

// Apply returns the options with their defaults.
func Apply(options []Option) Options {
	o := Options{Version: 1}
	for _, apply := range options {
		apply(&o)
	}
	return o
}

// codecBase is the part of a codec that depends on neither its Go type nor its topic.
type codecBase struct {
	registry  *Registry
	format    Format
	options   Options
	storage   func() codecs.Info
	ownSchema sr.Schema
	setupErr  error

	decoders sync.Map // from a subject to its *topicDecoder
	headers  cache[target, []byte]
}

// topicDecoder reads the records of one topic. The same ID can stand for another schema in another topic.
type topicDecoder struct {
	*codecBase
	subjects    cache[subjectChoice, string] // has only the result for choice
	choice      subjectChoice
	readers     cache[int, readerResult]
	forwardable cache[int, bool]
}

// decoderFor takes the default subject of a topic, or "".
func (c *codecBase) decoderFor(topicSubject string) *topicDecoder {
	s, _ := c.decoders.LoadOrStore(topicSubject, &topicDecoder{codecBase: c, choice: subjectChoice{c.options.Subject, topicSubject}})
	return s.(*topicDecoder)
}

func (c *topicDecoder) subject() (string, error) {
	return c.subjects.get(c.choice, c.registry.subjectToRead)
}

// readerResult is the result of Format.Reader. A schema never changes, so a refusal is remembered too.
type readerResult struct {
	reader Reader
	err    error
}

// Codec implements flow.Codec and codecs.Framed.
type Codec[T any] struct {
	*topicDecoder
	target target
}

// New returns a codec. storage implements its method ForStorage.
func New[T any](r *Registry, format Format, o Options, storage func() codecs.Info) *Codec[T] {
	return &Codec[T]{topicDecoder: newCodecBase(r, format, o, storage).decoderFor(""), target: target{o.Subject, strings.HasSuffix(o.Subject, "-key")}}
}

// newCodecBase creates the part of a codec that does not depend on its type parameter. An invalid setup is saved
// in setupErr, and reported when the codec is used.
func newCodecBase(r *Registry, format Format, o Options, storage func() codecs.Info) *codecBase {
	own, err := format.Own()
	c := &codecBase{registry: r, format: format, options: o, storage: storage, ownSchema: own}
	switch {
	case err != nil:
		c.setupErr = Setupf("%w", err)
	case r == nil, r.client == nil && !r.isOffline:
		c.setupErr = Setupf("the registry or its client is nil; pass a client to registry.New, or use registry.ForTests")
	case o.Register && own.Schema == "" && o.Schema.Schema == "":
		c.setupErr = Setupf("registry.Register needs the text of the %v schema; also pass registry.Schema", own.Type)
	}
	return c
}

func (c *Codec[T]) Encode(value T) ([]byte, error) {
	return c.encode(c.target, value)
}

// WritingMistake returns the error of each Encode if the codec can only read. A job looks for this method.
func (c *Codec[T]) WritingMistake() error { return c.checkUse(c.target.use()) }

func (c *Codec[T]) Decode(data []byte, _ int) (T, error) {
	decoded, err := c.decode(data, c.target.isKey)
	value, _ := decoded.(T)
	return value, err
}

// Identity implements the method that codecs.Identity looks for. It covers all that decides which schema ID the codec writes.
func (c *Codec[T]) Identity() string { return c.identity(c.target) }

// identity returns a text that covers everything that decides which schema ID the codec writes for t. Jobs
// store the text, so it must never change.
func (c *codecBase) identity(t target) string {
	if c.setupErr != nil {
		return c.ID()
	}

	text := fmt.Appendf(nil, "%q %q", c.format.Identity(), c.options.Schema.Schema)
	for _, reference := range c.options.Schema.References {
		text = fmt.Appendf(text, " %q %d", reference.Subject, reference.Version)
	}
	hash := sha256.Sum256(text)
	return fmt.Sprintf("%s (subject %s, schema %x)", c.ID(), t.subject, hash[:8])
}

func (c *codecBase) ID() string              { return strings.ToLower(c.ownSchema.Type.String()) }
func (c *codecBase) Version() int            { return 1 }
func (c *codecBase) CodecMistake() error     { return c.setupErr }
func (c *codecBase) ForStorage() codecs.Info { return c.storage() }

func (c *codecBase) ForTopic(topic string, isKey bool) codecs.Codec[any] {
	written := cmp.Or(c.options.Subject, subjectOfTopic(topic, isKey))
	return &Codec[any]{topicDecoder: c.decoderFor(subjectOfTopic(topic, isKey)), target: target{written, isKey}}
}

// ForReading implements the method that codecs.ForReading looks for.
func (c *Codec[T]) ForReading(topic string) codecs.Info {
	return &Codec[T]{topicDecoder: c.decoderFor(subjectOfTopic(topic, false)), target: c.target}
}

// CheckForwarding refuses an ID that the registry has found in another context by the topic's name. The readers of another topic
// would look in the default context.
func (c *topicDecoder) CheckForwarding(data []byte) error {
	id, _, err := cutID(data)
	if err != nil || c.registry.isOffline { // a tombstone has no ID
		return nil
	}

	mayForward, err := c.forwardable.get(id, c.mayForward)
	if err == nil && !mayForward {
		return Setupf("schema %d is not in the default context, so the readers of another topic would take it for another schema; "+
			"replace Output.Verbatim with a codec, which encodes each value, or name the context with registry.Subject", id)
	}
	return err
}

func (c *topicDecoder) mayForward(id int) (bool, error) {
	subject, err := c.subject()
	if err != nil || contextOf(subject) != "" { // the program has chosen that context for its outputs too
		return err == nil, err
	}
	return c.registry.isInDefaultContext(subject, id)
}

func (c *topicDecoder) Unframe(data []byte) ([]byte, error) {
	reader, payload, err := c.readerAndPayload(data)
	if err != nil {
		return nil, err
	}
	return reader.Unframe(payload)
}

// WatchReusedKeys is cdc.WatchReusedKeys for this codec's records. It returns nil unless they are Debezium's.
func (c *topicDecoder) WatchReusedKeys() func(key, data []byte) bool {
	if c.options.Debezium != DebeziumRow {
		return nil
	}

	return cdc.WatchReusedKeys(func(data []byte) *cdc.Change {
		reader, payload, _ := c.readerAndPayload(data) // Decode reports the error, and a tombstone is no change
		if changes, ok := reader.(ChangeReader); ok {
			return changes.Change(payload)
		}
		return nil
	})
}

// JSONDocument returns the JSON in a frame, or nil, so that a job can report a misread.
func (c *codecBase) JSONDocument(data []byte) []byte {
	if c.ownSchema.Type != sr.TypeJSON {
		return nil
	}
	_, payload, _ := cutID(data) // nil without a frame
	return payload
}

// typicalSize is the room for a value in a new buffer.
const typicalSize = 64

func (c *codecBase) encode(t target, value any) ([]byte, error) {
	if c.setupErr != nil {
		return nil, c.setupErr
	}
	header, err := c.headers.get(t, c.findHeader)
	if err != nil {
		return nil, err
	}

	format := c.format
	if keyed, ok := format.(interface{ ForKeys() Format }); ok && t.isKey {
		format = keyed.ForKeys()
	}
	return format.Append(append(make([]byte, 0, typicalSize), header...), value)
}

func (c *topicDecoder) decode(data []byte, isKey bool) (any, error) {
	reader, payload, err := c.readerAndPayload(data)
	if err != nil {
		return nil, err
	}
	return reader.Decode(payload, isKey)
}

func (c *topicDecoder) readerAndPayload(data []byte) (Reader, []byte, error) {
	id, payload, err := cutID(data)
	if err := cmp.Or(c.setupErr, err); err != nil {
		return nil, nil, err
	}

	v, err := c.readers.get(id, c.findReader)
	if v.err != nil {
		err = fmt.Errorf("registry: schema %d: %w", id, v.err)
	}
	return v.reader, payload, err
}

// findReader fetches the schema with an ID, and creates its reader. If the codec cannot read the schema, the
// reason is in the result, which is cached because a schema never changes. A failed lookup is returned as the
// error, so that it is tried again.
func (c *topicDecoder) findReader(id int) (v readerResult, _ error) {
	if c.registry.isOffline {
		if id != 0 {
			return v, Setupf("registry.ForTests has no schema %d; use registry.New", id)
		}
		v.reader, v.err = c.format.Reader(nil)
		return v, nil
	}

	subject, err := c.subject()
	if err != nil {
		return v, err
	}
	found, err := c.registry.schemaByID(subject, id, sr.SchemaRuleModeRead)
	if err != nil {
		return v, err
	}
	schema, err := found.schema()
	if err := cmp.Or(err, c.checkType(schema)); err != nil {
		return readerResult{err: err}, nil
	}

	schemas, err := c.registry.withReferences(found.Subject, schema, map[version]bool{})
	if err != nil {
		return v, err
	}
	v.reader, v.err = c.format.Reader(schemas)
	return v, nil
}

func (c *codecBase) checkType(schema sr.Schema) error {
	if schema.Type != c.ownSchema.Type {
		return fmt.Errorf("it is %v, but the codec is for %v", schema.Type, c.ownSchema.Type)
	}
	return nil
}
