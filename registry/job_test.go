package registry_test

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/protobuf"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

func pricing(reg *registry.Registry, config stream.Config) *stream.Job {
	job := stream.NewJob("pricing", config)
	orders := stream.From(job, "orders", stream.Source[Order]{Codec: avro.Codec[Order](reg, orderSchema)})
	prices := stream.FromTable(job, "prices", stream.TableTopic[string, *Price]{
		KeyCodec: avro.Codec[string](reg, `"string"`),
		Codec:    protobuf.Codec[*Price](reg),
	})

	priced := stream.Lookup("price", stream.By(orders, func(o Order) string { return o.Item }), prices)
	known := priced.Filter(func(p stream.Pair[Order, *Price]) bool { return p.Right != nil })
	cents := stream.Map(known, func(p stream.Pair[Order, *Price]) int64 { return p.Left.Count * (*p.Right).Value })
	cents.To("cents", avro.Codec[int64](reg, `"long"`), nil)
	return job
}

func TestTheDriverNeedsNoServer(t *testing.T) {
	d := must(stream.NewTestDriver(pricing(registry.ForTests(), stream.Config{})))
	for _, price := range []**Price{new(wrapperspb.Int64(7)), nil, new(wrapperspb.Int64(0))} {
		require.NoError(t, stream.SendRows(d, "prices", stream.Row[string, *Price]{Key: "tea", Value: price}))
		require.NoError(t, stream.Send(d, "orders", Order{"tea", 2}))
	}

	results := must(stream.Results[int64](d, "cents"))
	require.Len(t, results, 2)
	require.Equal(t, []int64{14, 0}, []int64{results[0].Value, results[1].Value})
}

func TestAMistakeInACodecFailsTheDefinition(t *testing.T) {
	job := stream.NewJob("j", stream.Config{})
	stream.From(job, "in", stream.Source[Order]{Codec: avro.Codec[Order](registry.ForTests(), notedSchema)}).To("out", nil, nil)
	require.ErrorContains(t, errorOf(job.Describe()), `lacks the schema's field "note"`)
}

func start(c *persistencetest.Cluster, job *stream.Job) *persistencetest.Member {
	return c.Start(func(ctx context.Context, _ ...persistence.Option) error {
		return job.Run(ctx, persistence.Kafka(c.Kafka()...))
	})
}

// shop has an order for two, and a price that has changed to 7 under a key with another schema ID.
func shop(c *persistencetest.Cluster) {
	c.CreateTable("prices",
		&kgo.Record{Key: frame(keyID, "\x06tea"), Value: frame(priceID, "\x02\x02\x08\x01")},
		&kgo.Record{Key: frame(laterKeyID, "\x06tea"), Value: frame(priceID, "\x02\x02\x08\x07")})
	c.CreateTable("orders", &kgo.Record{Key: []byte("o"), Value: frame(notedID, "\x06tea\x04\x02x")})
	c.CreateTable("cents")
}

// doubling has a step with state that reads a table's topic itself, and an output table.
func doubling(reg *registry.Registry, config stream.Config) *stream.Job {
	job := stream.NewJob("pricing", config)
	key := avro.Codec[string](reg, `"string"`, registry.Subject("prices-key"))
	prices := stream.FromTable(job, "prices", stream.TableTopic[string, *Price]{KeyCodec: key, Codec: protobuf.Codec[*Price](reg)})
	stream.JoinTables("double", prices, prices, func(string, *Price) (string, bool) { return "", false },
		func(p *Price, _ **Price) (int64, bool) { return 2 * p.Value, true }).
		ToWith("cents", stream.TableTopic[string, int64]{KeyCodec: key, Codec: avro.Codec[int64](reg, `"long"`)})
	return job
}

func awaitLast(c *persistencetest.Cluster, topic, value string) {
	c.Eventually(fmt.Sprintf("%s ends with %q", topic, value), func() bool {
		time.Sleep(time.Second) // fewer reads while virtual time passes
		records := c.Read(topic)
		return len(records) > 0 && string(records[len(records)-1].Value) == value
	})
}

func TestAnOutageIsWaitedOut(t *testing.T) {
	for _, test := range []struct {
		job     func(*registry.Registry, stream.Config) *stream.Job
		failure int32
		only    string
	}{{pricing, refuses, ""}, {pricing, hangs, "ids/4"}, {pricing, 429, "cents"}, {doubling, 503, "ids/2"}, {doubling, 500, "prices-key"}} {
		for _, deadLetters := range []bool{false, true} {
			t.Run(fmt.Sprint(test.failure, deadLetters), func(t *testing.T) {
				persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
					s := newServer()
					s.only = test.only
					s.failure.Store(test.failure)
					shop(c)
					member := start(c, test.job(s.connect(), stream.Config{DeadLetters: deadLetters}))
					time.Sleep(40 * time.Second) // the outage outlasts several retries
					require.Empty(t, c.Read("cents"))

					s.failure.Store(0)
					awaitLast(c, "cents", string(frame(longID, "\x1c")))
					require.NoError(t, member.Stop())
					for _, r := range c.Read("cents") {
						require.Contains(t, []string{"tea", string(frame(keyID, "\x06tea"))}, string(r.Key))
						require.NotNil(t, r.Value)
					}
					if deadLetters {
						require.Empty(t, c.Read("pricing.dead-letters"))
					}
					require.Zero(t, s.writes.Load())
				})
			})
		}
	}
}

func TestAWrongSetupStopsTheJob(t *testing.T) {
	for _, path := range []string{"ids/1", "ids/2", "ids/4", "cents", "no subject"} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			s := newServer()
			s.only = path
			s.failure.Store(401)
			remedy := "check the credentials"
			if path == "no subject" {
				s.delete("/subjects/cents-value")
				remedy = "registry.Register()"
			}
			shop(c)

			err := start(c, pricing(s.connect(), stream.Config{DeadLetters: true})).Wait()
			require.ErrorIs(t, err, registry.ErrSetup, path)
			require.ErrorContains(t, err, remedy)
			require.NotContains(t, err.Error(), "change the type")
			require.NotContains(t, err.Error(), "DeadLetters")
			require.Empty(t, c.Read("pricing.dead-letters"))
		})
	}
}

// summing has a codec for its link and its state.
func summing[T any](codec flow.Codec[T], add func(sum *T, event T)) *stream.Job {
	job := stream.NewJob("sums", stream.Config{})
	events := stream.From(job, "in", stream.Source[T]{}).WithCodec(codec)
	stream.Fold("sum", stream.By(events, func(e T) string { return strings.Trim(strings.Fields(fmt.Sprint(e))[0], "{") }),
		func(k *stream.Key[string, T, string], e stream.Event[T]) error {
			add(&k.State, e.Value)
			k.Emit(fmt.Sprint(k.State))
			return nil
		}, nil, stream.StateCodec(codec), stream.AnyOrder()).To("out", nil, nil)
	return job
}

func TestASchemaChangesInARollingDeployWithoutTheRegistry(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		s := newServer()
		s.failure.Store(401)
		c.SetInputs("in")
		c.CreateTopic("out")
		older := func() *stream.Job {
			return summing(avro.Codec[Order](s.connect(), orderSchema), func(sum *Order, o Order) { sum.Count += o.Count })
		}
		newer := func() *stream.Job {
			return summing(avro.Codec[notedOrder](s.connect(), notedSchema), func(sum *notedOrder, o notedOrder) {
				sum.Count += o.Count
				sum.Note += "x"
			})
		}
		const keys = 16
		send := func() {
			for i := range keys {
				c.Produce(&kgo.Record{Key: fmt.Append(nil, i), Value: fmt.Appendf(nil, `{"Item":"i%d","Count":1}`, i)})
			}
			time.Sleep(70 * time.Second) // an old member learns a new schema within a minute
		}

		old := start(c, older())
		send()
		canary := start(c, newer())
		time.Sleep(20 * time.Second) // the group rebalances
		send()
		require.Len(t, c.Read("out"), 2*keys, "each version reads the other's events")

		require.NoError(t, canary.Stop())
		send() // the old member must not erase the notes
		start(c, newer())
		require.NoError(t, old.Stop())
		send()

		notes, last := map[string]string{}, map[string]string{}
		for _, r := range c.Read("out") {
			last[string(r.Key)] = string(r.Value)
			if strings.Contains(string(r.Value), "x") {
				notes[string(r.Key)] += "x"
			}
		}
		require.Len(t, last, keys)
		for key, state := range last {
			require.Equal(t, `"{{ 4} `+notes[key]+`}"`, state)
		}
		require.ErrorContains(t, start(c, older()).Wait(), "field Order.note would be erased")
	})
}

// regrouping has a codec for the sum of a single row, and a later step that stores the sum.
func regrouping[T any](codec flow.Codec[T], result T) *stream.Job {
	job := stream.NewJob("sums", stream.Config{})
	rows := stream.FromTable(job, "in", stream.TableTopic[string, int]{})
	sums := stream.Regroup("sum", rows, func(string, int) (string, bool) { return "all", true },
		func(T, int, int) T { return result }, stream.StateCodec(codec))

	pairs := stream.OuterJoinTables("pairs", sums, sums)
	stream.MapTable(pairs, func(_ string, p stream.Pair[T, T]) (string, bool) { return fmt.Sprint(p.Left, p.Right), true }).To("out", nil)
	return job
}

func TestASumReturnsToItsEarlierSchema(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		reg := registry.ForTests()
		c.CreateTable("in", &kgo.Record{Key: []byte("k"), Value: []byte("0")})
		c.CreateTable("out")
		deploy := func(job *stream.Job, want string) {
			m := start(c, job)
			c.Eventually(want, func() bool {
				records := c.Read("out")
				return len(records) > 0 && strings.Count(string(records[len(records)-1].Value), want) == 2
			})
			require.NoError(t, m.Stop())
		}

		for range 2 {
			deploy(regrouping(avro.Codec[Order](reg, orderSchema), Order{Item: "good"}), "good")
			deploy(regrouping(avro.Codec[notedOrder](reg, notedSchema), notedOrder{Note: "bad"}), "bad")
		}
	})
}

func TestAnIncompatibleSchemaIsRefusedAtTheDeploy(t *testing.T) {
	reg := registry.ForTests()
	add := func(*int64, int64) {}
	narrow := protobuf.Key(reg, func(*wrapperspb.BoolValue) int64 { return 0 }, func(int64) *wrapperspb.BoolValue { return nil })
	for _, change := range [][2]flow.Codec[int64]{
		{avro.Codec[int64](reg, `"long"`), avro.Codec[int64](reg, `"int"`)},
		{protobuf.Key(reg, (*Price).GetValue, wrapperspb.Int64), narrow},
	} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.CreateTable("in", &kgo.Record{Key: []byte("k"), Value: []byte("0")})
			c.CreateTopic("out")
			old := start(c, summing(change[0], add))
			awaitLast(c, "out", `"0"`)
			require.NoError(t, old.Stop())

			err := start(c, summing(change[1], add)).Wait()
			require.ErrorContains(t, err, "in its state, the schema cannot read")
			require.ErrorContains(t, err, "source-in, the schema cannot read")
		})
	}
}

func lookingUp[T any](codec flow.Codec[T]) *stream.Job {
	job := stream.NewJob("lookups", stream.Config{})
	keys := stream.ByRecordKey(stream.From(job, "in", stream.Source[int]{}))
	pairs := stream.Lookup("find", keys, stream.FromTable(job, "rows", stream.TableTopic[string, T]{Codec: codec}))
	stream.Map(pairs, func(p stream.Pair[int, T]) string { return fmt.Sprint(*p.Right) }).To("out", nil, nil)
	return job
}

func TestStoredRowsHaveLaterFieldsWithoutTheRegistry(t *testing.T) {
	s := newServer()
	s.SeedSchema("json", 1, 9, sr.Schema{Schema: `{}`, Type: sr.TypeJSON})
	for row, jobs := range map[string][2]*stream.Job{
		string(frame(notedID, "\x06tea\x04\x02x")):              {lookingUp(avro.Codec[Order](s.connect(), orderSchema)), lookingUp(avro.Codec[notedOrder](s.connect(), notedSchema))},
		string(frame(9, `{"item":"tea","count":2,"note":"x"}`)): {lookingUp(registry.JSON[Order](s.connect())), lookingUp(registry.JSON[notedOrder](s.connect()))},
	} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			s.failure.Store(0)
			c.SetInputs("in")
			c.CreateTopic("out")
			c.CreateTable("rows", &kgo.Record{Key: []byte("o"), Value: []byte(row)})
			for i, want := range []string{`"{tea 2}"`, `"{{tea 2} x}"`} {
				c.Produce(&kgo.Record{Key: []byte("o"), Value: []byte("0")})
				member := start(c, jobs[i])
				awaitLast(c, "out", want)
				require.NoError(t, member.Stop())
				s.failure.Store(401)
			}
		})
	}
}

func TestAViewSkipsNoRowForTheRegistry(t *testing.T) {
	for _, status := range []int32{503, 403} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			s := newServer()
			s.failure.Store(status)
			shop(c)
			config := flow.ViewConfig[Order]{Topic: "orders", Codec: avro.Codec[Order](s.connect(), orderSchema)}
			config.Undecodable = func(_ string, err error) error {
				t.Error(err)
				return nil
			}
			run := func(view func(context.Context, ...kgo.Opt) error) *persistencetest.Member {
				return c.Start(func(ctx context.Context, _ ...persistence.Option) error { return view(ctx, c.Kafka()...) })
			}
			inMemory, stored := must(flow.NewView(config)), must(flow.NewStoredView(config, store.Memory(1<<20)))
			first, second := run(inMemory.Run), run(stored.Run)
			if status == 403 {
				require.ErrorIs(t, first.Wait(), registry.ErrSetup)
				require.ErrorIs(t, second.Wait(), registry.ErrSetup)
				return
			}

			stopped := run(must(flow.NewView(config)).Run)
			time.Sleep(5 * time.Minute) // the outage outlasts many retries
			require.NoError(t, stopped.Stop())
			s.failure.Store(0)
			c.Eventually("both views have the row", func() bool {
				a, _ := inMemory.Get("o")
				b, _, _ := stored.Get(context.Background(), "o")
				return a.Count == 2 && b.Count == 2
			})
		})
	}
}

func TestKeysWindowsAndCollectionsTakeTheCodecs(t *testing.T) {
	s := newServer()
	reg := s.connect()
	key, long := avro.Codec[string](reg, `"string"`, registry.Register()), avro.Codec[int64](reg, `"long"`)
	job := stream.NewJob("j", stream.Config{})
	orders := stream.ByDecodedKey(stream.From(job, "orders", stream.Source[Order]{Codec: avro.Codec[Order](reg, orderSchema)}), key)

	add := func(sum int64, e stream.Event[Order]) (int64, error) { return sum + e.Value.Count, nil }
	sums := stream.Aggregate("sum", orders, window.Days(time.UTC, 0), add, stream.StateCodec(long))
	days := flow.NewMap[int]("days", long)
	keep := func(k *stream.Key[string, bool, int64], e stream.Event[stream.Windowed[string, int64]]) error {
		days.Of(k).Put(1, e.Value.Value)
		sum, _ := days.Of(k).Get(1)
		k.Emit(sum)
		return nil
	}
	stream.Fold("keep", stream.ByRecordKey(sums), keep, nil, stream.Collections(days)).
		ToWith("cents", stream.Output[int64]{EncodedKey: stream.EncodeKey[int64](key, nil)})

	d := must(stream.NewTestDriver(job))
	for _, id := range []uint32{keyID, laterKeyID} {
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: "orders", Key: frame(id, "\x06tea"), Value: frame(notedID, "\x06tea\x04\x00")}))
	}
	require.NoError(t, d.EndInput())

	results := must(stream.Results[int64](d, "cents"))
	require.Len(t, results, 1)
	require.EqualValues(t, 4, results[0].Value)
	require.Equal(t, "tea", must(key.Decode(results[0].Key, 1)))
	require.True(t, s.SubjectExists("cents-key"))

	last := sealed.Open(must(job.Describe())).Steps[2]
	require.Equal(t, `"long"`, last.Collections["days"].Schema)
	require.Equal(t, `"long"`, last.Inputs[0].Values.Parts["Value"].Schema)
}

func TestAnOutputTableKeepsItsKeyCodec(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		reg := newServer().connect()
		c.SetInputs("in")
		c.CreateTable("out")
		run := func(step string, key flow.Codec[int64], removed ...string) *persistencetest.Member {
			job := stream.NewJob("j", stream.Config{Removed: removed})
			numbers := stream.By(stream.From(job, "in", stream.Source[int64]{}), func(n int64) int64 { return n })
			stream.Latest(step, numbers, nil).ToWith("out", stream.TableTopic[int64, int64]{KeyCodec: key})
			return start(c, job)
		}

		for i, schema := range []string{`"int"`, `{"type":"int","doc":"the same bytes"}`} {
			member := run("last", avro.Codec[int64](reg, schema, registry.Register()))
			c.Produce(&kgo.Record{Key: []byte("k"), Value: fmt.Append(nil, i)})
			awaitLast(c, "out", fmt.Sprint(i))
			require.NoError(t, member.Stop())
		}

		for _, changed := range []flow.Codec[int64]{
			avro.Codec[int64](reg, `"long"`, registry.Register()),
			avro.Codec[int64](reg, `{"type":"int","logicalType":"date"}`),
			avro.Codec[int64](reg, `"int"`, registry.Subject("other-key")),
			avro.Codec[int64](reg, `"int"`, registry.Schema(`{"type":"int","doc":"another ID"}`)),
			registry.JSON[int64](reg),
			flow.JSON[int64](1),
			nil,
		} {
			require.ErrorContains(t, run("last", changed).Wait(), "each row would get a second key")
		}
		require.ErrorContains(t, run("renamed", nil, "last").Wait(), "each row would get a second key")
	})
}

func TestAViewReportsKeysWithOtherSchemaIDs(t *testing.T) {
	tea, laterTea := frame(keyID, "\x06tea"), frame(laterKeyID, "\x06tea")
	for name, test := range map[string]struct {
		second, lookup []byte
		warnings       int
	}{
		"one ID":    {tea, frame(keyID, "\x08milk"), 0},
		"rows":      {laterTea, tea, 2},
		"lookup":    {tea, laterTea, 2},
		"plain key": {tea, []byte("tea"), 2},
	} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			value := frame(longID, "\x02")
			c.CreateTable("cents", &kgo.Record{Key: tea, Value: value}, &kgo.Record{Key: test.second, Value: value})
			var log strings.Builder
			config := flow.ViewConfig[int64]{Topic: "cents", Codec: avro.Codec[int64](newServer().connect(), `"long"`),
				Logger: slog.New(slog.NewTextHandler(&log, nil))}
			inMemory, stored := must(flow.NewView(config)), must(flow.NewStoredView(config, store.Memory(1<<20)))
			first := c.Start(func(ctx context.Context, _ ...persistence.Option) error { return inMemory.Run(ctx, c.Kafka()...) })
			second := c.Start(func(ctx context.Context, _ ...persistence.Option) error { return stored.Run(ctx, c.Kafka()...) })
			require.NoError(t, inMemory.Ready(context.Background()))
			require.NoError(t, stored.Ready(context.Background()))

			for range 3 {
				inMemory.Get(string(test.lookup))
				_, _, err := stored.Get(context.Background(), string(test.lookup))
				require.NoError(t, err)
			}
			require.NoError(t, first.Stop())
			require.NoError(t, second.Stop())
			require.Equal(t, test.warnings, strings.Count(log.String(), "different schema IDs"), name)
		})
	}
}

func TestAMisreadOfFramedJSONIsReported(t *testing.T) {
	type payment struct{ AmountCents int64 }
	for document, want := range map[string]int{`{"amount_cents":5}`: 0, `{"total":5}`: 2} {
		job := stream.NewJob("j", stream.Config{})
		codec := registry.JSON[payment](registry.ForTests())
		events := stream.ByRecordKey(stream.From(job, "events", stream.Source[payment]{Codec: codec}))
		stream.Lookup("both", events, stream.FromTable(job, "rows", stream.TableTopic[string, payment]{Codec: codec})).To("out", nil, nil)

		d := must(stream.NewTestDriver(job))
		for _, topic := range []string{"rows", "events"} {
			require.NoError(t, d.SendRecords(&kgo.Record{Topic: topic, Key: []byte("k"), Value: frame(0, document)}))
		}
		require.Len(t, d.Misreads(), want)
		for _, misread := range d.Misreads() {
			require.Contains(t, misread.Problem, "`json:\"total\"`")
		}
	}
}

func TestKeysAreWrittenWithTheCodecThatReadThem(t *testing.T) {
	reg := newServer().connect()
	key := avro.Codec[string](reg, `"string"`, registry.Register())
	job := stream.NewJob("j", stream.Config{})
	table := stream.FromTable(job, "table", stream.TableTopic[string, int]{KeyCodec: key})
	events := stream.ByDecodedKey(stream.From(job, "in", stream.Source[int]{}), key)
	same := func(k string, _ int) (string, bool) { return k, true }
	found := stream.Map(stream.Lookup("lookup", events, table), func(stream.Pair[int, int]) int { return 1 })

	table.To("copy", nil)
	stream.Map(table.Rows(), func(stream.Row[string, int]) int { return 1 }).To("rows", nil, nil)
	stream.JoinTables("join", table, table, same, func(n int, _ *int) (int, bool) { return n, true }).To("join", nil)
	stream.Latest("latest", events, nil).To("latest", nil)
	stream.Latest("again", stream.ByRecordKey(found), nil).To("again", nil)
	found.To("lookup", nil, nil)
	found.To("fallback", nil, func(int) []byte { return nil })

	found.ToWith("text", stream.Output[int]{TextKey: true})
	found.To("own", nil, func(int) []byte { return []byte("tea") })
	stream.Regroup("group", table, same, func(sum, n, sign int) int { return sum + sign*n }).To("group", nil)

	d := must(stream.NewTestDriver(job))
	for _, topic := range []string{"table", "in"} {
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: topic, Key: frame(laterKeyID, "\x06tea"), Value: []byte("1")}))
	}
	for _, topic := range []string{"copy", "rows", "join", "latest", "again", "lookup", "fallback"} {
		want, err := avro.Codec[string](reg, `"string"`, registry.Subject(topic+"-key")).Encode("tea")
		require.NoError(t, err)
		require.Equal(t, want, must(stream.Results[int](d, topic))[0].Key, topic)
	}
	for _, topic := range []string{"text", "own", "group"} {
		require.Equal(t, "tea", string(must(stream.Results[int](d, topic))[0].Key), topic)
	}
}

func TestAForwardedRecordRegistersNothing(t *testing.T) {
	s := newServer()
	codec := avro.Codec[Order](s.connect(), orderSchema, registry.Register())
	job := stream.NewJob("j", stream.Config{})
	orders := stream.From(job, "orders", stream.Source[Order]{Codec: codec})
	orders.ToWith("forwarded", stream.Output[Order]{Verbatim: true})
	orders.To("encoded", codec, nil)

	d := must(stream.NewTestDriver(job))
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "orders", Value: frame(notedID, "\x06tea\x04\x02x")}))
	require.False(t, s.SubjectExists("forwarded-value"))
	require.True(t, s.SubjectExists("encoded-value"))
}

func TestAMessageWithoutACodecIsToldItsCodec(t *testing.T) {
	job := stream.NewJob("j", stream.Config{})
	prices := stream.Map(stream.From(job, "in", stream.Source[int64]{}), wrapperspb.Int64)
	stream.Latest("last", stream.ByRecordKey(prices), nil).To("out", nil)
	require.Regexp(t, `protobuf.Codec\[\*wrapperspb.Int64Value\].*Stream.WithCodec`, errorOf(job.Describe()))
}

func TestAKeyThatItsSchemaIDHasMovedIsExplained(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		s := newServer()
		var prices []*kgo.Record
		for id := 10; id < 18; id++ {
			s.SeedSchema("keys", id, id, sr.Schema{Schema: fmt.Sprintf(`{"type":"string","doc":"%d"}`, id)})
			prices = append(prices, &kgo.Record{Key: frame(uint32(id), "\x06tea"), Value: frame(priceID, "\x02\x02\x08\x01")})
		}
		c.CreateTable("prices", prices...)
		c.CreateTable("orders")
		c.CreateTable("cents")
		require.ErrorContains(t, start(c, pricing(s.connect(), stream.Config{})).Wait(), "its encoding or schema ID")
	})
}
