package registry_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/big"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	decoder "github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/stream"
)

const (
	depositSchema    = `{"type":"record","name":"bank.Deposit","fields":[{"name":"cents","type":"long"}]}`
	withdrawalSchema = `{"type":"record","name":"bank.Withdrawal","fields":[{"name":"cents","type":"long"}]}`
	transferSchema   = `[` + depositSchema + `,` + withdrawalSchema + `]`

	// The two branches of transferSchema, with five cents.
	deposit    = "\x00\x0a"
	withdrawal = "\x02\x0a"
)

type Amount struct {
	Cents int64 `avro:"cents"`
}

type Transfer struct {
	Deposit    *Amount `avro:"Deposit"`
	Withdrawal *Amount `avro:"Withdrawal"`
}

func balancing(reg *registry.Registry) *stream.Job {
	job := stream.NewJob("balances", stream.Config{})
	transfers := stream.From(job, "transfers", stream.Source[Transfer]{Codec: avro.Codec[Transfer](reg, transferSchema)})
	signed := stream.Map(transfers, func(t Transfer) int64 {
		if t.Withdrawal != nil {
			return -t.Withdrawal.Cents
		}
		return t.Deposit.Cents
	})
	signed.To("cents", nil, nil)
	return job
}

func TestAProgramCanTellTheKindsOfATopicApart(t *testing.T) {
	s := newServer()
	s.SeedSchema("transfers-value", 1, 8, sr.Schema{Schema: transferSchema})
	s.SeedSchema("transfers-bank.Withdrawal", 1, 9, sr.Schema{Schema: withdrawalSchema}) // a subject for each kind

	d := must(stream.NewTestDriver(balancing(s.connect())))
	for _, value := range [][]byte{frame(8, deposit), frame(8, withdrawal), frame(9, "\x06")} {
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: "transfers", Value: value}))
	}

	var cents []int64
	for _, result := range must(stream.Results[int64](d, "cents")) {
		cents = append(cents, result.Value)
	}
	require.Equal(t, []int64{5, -5, -3}, cents)
}

func TestOneKindIsWrittenUnderAUnionOfReferences(t *testing.T) {
	s := newServer()
	s.SeedSchema("deposit", 1, 7, sr.Schema{Schema: depositSchema})
	s.SeedSchema("withdrawal", 1, 8, sr.Schema{Schema: withdrawalSchema})
	s.SeedSchema("transfers-value", 1, 9, sr.Schema{Schema: `["bank.Deposit","bank.Withdrawal"]`, References: []sr.SchemaReference{
		{Name: "bank.Deposit", Subject: "deposit", Version: 1},
		{Name: "bank.Withdrawal", Subject: "withdrawal", Version: 1},
	}})
	subject := registry.Subject("transfers-value")

	one := avro.Codec[Amount](s.connect(), withdrawalSchema, subject, registry.Register())
	require.Equal(t, frame(9, withdrawal), must(one.Encode(Amount{5})))
	require.ErrorContains(t, errorOf(one.Decode(frame(9, deposit), 1)), "is written as record bank.Deposit")

	all := avro.Codec[Transfer](s.connect(), transferSchema, subject)
	require.Equal(t, frame(9, withdrawal), must(all.Encode(Transfer{Withdrawal: &Amount{5}})))
	require.Len(t, must(must(sr.NewClient(s.options()...)).SubjectVersions(t.Context(), "transfers-value")), 1, "nothing was registered")
}

// Existing keys were written with neither kind of version, and the bytes of a key must not change.
func TestAKeyPrefersAValidVersionThatIsNoUnion(t *testing.T) {
	with := func(attribute string) string { return strings.Replace(depositSchema, `"long"`, `"long",`+attribute, 1) }
	for _, oldest := range []string{transferSchema, with(`"default":"none"`), with(`"aliases":["cents"]`), with(`"aliases":["old","old"]`)} {
		s := newServer()
		s.SeedSchema("transfers-key", 1, 8, sr.Schema{Schema: oldest})
		encode := func() []byte {
			return must(avro.Codec[Amount](s.connect(), depositSchema, registry.Subject("transfers-key")).Encode(Amount{5}))
		}
		require.EqualValues(t, 8, codecs.SchemaID(encode()))

		s.SeedSchema("transfers-key", 2, 9, sr.Schema{Schema: depositSchema})
		require.EqualValues(t, 9, codecs.SchemaID(encode()), oldest)
	}
}

func TestAUnionsStructHasExactlyOneBranch(t *testing.T) {
	reg := registry.ForTests()
	required := avro.Codec[Transfer](reg, transferSchema)
	require.ErrorContains(t, errorOf(required.Encode(Transfer{})), "set one of its fields")
	require.ErrorContains(t, errorOf(required.Encode(Transfer{&Amount{}, &Amount{}})), "[bank.Deposit bank.Withdrawal]")

	const optionalSchema = `[` + depositSchema + `,"null",` + withdrawalSchema + `]`
	null := frame(0, "\x02")
	require.Equal(t, null, must(avro.Codec[Transfer](reg, optionalSchema).Encode(Transfer{})))
	require.Equal(t, null, must(avro.Codec[*Transfer](reg, optionalSchema).Encode(nil)))
	require.Zero(t, must(avro.Codec[Transfer](reg, optionalSchema).Decode(null, 1)))
	require.Nil(t, must(avro.Codec[*Transfer](reg, optionalSchema).Decode(null, 1)))
}

func TestAUnionsStructCanBeRecursive(t *testing.T) {
	type expression struct {
		Number *int64 `avro:"long"`
		Sum    *struct {
			Terms []expression `avro:"terms"`
		}
	}
	const schema = `["long",{"type":"record","name":"Sum","fields":[{"name":"terms","type":{"type":"array","items":["long","Sum"]}}]}]`
	codec := avro.Codec[expression](registry.ForTests(), schema)
	data := frame(0, "\x02\x04\x00\x0e\x02\x00\x00") // 7 + ()

	value := must(codec.Decode(data, 1))
	require.EqualValues(t, 7, *value.Sum.Terms[0].Number)
	require.Empty(t, value.Sum.Terms[1].Sum.Terms)
	require.Equal(t, data, must(codec.Encode(value)))
}

func mistakeOf[T any](schema string) error {
	return codecs.Mistake(avro.Codec[T](registry.ForTests(), schema))
}

func TestAWrongStructForAUnionIsRefusedAtTheStart(t *testing.T) {
	for want, err := range map[string]error{
		"add a pointer with the tag `avro:\"Withdrawal\"`": mistakeOf[struct{ Deposit *Amount }](transferSchema),
		"make it a *registry_test.Amount":                  mistakeOf[struct{ Deposit, Withdrawal Amount }](transferSchema),
		`the union has no branch "Fee"`:                    mistakeOf[struct{ Deposit, Withdrawal, Fee *Amount }](transferSchema),
		`Withdrawal lacks the schema's field "cents"`:      mistakeOf[struct{ Deposit, Withdrawal *Order }](`["null",` + withdrawalSchema + `,` + depositSchema + `]`),
		"declare it as struct{ Deposit *Deposit":           mistakeOf[struct{ In, Out *Amount }](transferSchema),
	} {
		require.ErrorContains(t, err, want)
	}
}

func TestARecordInAnAnyIsMarkedOnlyIfItsBranchWouldBeLost(t *testing.T) {
	codec := avro.Codec[any](registry.ForTests(), transferSchema)
	for payload, want := range map[string]map[string]any{
		deposit:    {"cents": int64(5)},
		withdrawal: {"cents": int64(5), "-type": "bank.Withdrawal"},
	} {
		require.Equal(t, want, must(codec.Decode(frame(0, payload), 1)))
		require.Equal(t, frame(0, payload), must(codec.Encode(want)))
	}

	unknown := map[string]any{"cents": 5, "-type": "other.Withdrawal"}
	require.ErrorContains(t, errorOf(codec.Encode(unknown)), "is no record of that full name")

	byName := map[string]any{"bank.Withdrawal": map[string]any{"cents": 5}}
	require.Equal(t, frame(0, withdrawal), must(codec.Encode(byName)))
}

const (
	colorSchema = `{"type":"enum","name":"Color","symbols":["RED"]}`
	dateSchema  = `{"type":"int","logicalType":"date"}`
	milliSchema = `{"type":"long","logicalType":"timestamp-millis"}`
	clockSchema = `{"type":"int","logicalType":"time-millis"}`
	visitSchema = `{"type":"record","name":"Visit","fields":[{"name":"ID","type":"long"}]}`
	viewSchema  = `{"type":"record","name":"View","fields":[{"name":"ID","type":"long"},{"name":"Page","type":"string"}]}`
)

type pageView struct {
	ID   int64
	Page string
}

func unionOf(branches ...string) string { return "[" + strings.Join(branches, ",") + "]" }

// refusedUses returns the uses in which a value cannot be written.
func refusedUses[T any](t *testing.T, schema string, value T) string {
	reg := registry.ForTests()
	var refused []string
	for use, codec := range map[string]flow.Codec[T]{
		"key":   avro.Codec[T](reg, schema, registry.Subject("t-key")),
		"state": codecs.ForStorage(avro.Codec[T](reg, schema)),
		"value": avro.Codec[T](reg, schema, registry.Subject("t-value")),
	} {
		if _, err := codec.Encode(value); err != nil {
			require.ErrorIs(t, err, registry.ErrSetup)
			require.ErrorContains(t, err, "declare the union as struct{")
			refused = append(refused, use)
		}
	}
	slices.Sort(refused)
	return strings.Join(refused, " ")
}

func TestATypeThatFitsSeveralBranchesIsNotWritten(t *testing.T) {
	const all = "key state value"
	type times struct{ At []*time.Time }
	now, dayOrInstant := time.Now(), unionOf(`"null"`, dateSchema, milliSchema)
	nested := unionOf(`"long"`, recordOf(`At {"type":"array","items":`+dayOrInstant+`}`))

	for name, test := range map[string]struct{ want, got string }{
		"a time of day":        {all, refusedUses(t, dayOrInstant, &now)},
		"within a branch":      {all, refusedUses(t, nested, times{})},
		"a further field":      {all, refusedUses(t, unionOf(visitSchema, viewSchema), pageView{1, "home"})},
		"a duration":           {all, refusedUses(t, unionOf(`"long"`, clockSchema), time.Microsecond)},
		"a decimal":            {all, refusedUses(t, unionOf(`"string"`, decimalOf(4, 2)), big.NewRat(1, 2))},
		"a number with text":   {all, refusedUses(t, `["long","string"]`, slog.LevelWarn)},
		"a JSON number":        {all, refusedUses(t, `["double","long"]`, json.Number("1"))},
		"times in an any":      {all, refusedUses[any](t, dayOrInstant, now)},
		"maps in an any":       {all, refusedUses[any](t, unionOf(visitSchema, `{"type":"map","values":"long"}`), map[string]any{})},
		"a UUID or a symbol":   {all, refusedUses(t, unionOf(colorSchema, `{"type":"string","logicalType":"uuid"}`), "RED")},
		"equal records":        {"key value", refusedUses(t, transferSchema, Amount{5})},
		"a symbol in an any":   {"key value", refusedUses[any](t, unionOf(colorSchema, `"string"`), "RED")},
		"a symbol or a text":   {"value", refusedUses(t, unionOf(colorSchema, `"string"`), "RED")},
		"records in an any":    {"key", refusedUses[any](t, transferSchema, map[string]any{"cents": 5})},
		"a wider number":       {"", refusedUses(t, `["int","long"]`, int64(5))},
		"one branch that fits": {"", refusedUses(t, `["long","string"]`, "5")},
		"primitives in an any": {"key", refusedUses[any](t, `["long","double","bytes","string"]`, "5")},
		"a union struct":       {"", refusedUses(t, transferSchema, Transfer{Deposit: &Amount{5}})},
	} {
		assert.Equal(t, test.want, test.got, name)
	}
}

func keyBytes[K any](schema string, key K) string {
	return string(must(avro.Codec[K](registry.ForTests(), schema, registry.Subject("t-key")).Encode(key))[5:])
}

// A failure means that the version of github.com/twmb/avro would move keys to other partitions.
func TestTheBytesOfAKeyNeverChange(t *testing.T) {
	type dayOrInstant struct {
		Day     *time.Time `avro:"int"`
		Instant *time.Time `avro:"long"`
	}
	secondDay := time.Date(1970, 1, 2, 0, 30, 0, 0, time.FixedZone("", 3600))

	for name, test := range map[string]struct{ want, got string }{
		"a record":         {"\x02\x02a", keyBytes(viewSchema, pageView{1, "a"})},
		"a date":           {"\x02", keyBytes(dateSchema, secondDay)},
		"a timestamp":      {varint(84_600_000), keyBytes(milliSchema, secondDay)},
		"a decimal":        {"\x32", keyBytes(decimalOf(4, 2), big.NewRat(1, 2))},
		"nullable":         {"\x02\x0a", keyBytes(`["null","long"]`, new(int64(5)))},
		"a long":           {"\x02\x0a", keyBytes(`["int","long"]`, int64(5))},
		"an int":           {"\x02\x0a", keyBytes(`["long","int"]`, int32(5))},
		"no double":        {"\x02\x0a", keyBytes(`["double","long"]`, int64(5))},
		"no text":          {"\x02\x0a", keyBytes(`["string","long"]`, int64(5))},
		"a logical long":   {"\x02\x0a", keyBytes(unionOf(`"int"`, milliSchema), int64(5))},
		"a logical int":    {"\x00\x0a", keyBytes(unionOf(dateSchema, `"long"`), int32(5))},
		"no bytes":         {"\x02\x02A", keyBytes(`["bytes","string"]`, "A")},
		"no symbol":        {"\x02\x06RED", keyBytes(unionOf(colorSchema, `"string"`), "RED")},
		"a union's struct": {"\x00\x02", keyBytes(unionOf(dateSchema, milliSchema), dayOrInstant{Day: &secondDay})},
	} {
		assert.Equal(t, test.want, test.got, name)
	}
}

func TestATypeThatFitsSeveralBranchesIsRead(t *testing.T) {
	reg, dayOrInstant := registry.ForTests(), unionOf(dateSchema, milliSchema)
	for payload, want := range map[string]time.Time{"\x00\x02": time.Unix(86400, 0), "\x02\x0a": time.UnixMilli(5)} {
		for _, subject := range []string{"t-key", "t-value"} {
			require.Equal(t, want.UTC(), must(avro.Codec[time.Time](reg, dayOrInstant, registry.Subject(subject)).Decode(frame(0, payload), 1)))
		}
	}

	stored := must(codecs.ForStorage(avro.Codec[Transfer](reg, transferSchema)).Encode(Transfer{Withdrawal: &Amount{5}}))
	amounts := avro.Codec[Amount](reg, transferSchema, registry.Subject("t-value"))
	require.Equal(t, Amount{5}, must(codecs.ForStorage(amounts).Decode(stored, 1)))
	require.Equal(t, Amount{5}, must(amounts.Decode(frame(0, withdrawal), 1)))
}

func TestKeysOfTwoKindsDoNotBecomeOne(t *testing.T) {
	keys := avro.Codec[Amount](registry.ForTests(), transferSchema, registry.Subject("t-key"))
	require.Equal(t, Amount{5}, must(keys.Decode(frame(0, deposit), 1)))
	require.ErrorContains(t, errorOf(keys.Decode(frame(0, withdrawal), 1)), "declare it as struct{ Deposit")
}

func TestAKindFromAnotherNamespaceIsNotTakenForOurs(t *testing.T) {
	s := newServer()
	foreign := strings.Replace(depositSchema, "bank.", "bottles.", 1)
	s.SeedSchema("both", 1, 8, sr.Schema{Schema: `[` + depositSchema + `,` + foreign + `]`})
	s.SeedSchema("moved", 1, 9, sr.Schema{Schema: `[` + withdrawalSchema + `,` + foreign + `]`})
	codec := avro.Codec[Transfer](s.connect(), transferSchema)

	require.ErrorContains(t, errorOf(codec.Decode(frame(8, "\x02\x0a"), 1)), "is written as record bottles.Deposit")
	require.Equal(t, Transfer{Deposit: &Amount{5}}, must(codec.Decode(frame(9, "\x02\x0a"), 1)))
}

// Without type hints, each level would be encoded twice: as an A until its last field, and as a B.
func TestSimilarRecordsInAnAnyCanBeNestedDeeply(t *testing.T) {
	const depth = 100
	record := func(name, next string) string {
		return fmt.Sprintf(`{"type":"record","name":%q,"fields":[{"name":"next","type":%s},{"name":"only%[1]s","type":"long"}]}`, name, next)
	}
	codec := avro.Codec[any](registry.ForTests(), record("A", `["null","A",`+record("B", `["null","A","B"]`)+`]`))
	data := frame(0, strings.Repeat("\x04", depth)+"\x00"+strings.Repeat("\x02", depth+1))

	require.Equal(t, data, must(codec.Encode(must(codec.Decode(data, 1)))))
}

func TestAnOmittedZeroKeepsItsNestedDefaultsBesideAUnion(t *testing.T) {
	type limits struct {
		Retries int64 `avro:"retries"`
	}
	type request[K any] struct {
		Kind   K      `avro:"kind"`
		Limits limits `avro:"limits,omitzero"`
	}
	schema := recordOf("kind "+transferSchema+`,"default":{"cents":1}`,
		`limits {"type":"record","name":"Limits","fields":[{"name":"retries","type":"long","default":3}]},"default":{}`)
	reg := registry.ForTests()
	want := frame(0, withdrawal+"\x06")

	marked := map[string]any{"cents": 5, "-type": "bank.Withdrawal"}
	require.Equal(t, want, must(avro.Codec[request[any]](reg, schema).Encode(request[any]{Kind: marked})))
	require.Equal(t, want, must(avro.Codec[request[Transfer]](reg, schema).Encode(request[Transfer]{Kind: Transfer{Withdrawal: &Amount{5}}})))

	type omitting struct {
		Kind   Transfer `avro:"kind,omitzero"`
		Limits limits   `avro:"limits"`
	}
	require.ErrorContains(t, mistakeOf[omitting](schema), "remove the tag option omitzero")
}

func TestAValueWithoutMarksTakesNoMarkedBranch(t *testing.T) {
	schema := `[` + depositSchema + `,` + recordOf(`a "long"`, `b "long"`) + `]`
	require.Equal(t, frame(0, "\x02\x00\x0a"), must(avro.Codec[any](registry.ForTests(), schema).Encode(decoder.ArrayRecord{0, 5})))
}

func TestAFieldMayHaveTheNameOfItsRecord(t *testing.T) {
	const emailSchema = `{"type":"record","name":"email","fields":[{"name":"email","type":"string"}]}`
	type email struct {
		Address string `avro:"email"`
	}
	type contact struct {
		Email *email `avro:"email"`
		Phone *int64 `avro:"long"`
	}
	reg := registry.ForTests()
	data := frame(0, "\x00\x02a")

	require.Equal(t, contact{Email: &email{"a"}}, must(avro.Codec[contact](reg, `[`+emailSchema+`,"long"]`).Decode(data, 1)))
	require.Equal(t, &email{"a"}, must(avro.Codec[*email](reg, `[`+emailSchema+`,"null"]`).Decode(data, 1)))

	type extended struct {
		Amount
		Deposit map[string]any
	}
	require.EqualValues(t, 5, must(avro.Codec[*extended](reg, `[`+depositSchema+`,"null"]`, avro.Unchecked()).Decode(frame(0, deposit), 1)).Cents)
}

func TestOnlyAProgramThatWouldWriteTheWrongBranchIsRefusedAtTheStart(t *testing.T) {
	const remedy = "declare the union as struct{ Visit *Visit"
	codec := avro.Codec[pageView](registry.ForTests(), unionOf(visitSchema, viewSchema))
	describe := func(rest func(stream.Stream[pageView])) error {
		job := stream.NewJob("j", stream.Config{})
		rest(stream.From(job, "in", stream.Source[pageView]{Codec: codec}))
		return errorOf(job.Describe())
	}
	plain := flow.JSON[pageView](1)

	require.NoError(t, describe(func(views stream.Stream[pageView]) { views.ToWith("out", stream.Output[pageView]{Verbatim: true}) }))
	require.NoError(t, describe(func(views stream.Stream[pageView]) { views.To("out", plain, nil) }))
	require.NoError(t, errorOf(flow.NewView(flow.ViewConfig[pageView]{Topic: "in", Codec: codec})))

	for name, rest := range map[string]func(stream.Stream[pageView]){
		"a value": func(views stream.Stream[pageView]) { views.To("out", codec, nil) },
		"a key": func(views stream.Stream[pageView]) {
			views.ToWith("out", stream.Output[pageView]{Codec: plain, EncodedKey: stream.EncodeKey(codec, func(v pageView) pageView { return v })})
		},
		"a table": func(views stream.Stream[pageView]) {
			stream.Latest("last", stream.ByRecordKey(views.WithCodec(plain)), nil).To("out", codec)
		},
		"a link": func(views stream.Stream[pageView]) {
			stream.Latest("last", stream.By(views, func(v pageView) string { return v.Page }), nil).To("out", plain)
		},
	} {
		assert.ErrorContains(t, describe(rest), remedy, name)
	}

	ignore := func(context.Context, *flow.Key[pageView], *kgo.Record) error { return nil }
	require.ErrorContains(t, errorOf(flow.New(flow.Spec[pageView]{Codec: codec, Fold: ignore})), remedy)
}
