package registry_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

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
	require.ErrorContains(t, errorOf(codec.Encode(unknown)), `"other.Withdrawal", but is no record of that full name`)

	byName := map[string]any{"bank.Withdrawal": map[string]any{"cents": 5}}
	require.Equal(t, frame(0, withdrawal), must(codec.Encode(byName)))
}

func TestOnlyAValueWhoseBranchWouldChangeIsRefused(t *testing.T) {
	const colorOrText = `[{"type":"enum","name":"Color","symbols":["RED"]},"string"]`
	const dayOrTime = `[{"type":"int","logicalType":"date"},{"type":"long","logicalType":"timestamp-millis"}]`
	reg, writes := registry.ForTests(), registry.Subject("out-value")

	require.Equal(t, Amount{5}, must(avro.Codec[Amount](reg, transferSchema, writes).Decode(frame(0, deposit), 1)))
	require.Equal(t, "RED", must(avro.Codec[any](reg, colorOrText, writes).Decode(frame(0, "\x02\x06RED"), 1)))
	require.EqualValues(t, 5, must(avro.Codec[float64](reg, `["long","double"]`, writes).Decode(frame(0, "\x00\x0a"), 1)))
	require.NoError(t, errorOf(avro.Codec[float64](reg, `["float","double"]`, writes).Decode(frame(0, "\x00\x00\x00\xc0\x7f"), 1)), "NaN")

	for want, err := range map[string]error{
		"a long, which its Go type would write again as a double":                  errorOf(avro.Codec[json.Number](reg, `["double","long"]`, writes).Decode(frame(0, "\x02"+varint(1<<53+1)), 1)),
		"a bank.Withdrawal, which its Go type would write again as a bank.Deposit": errorOf(avro.Codec[Amount](reg, transferSchema, writes).Decode(frame(0, withdrawal), 1)),
		"struct{ Color *string `avro:\"Color\"`; String *string":                   errorOf(avro.Codec[any](reg, colorOrText, writes).Decode(frame(0, "\x00\x00"), 1)),
		"Long *time.Time": errorOf(avro.Codec[any](reg, dayOrTime, writes).Decode(frame(0, "\x02\x0a"), 1)),
	} {
		require.ErrorContains(t, err, want)
		require.NotErrorIs(t, err, registry.ErrSetup)
	}
}

func TestAStoredValueWhoseBranchWouldChangeIsAWrongSetup(t *testing.T) {
	reg := registry.ForTests()
	stored := must(codecs.ForStorage(avro.Codec[Transfer](reg, transferSchema)).Encode(Transfer{Withdrawal: &Amount{5}}))
	require.ErrorIs(t, errorOf(codecs.ForStorage(avro.Codec[Amount](reg, transferSchema, registry.Subject("out-value"))).Decode(stored, 1)), registry.ErrSetup)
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

// passWithdrawal sends one through a job, and returns the job's error.
func passWithdrawal[T any](schema string, rest func(values stream.Stream[T], output flow.Codec[T])) error {
	job := stream.NewJob("j", stream.Config{})
	values := stream.From(job, "in", stream.Source[T]{Codec: avro.Codec[T](registry.ForTests(), schema)})
	rest(values, avro.Codec[T](registry.ForTests(), schema)) // an output may use another registry
	return must(stream.NewTestDriver(job)).SendRecords(&kgo.Record{Topic: "in", Value: frame(0, withdrawal)})
}

func filter[T any](values stream.Stream[T], _ flow.Codec[T]) {
	values.Filter(func(T) bool { return true }).To("out", nil, nil)
}

func link[T any](values stream.Stream[T], _ flow.Codec[T]) {
	ignore := func(*stream.Key[string, bool, bool], stream.Event[T]) error { return nil }
	stream.Fold("f", stream.By(values, func(T) string { return "k" }), ignore, nil).To("out", nil, nil)
}

func write[T any](values stream.Stream[T], output flow.Codec[T]) { values.To("out", output, nil) }

func TestALostBranchIsRefusedOnlyIfTheProgramCouldChangeTheValue(t *testing.T) {
	const remedy = "declare it as struct{ Deposit"
	require.NoError(t, passWithdrawal(transferSchema, filter[Amount]))
	require.NoError(t, passWithdrawal(transferSchema, link[Amount]))
	require.ErrorContains(t, passWithdrawal(transferSchema, write[Amount]), remedy)

	renamed := func(values stream.Stream[Amount], _ flow.Codec[Amount]) {
		write(values, avro.Codec[Amount](registry.ForTests(), strings.ReplaceAll(transferSchema, "bank.", "bank.New")))
	}
	require.ErrorContains(t, passWithdrawal(transferSchema, renamed), remedy)

	keys := avro.Codec[Amount](registry.ForTests(), transferSchema).(codecs.Framed).ForTopic("in", true)
	require.ErrorContains(t, errorOf(keys.Decode(frame(0, withdrawal), 1)), remedy)

	// As a Deposit, a value of this type loses its field.
	type either struct {
		In  int64 `avro:"in"`
		Out int64 `avro:"out"`
	}
	schema := `[` + strings.Replace(depositSchema, "cents", "in", 1) + `,` + strings.Replace(withdrawalSchema, "cents", "out", 1) + `]`
	require.NoError(t, passWithdrawal(schema, filter[either]))
	require.ErrorContains(t, passWithdrawal(schema, link[either]), remedy)

	codec := avro.Codec[either](registry.ForTests(), schema)
	require.Equal(t, either{Out: 5}, must(codec.Decode(frame(0, withdrawal), 1)))
	codecs.ForFlowState(codec)
	require.ErrorContains(t, errorOf(codec.Decode(frame(0, withdrawal), 1)), remedy)
}
