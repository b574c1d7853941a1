package registry_test

import (
	"bytes"
	"encoding/binary"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/protobuf"
)

func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.DiscardHandler))
	m.Run()
}

// The failures of a server besides an HTTP status.
const (
	refuses = -1
	hangs   = -2
)

// server is a fake registry. Its client calls it without a network, so it works in virtual time.
type server struct {
	*srfake.Registry
	failure  atomic.Int32
	only     string // the failure applies to the paths that contain this
	writes   atomic.Int32
	requests atomic.Int32
	ruleSet  string // JSON that is added to each schema that is fetched by its ID
}

func (s *server) RoundTrip(request *http.Request) (*http.Response, error) {
	s.requests.Add(1)
	if request.Method != http.MethodGet {
		s.writes.Add(1)
	}
	response := httptest.NewRecorder()
	switch status := int(s.failure.Load()); {
	case status == 0 || !strings.Contains(request.URL.Path, s.only):
		s.Handler().ServeHTTP(response, request)
	case status == refuses:
		return nil, syscall.ECONNREFUSED
	case status == hangs:
		<-request.Context().Done()
		return nil, request.Context().Err()
	default:
		http.Error(response, http.StatusText(status), status)
	}
	if s.ruleSet != "" && strings.HasPrefix(request.URL.Path, "/schemas/ids/") {
		response.Body = bytes.NewBufferString(`{"ruleSet":` + s.ruleSet + "," + response.Body.String()[1:])
	}
	return response.Result(), nil
}

func (s *server) connect() *registry.Registry {
	return registry.New(must(sr.NewClient(s.options()...)))
}

func (s *server) options() []sr.ClientOpt {
	return []sr.ClientOpt{sr.URLs("http://registry.invalid"), sr.HTTPClient(&http.Client{Transport: s})}
}

func (s *server) delete(path string) {
	s.Handler().ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodDelete, path, nil))
}

type Order struct {
	Item  string `avro:"item"`
	Count int64  `avro:"count"`
}

type notedOrder struct {
	Order
	Note string `avro:"note"`
}

type Price = wrapperspb.Int64Value

const (
	orderFields = `{"type":"record","name":"Order","fields":[{"name":"item","type":"string"},{"name":"count","type":"long"}`
	orderSchema = orderFields + `]}`
	notedSchema = orderFields + `,{"name":"note","type":"string","default":""}]}`
	priceSchema = `syntax = "proto3"; package google.protobuf; message Other { int64 value = 1; } message Int64Value { int64 value = 1; }`
)

// The IDs of the schemas in newServer.
const (
	notedID = iota + 1
	keyID
	laterKeyID
	priceID
	longID
)

func newServer() *server {
	s := &server{Registry: srfake.NewRegistry()}
	s.SeedSchema("orders-value", 1, notedID, sr.Schema{Schema: notedSchema})
	s.SeedSchema("prices-key", 1, keyID, sr.Schema{Schema: `"string"`})
	s.SeedSchema("prices-key", 2, laterKeyID, sr.Schema{Schema: `{"type":"string","doc":"later"}`})
	s.SeedSchema("prices-value", 1, priceID, sr.Schema{Schema: priceSchema, Type: sr.TypeProtobuf})
	s.SeedSchema("cents-value", 1, longID, sr.Schema{Schema: `"long"`})
	return s
}

func frame(id uint32, payload string) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, id), payload...)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func TestAWritersSchemaMayHaveReferences(t *testing.T) {
	s := newServer()
	const cart = `{"type":"record","name":"Cart","fields":[{"name":"Order","type":`
	s.SeedSchema("carts", 1, 9, sr.Schema{Schema: cart + `"Order"}]}`, References: []sr.SchemaReference{{Name: "Order", Subject: "orders-value", Version: 1}}})
	data := frame(9, "\x06tea\x04\x02x")

	require.Equal(t, Order{"tea", 2}, must(avro.Codec[struct{ Order Order }](s.connect(), cart+orderSchema+`}]}`).Decode(data, 1)).Order)
	whole := avro.Codec[struct{ Order notedOrder }](s.connect(), cart+notedSchema+`}]}`, registry.Subject("carts"))
	require.Equal(t, data, must(whole.Encode(must(whole.Decode(data, 1)))))
	require.Zero(t, s.writes.Load())
}

func TestASchemaIsRegisteredOnlyOnRequest(t *testing.T) {
	s := newServer()
	_, err := avro.Codec[Order](s.connect(), orderSchema, registry.Subject("orders-value")).Encode(Order{})
	require.ErrorContains(t, err, "has no version that fits")
	require.Zero(t, s.writes.Load())

	for _, codec := range []flow.Codec[Order]{
		avro.Codec[Order](s.connect(), orderSchema, registry.Subject("a"), registry.Register()),
		registry.JSON[Order](s.connect(), registry.Subject("j"), registry.Register(), registry.Schema(`{"type":"object"}`)),
	} {
		require.Equal(t, Order{"tea", 2}, must(codec.Decode(must(codec.Encode(Order{"tea", 2})), 1)))
	}
}

func TestAKeyKeepsItsBytesWhenItsSubjectChanges(t *testing.T) {
	s := newServer()
	encode := func() []byte {
		return must(avro.Codec[string](s.connect(), `"string"`, registry.Subject("prices-key")).Encode("tea"))
	}
	require.Equal(t, frame(keyID, "\x06tea"), encode())

	s.delete("/subjects/prices-key/versions/1")
	require.Equal(t, frame(keyID, "\x06tea"), encode())
}

func TestProtobufHasTheIndexOfTheRegisteredFile(t *testing.T) {
	codec := protobuf.Key(newServer().connect(), (*Price).GetValue, wrapperspb.Int64, registry.Subject("prices-value"))
	data := frame(priceID, "\x02\x02\x08\x07")
	require.Equal(t, data, must(codec.Encode(7)))
	require.EqualValues(t, 7, must(codec.Decode(data, 1)))
}

func TestAMismatchIsNoSilentZero(t *testing.T) {
	s := newServer()
	const timestamp = `{"type":"long","logicalType":"timestamp-`
	s.SeedSchema("times", 1, 8, sr.Schema{Schema: timestamp + `micros"}`})
	s.SeedSchema("texts", 1, 9, sr.Schema{Schema: strings.ReplaceAll(priceSchema, "int64", "string"), Type: sr.TypeProtobuf})
	reg := s.connect()
	order := frame(notedID, "\x06tea\x04\x02x")

	for want, err := range map[string]error{
		"Note would stay zero":        errorOf(avro.Codec[notedOrder](reg, orderSchema).Decode(order, 1)),
		"`avro:\"item\"`":             errorOf(avro.Codec[struct{ Item string }](reg, orderSchema).Decode(order, 1)),
		"make it a *int64":            errorOf(flow.NewView(flow.ViewConfig[int64]{Topic: "t", Codec: avro.Codec[int64](reg, `["null","long"]`)})),
		"cannot hold an Avro long":    errorOf(avro.Codec[bool](reg, `"long"`).Encode(true)),
		"written as timestamp-micros": errorOf(avro.Codec[time.Time](reg, `{"type":"long","logicalType":"local-timestamp-micros"}`).Decode(frame(8, "\x02"), 1)),
		"could become one":            errorOf(avro.Codec[Order](reg, orderSchema, registry.Subject("a-key")).Decode(order, 1)),
		"is a google.protobuf.Other":  errorOf(protobuf.Codec[*Price](reg).Decode(frame(priceID, "\x00"), 1)),
		"for google.protobuf.Bool":    errorOf(protobuf.Codec[*wrapperspb.BoolValue](reg).Decode(frame(priceID, "\x00"), 1)),
		`"string value = 1" would be`: errorOf(protobuf.Codec[*Price](reg).Decode(frame(9, "\x02\x02"), 1)),
		"not in a header":             errorOf(registry.JSON[Order](reg).Decode([]byte("{}"), 1)),
		"it is AVRO":                  errorOf(registry.JSON[Order](reg).Decode(order, 1)),
		"there is no schema 77":       errorOf(registry.JSON[Order](reg).Decode(frame(77, "{}"), 1)),
	} {
		require.ErrorContains(t, err, want)
	}
}

func TestAnOutputHasTheRegisteredLogicalTypes(t *testing.T) {
	const micros = `{"type":"long","logicalType":"timestamp-micros"}`
	const cents = `{"type":"bytes","logicalType":"decimal","precision":9,"scale":2}`
	nested := func(schema string) string {
		return `["null",{"type":"record","name":"R","fields":[{"name":"f","type":{"type":"array","items":{"type":"map","values":` + schema + `}}}]}]`
	}
	for _, pair := range [][2]string{{micros, `"long"`}, {`"long"`, micros}, {cents, `"bytes"`}, {cents, strings.Replace(cents, "2", "3", 1)}} {
		s := newServer()
		s.SeedSchema("a", 1, 9, sr.Schema{Schema: nested(pair[0])})
		require.NoError(t, errorOf(avro.Codec[any](s.connect(), nested(pair[0]), registry.Subject("a")).Encode(nil)))
		require.ErrorIs(t, errorOf(avro.Codec[any](s.connect(), nested(pair[1]), registry.Subject("a")).Encode(nil)), registry.ErrSetup, pair)
	}
}

func TestASchemaWithRulesIsRefused(t *testing.T) {
	for _, test := range []struct {
		list, rule    string
		reads, writes bool
	}{
		{"domainRules", `"kind":"TRANSFORM","type":"ENCRYPT","mode":"WRITEREAD"`, false, false},
		{"encodingRules", `"kind":"TRANSFORM","type":"ENCRYPT_PAYLOAD","mode":"WRITEREAD"`, false, false},
		{"domainRules", `"kind":"CONDITION","type":"CEL","mode":"WRITE"`, true, false},
		{"domainRules", `"kind":"TRANSFORM","type":"CEL_FIELD","mode":"READ"`, false, true},
		{"domainRules", `"kind":"TRANSFORM","type":"ENCRYPT","mode":"WRITEREAD","disabled":true`, true, true},
	} {
		s := newServer()
		s.ruleSet = `{"` + test.list + `":[{"name":"private",` + test.rule + `}]}`
		check := func(isAllowed bool, err error) {
			if isAllowed {
				require.NoError(t, err, test)
				return
			}
			require.ErrorIs(t, err, registry.ErrSetup, test)
			require.ErrorContains(t, err, `rule "private"`)
		}

		for _, subject := range []string{"cents-value", "new-value"} {
			codec := avro.Codec[int64](s.connect(), `"long"`, registry.Subject(subject), registry.Register())
			check(test.reads, errorOf(codec.Decode(frame(longID, "\x02"), 1)))
			check(test.writes, errorOf(codec.Encode(1)))
		}
	}
}

func TestAnUnknownIDIsRememberedBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer()
		codec := avro.Codec[int64](s.connect(), `"long"`)
		for range 100 {
			require.ErrorContains(t, errorOf(codec.Decode(frame(77, "\x02"), 1)), "there is no schema 77")
		}
		require.EqualValues(t, 1, s.requests.Load())

		s.SeedSchema("imported", 1, 77, sr.Schema{Schema: `"int"`})
		time.Sleep(2 * time.Second) // until the cached "not found" has expired, in virtual time
		require.EqualValues(t, 1, must(codec.Decode(frame(77, "\x02"), 1)))
	})
}

func TestAKeyWithAnUnknownFieldIsAWrongSetup(t *testing.T) {
	reg, key := registry.ForTests(), registry.Subject("a-key")
	t.Run("JSON", func(t *testing.T) {
		require.ErrorIs(t, errorOf(registry.JSON[Order](reg, key).Decode(frame(0, `{"item":"tea","shop":1}`), 1)), registry.ErrSetup)
		shopKey := registry.JSON[struct{ ShopID int }](reg, key)
		require.NoError(t, errorOf(shopKey.Decode(frame(0, `{"shop_id":1}`), 1)))
		for _, document := range []string{`{"shop_id":1,"shopId":2}`, `{"_shop_id":1}`} {
			require.ErrorContains(t, errorOf(shopKey.Decode(frame(0, document), 1)), "different keys could become one")
		}
	})
	t.Run("nested Protobuf", func(t *testing.T) {
		codec := protobuf.Codec[*descriptorpb.FileDescriptorSet](reg, key)
		require.NoError(t, errorOf(codec.Decode(frame(0, "\x00\x0a\x03\x0a\x01a"), 1)))
		require.ErrorIs(t, errorOf(codec.Decode(frame(0, "\x00\x0a\x03\xf8\x07\x01"), 1)), registry.ErrSetup)
	})
}

func TestACodecOutlivesABubble(t *testing.T) {
	s := newServer()
	codec := avro.Codec[int64](s.connect(), `"long"`)
	for range 2 {
		synctest.Test(t, func(t *testing.T) {
			require.NoError(t, errorOf(codec.Decode(frame(longID, "\x02"), 1)))
			require.Error(t, errorOf(codec.Decode(frame(9, "\x02"), 1)))
		})
	}

	s.SeedSchema("later", 1, 9, sr.Schema{Schema: `"int"`})
	require.NoError(t, errorOf(codec.Decode(frame(9, "\x02"), 1)))
}

func TestJSONIsWrittenUnderAVersionThatFits(t *testing.T) {
	type cart struct {
		ID     int `json:"id,string"`
		At     time.Time
		Orders []Order
		Next   *cart `json:",omitempty"`
	}
	for newest, fits := range map[string]bool{
		`{"required":["id"],"properties":{"id":{"type":"string"},"At":{"type":"string"},"Next":{"$ref":"#"}}}`: true,
		`{"properties":{"Orders":{"items":{"properties":{"Count":{"type":["null","number"]}}}}}}`:              true,
		`{"oneOf":[{"required":["id"]},{"required":["other"]}]}`:                                               true,
		`{"additionalProperties":false,"patternProperties":{".":{}}}`:                                          true,

		`{"required":["currency"]}`:                                                                    false,
		`{"allOf":[{"required":["Next"]}]}`:                                                            false,
		`{"additionalProperties":false,"properties":{"id":{}}}`:                                        false,
		`{"properties":{"Next":{"oneOf":[{"type":"null"},{"type":"string"}]}}}`:                        false,
		`{"properties":{"Orders":{"items":{"$ref":"#/$defs/o"}}},"$defs":{"o":{"required":["item"]}}}`: false,
	} {
		s := newServer()
		s.SeedSchema("carts", 1, 8, sr.Schema{Schema: `{}`, Type: sr.TypeJSON})
		s.SeedSchema("carts", 2, 9, sr.Schema{Schema: newest, Type: sr.TypeJSON})
		data := must(registry.JSON[cart](s.connect(), registry.Subject("carts")).Encode(cart{}))
		require.Equal(t, fits, bytes.HasPrefix(data, frame(9, "")), newest)
	}
}

func TestDebeziumsTimesKeepTheirUnit(t *testing.T) {
	s := newServer()
	s.SeedSchema("times", 1, 9, sr.Schema{Schema: `{"type":"long","connect.name":"io.debezium.time.MicroTimestamp"}`})
	read := func(property string) int64 {
		return must(avro.Codec[int64](s.connect(), `{"type":"long",`+property+`}`).Decode(frame(9, "\xd0\x0f"), 1))
	}

	for _, millis := range []string{`"logicalType":"timestamp-millis"`, `"connect.name":"io.debezium.time.Timestamp"`} {
		require.EqualValues(t, 1, read(millis))
	}
	for _, micros := range []string{`"logicalType":"timestamp-micros"`, `"logicalType":"local-timestamp-micros"`, `"doc":"no unit"`} {
		require.EqualValues(t, 1000, read(micros))
	}
}
