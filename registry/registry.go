// Package registry connects jobs, flows and views to a schema registry that uses Confluent's API and wire
// format. This package provides the [JSON] codec, and the subpackages avro and protobuf provide the codecs
// for their formats:
//
//	reg := registry.New(client)
//	orders := stream.From(job, "orders", stream.Source[Order]{Codec: avro.Codec[Order](reg, orderSchema)})
//
// A codec queries the registry the first time it reads a schema ID or writes to a topic, and caches the
// result. The codecs of one [Registry] share their requests. Read access is enough, except with the
// [Register] option. Links and state never use the registry.
//
// # Errors
//
// During a registry outage, errors match persistence.ErrTransient, so jobs, flows and views wait for the
// registry to return. A URL that leads to no registry looks like an outage. Other configuration problems match
// [ErrSetup]. Any other error, such as an incompatible schema, marks the record as bad.
//
// A record with an unknown schema ID is also bad. However, it does not delete a row from a table or view,
// because the registry may only be hiding the schema from a client that lacks permission.
//
// Lookups of unknown IDs are rate limited: after 20 unknown IDs in one second, a call with a new ID blocks
// for the rest of the second. The call fails immediately if the ID exceeds every ID that the registry lists
// by millions.
//
// # Limitations
//
// Schema IDs in record headers are not supported.
//
// The codecs do not apply schema rules, such as encryption or conditions. They refuse to read with a schema
// that has a read rule, and to write with a schema that has a write rule. They ignore migration rules, and
// read each record with its writer's schema.
//
// # Flows and views
//
// Unlike a job, a flow has no stored definition against which to check its schemas at startup. With Avro, the
// flow stops at a state that it cannot read, or that has a field which it would erase. Changes of Protobuf are
// not checked. Raise [Version] when a JSON state gains a field, or an Avro state loses a field.
//
// A view takes the codec in flow.ViewConfig.Codec. A view's keys are bytes, so encode a key before you look it
// up. The lookup finds a row only if both keys were encoded with the same schema ID.
//
// # Rolling deploys of a job
//
// During a rolling deploy, a new member can store a state with a new Avro field. If that key then moves to an
// old member, the key's events wait until the old member is replaced. The job refuses a rollback that would
// erase fields that it cannot recompute.
package registry

import (
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/registry/internal/serde"
)

// Registry is a schema registry. It is safe for concurrent use.
type Registry serde.Registry

// New returns a Registry that uses client. It does not connect to the server. Configure the URL, credentials
// and TLS on client.
func New(client *sr.Client) *Registry { return (*Registry)(serde.NewRegistry(client)) }

// ForTests returns a registry that needs no server, for use with the test drivers. Its codecs write schema ID
// 0. They read only ID 0, and take it to mean their own schema. To test with other writers' schemas, use
// franz-go's fake registry, package srfake, and pass a client for it to [New].
//
// Tests that use package persistencetest cannot open sockets. To use srfake there, give sr.HTTPClient an HTTP
// client whose Transport calls the fake's Handler directly with an httptest.ResponseRecorder.
func ForTests() *Registry { return (*Registry)(serde.Offline()) }

// ErrSetup matches errors that can be fixed only by changing the program or the registry, such as rejected
// credentials or a missing subject. These errors stop a job, flow or view, and never produce a dead letter.
var ErrSetup = serde.ErrSetup

// Option configures a codec.
type Option = serde.Option

// Subject sets the subject whose schema the codec writes. In a job, the default is TOPIC-value or TOPIC-key.
// Subject is required if you call Encode directly. In that case, a name that ends in "-key" makes the codec a
// key codec.
//
// Values are written with the newest version that fits the codec. Keys are written with the oldest version
// that fits, even if it is soft-deleted, so that a key's bytes and partition stay the same when versions are
// added.
//
// # Schema contexts
//
// The subject also determines the context in which the codec looks up schema IDs. A qualified name, such as
// ":.eu:pay-value", specifies its context. For any other name, including a topic's default subject in a job
// or view, the registry searches the contexts that contain the subject.
//
// When a fold calls a codec directly, the codec does not know the topic. To read from a context other than
// the default, pass a qualified name to Subject, or configure the client with sr.DefaultSchemaContext.
func Subject(name string) Option { return func(o *serde.Options) { o.Subject = name } }

// Register allows the codec to register its schema under the subject that it writes, if no existing version
// fits. Protobuf and JSON codecs also need the [Schema] option.
//
// Registering takes about six requests, regardless of how many versions the subject has. If the registry does
// not support or denies GET /schemas, it takes one request for each version that the codec tries.
func Register() Option { return func(o *serde.Options) { o.Register = true } }

// Schema makes the codec write the version of its subject that has exactly the given schema. The text is a
// .proto file, a JSON Schema, or an Avro schema with references.
//
// Without this option, keys are written with the oldest schema version that fits, so that their bytes stay the
// same. Never delete this version permanently, and keep its ID if you migrate the registry. If the ID changes,
// each row of an output table gets a second key.
func Schema(text string, references ...sr.SchemaReference) Option {
	return func(o *serde.Options) { o.Schema = sr.Schema{Schema: text, References: references} }
}

// Version sets the version that the codec records in links and state. The default is 1. Raise it when you add
// a field to a flow's JSON state, so that older builds of your service refuse the new snapshots instead of
// writing them back without the field. Also raise it when you remove a field from a flow's Avro state.
func Version(version int) Option { return func(o *serde.Options) { o.Version = version } }
