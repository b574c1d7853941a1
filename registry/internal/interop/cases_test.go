package interop

import (
	"math"
	"math/big"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/internal/interop/shop"
	"github.com/kafkafence/persistence/registry/protobuf"
)

// A testCase is a value that testdata/peer.py also has, under the same name.
type testCase struct {
	name   string
	check  func(t *testing.T, reg *registry.Registry, data []byte)
	encode func(reg *registry.Registry, options ...registry.Option) ([]byte, error)

	// lookUp and register say whether the Go code writes the value with the peer's schema, and with one that it registers.
	lookUp, register bool
	// schema has the options that give the schema to register, if the codec does not know it.
	schema []registry.Option
}

func newCase[T any](name string, value T, codec func(*registry.Registry, ...registry.Option) flow.Codec[T]) testCase {
	return testCase{
		name: name, lookUp: true, register: true,
		check: func(t *testing.T, reg *registry.Registry, data []byte) {
			got, err := codec(reg).Decode(data, 1)
			require.NoError(t, err)

			if want, ok := any(value).(proto.Message); ok {
				require.True(t, proto.Equal(want, any(got).(proto.Message)), "got %v, want %v", got, want)
				return
			}
			require.Equal(t, value, got)
		},
		encode: func(reg *registry.Registry, options ...registry.Option) ([]byte, error) {
			return codec(reg, options...).Encode(value)
		},
	}
}

// onlyRead marks a case whose schema has other fields than the Go type, which therefore cannot write it.
func (c testCase) onlyRead() testCase {
	c.lookUp, c.register = false, false
	return c
}

// onlyPeersSchema marks a case that is about the way in which the peer has registered the schema.
func (c testCase) onlyPeersSchema() testCase {
	c.register = false
	return c
}

func avroCase[T any](name, schema string, value T) testCase {
	return newCase(name, value, func(reg *registry.Registry, options ...registry.Option) flow.Codec[T] {
		return avro.Codec[T](reg, schema, options...)
	})
}

func protobufCase[T proto.Message](name string, schema registry.Option, value T) testCase {
	c := newCase(name, value, protobuf.Codec[T])
	c.schema = []registry.Option{schema}
	return c
}

func jsonCase[T any](name, schema string, value T) testCase {
	c := newCase(name, value, registry.JSON[T])
	c.schema = []registry.Option{registry.Schema(schema)}
	return c
}

type order struct {
	ID       string `avro:"id"`
	Cents    int64  `avro:"cents"`
	Status   string `avro:"status"`
	Currency string `avro:"currency"`
}

type unions struct {
	Absent  *string            `avro:"absent"`
	Zero    *int64             `avro:"zero"`
	Mixed   []any              `avro:"mixed"`
	Weights map[string]float64 `avro:"weights"`
	Payment any                `avro:"payment"`
}

type amount struct {
	Cents int64 `avro:"cents"`
}

// entry is a union of records with equal fields, a string and null.
type entry struct {
	Deposit    *amount `avro:"Deposit"`
	Withdrawal *amount `avro:"Withdrawal"`
	Note       *string `avro:"string"`
}

type ledger[E any] struct {
	Entries []E `avro:"entries"`
}

type revenue struct {
	Gross *big.Rat `avro:"gross"`
	Tax   *big.Rat `avro:"tax"`
}

type logical struct {
	Day    time.Time     `avro:"day"`
	Clock  time.Duration `avro:"clock"`
	Millis time.Time     `avro:"millis"`
	Micros *time.Time    `avro:"micros"`
	ID     string        `avro:"id"`
	Amount *big.Rat      `avro:"amount"`
	Rate   *big.Rat      `avro:"rate"`
}

type route struct {
	Origin place `avro:"origin"`
	Target place `avro:"target"`
}

type place struct {
	City city `avro:"city"`
}

type city struct {
	Name string `avro:"name"`
}

type customer struct {
	ID    int64     `json:"id"`
	Name  *string   `json:"name"`
	Since time.Time `json:"since,omitzero"`
	Tags  []string  `json:"tags,omitempty"`
}

type account struct {
	Owner customer `json:"owner"`
}

const (
	depositSchema    = `{"type":"record","name":"shop.Deposit","fields":[{"name":"cents","type":"long"}]}`
	withdrawalSchema = `{"type":"record","name":"shop.Withdrawal","fields":[{"name":"cents","type":"long"}]}`
)

func testdata(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("testdata", name))
	require.NoError(t, err)
	return string(data)
}

func allCases(t *testing.T) []testCase {
	const beyondFloat64 = 1<<53 + 1
	noon := time.Date(2024, 2, 29, 12, 0, 0, 123456789, time.UTC)
	orderSchema := testdata(t, "order.avsc")
	moneyFile := registry.Schema(testdata(t, "shop/money.proto"))
	priceFile := registry.Schema(testdata(t, "shop/price.proto"), sr.SchemaReference{Name: "shop/money.proto", Subject: "shop/money.proto", Version: 1})
	money := &shop.Money{Cents: -250, Currency: "EUR"}

	ledgerSchema := testdata(t, "ledger.avsc")
	revenueSchema := testdata(t, "revenue.avsc")
	five := amount{5}
	refund := revenue{Gross: big.NewRat(-128, 100), Tax: big.NewRat(9999999, 10)}

	withRegion := &shop.Price{Sku: "tea", Amount: money}
	withRegion.ProtoReflect().SetUnknown(protowire.AppendString(protowire.AppendTag(nil, 10, protowire.BytesType), "north"))

	return []testCase{
		avroCase("avro-string-key", `"string"`, "Zürich ☕"),
		avroCase("avro-long-key", `"long"`, int64(math.MinInt64)),
		avroCase("avro-bytes-key", `"bytes"`, []byte{2, 0xff}), // the first byte would also be a valid length
		avroCase("avro-older", orderSchema, order{"o1", -5, "PAID", "EUR"}).onlyRead(),
		avroCase("avro-record", orderSchema, order{"o2", beyondFloat64, "PAID", "CHF"}),
		avroCase("avro-newer", orderSchema, order{"o3", 7, "UNKNOWN", "USD"}).onlyRead(),
		avroCase("avro-unions", testdata(t, "unions.avsc"), unions{
			Zero: new(int64), Mixed: []any{nil, int64(3), "3", true},
			Weights: map[string]float64{"a": 0.1}, Payment: map[string]any{"iban": "CH93"},
		}),
		avroCase("avro-branches", ledgerSchema, ledger[entry]{[]entry{
			{Withdrawal: &five}, {Deposit: &five}, {}, {Note: new("fee")},
		}}),
		avroCase("avro-marked-branch", ledgerSchema, ledger[any]{[]any{map[string]any{"cents": int64(5), "-type": "shop.Withdrawal"}}}),
		avroCase("avro-kinds", "["+depositSchema+","+withdrawalSchema+"]", struct{ Deposit, Withdrawal *amount }{Withdrawal: &five}).onlyPeersSchema(),
		avroCase("avro-one-kind", withdrawalSchema, five).onlyPeersSchema(),
		avroCase("avro-narrower-decimals", revenueSchema, refund).onlyRead(),
		avroCase("avro-decimals", revenueSchema, refund),
		avroCase("avro-wider-decimals", revenueSchema, refund).onlyRead(),
		avroCase("avro-logical", testdata(t, "logical.avsc"), logical{
			Day: time.Date(1969, 12, 31, 0, 0, 0, 0, time.UTC), Clock: 13*time.Hour + time.Microsecond,
			Millis: noon.Truncate(time.Millisecond), Micros: new(noon.Truncate(time.Microsecond)),
			ID: "00112233-4455-4677-8899-aabbccddeeff", Amount: big.NewRat(129, 100), Rate: big.NewRat(-1, 10000),
		}),
		avroCase("avro-references", testdata(t, "route.avsc"), route{place{city{"Bern"}}, place{city{"Oslo"}}}),

		protobufCase("protobuf-plain", moneyFile, money),
		protobufCase("protobuf-key", priceFile, &shop.Key{Sku: "tea"}),
		protobufCase("protobuf-second", priceFile, &shop.Price{
			Sku: "tea", Amount: money, Since: timestamppb.New(noon), Valid: durationpb.New(1500 * time.Millisecond),
			Stock: wrapperspb.Int64(0), Labels: map[string]string{"kind": "green"},
			Tiers: []*shop.Price_Tier{{Quantity: 10}}, Discount: &shop.Price_Percent{},
		}),
		protobufCase("protobuf-empty", priceFile, &shop.Price{}),
		protobufCase("protobuf-nested", priceFile, &shop.Price_Tier{Quantity: 10}),
		protobufCase("protobuf-newer", priceFile, withRegion).onlyRead(),
		protobufCase("protobuf-moved-key", priceFile, &shop.Key{Sku: "tea"}).onlyPeersSchema(),

		jsonCase("json-key", testdata(t, "name.json"), "Zürich ☕"),
		jsonCase("json-object", testdata(t, "customer.json"), customer{beyondFloat64, new("<Zoë> 🍵"), noon, []string{"new"}}),
		jsonCase("json-newer", "", customer{ID: 2}).onlyRead(),
		jsonCase("json-references", "", account{customer{ID: 3}}).onlyPeersSchema(),
	}
}
