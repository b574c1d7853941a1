package registry_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

// proxy stands before a server. It delays each request, and can answer in the server's place.
type proxy struct {
	*server
	latency time.Duration
	seen    atomic.Int32
	// answer returns false to pass a request on.
	answer func(http.ResponseWriter, *http.Request) bool
}

func newProxy() *proxy { return &proxy{server: newServer()} }

func (p *proxy) RoundTrip(request *http.Request) (*http.Response, error) {
	p.seen.Add(1)
	time.Sleep(p.latency)

	response := httptest.NewRecorder()
	if p.answer != nil && p.answer(response, request) {
		return response.Result(), nil
	}
	return p.server.RoundTrip(request)
}

func (p *proxy) connect(options ...sr.ClientOpt) *registry.Registry {
	defaults := []sr.ClientOpt{sr.URLs("http://registry.invalid"), sr.HTTPClient(&http.Client{Transport: p})}
	return registry.New(must(sr.NewClient(append(defaults, options...)...)))
}

func respond(w http.ResponseWriter, status int, body string) bool {
	w.WriteHeader(status)
	fmt.Fprint(w, body)
	return true
}

// hide makes the proxy deny one ID as Karapace does, while the result is set.
func (p *proxy) hide(id int) *atomic.Bool {
	isHidden := new(atomic.Bool)
	isHidden.Store(true)
	p.answer = func(w http.ResponseWriter, r *http.Request) bool {
		return isHidden.Load() && r.URL.Path == fmt.Sprint("/schemas/ids/", id) && respond(w, 404, `{"error_code":40403}`)
	}
	return isHidden
}

func effectOf(err error) string {
	switch {
	case err == nil:
		return "succeeds"
	case errors.Is(err, persistence.ErrTransient):
		return "waits"
	case errors.Is(err, registry.ErrSetup):
		return "stops"
	}
	return "bad record"
}

// The codes are those of Confluent's Errors.java and Karapace's SchemaErrorCodes, and the statuses of proxies.
func TestTheEffectOfEachAnswer(t *testing.T) {
	code := func(n int) string { return fmt.Sprintf(`{"error_code":%d,"message":"refused"}`, n) }
	for _, test := range []struct {
		status      int
		body        string
		read, write string
		advice      string // in the error of a write
	}{
		{200, "<html>Sign in</html>", "waits", "waits", "proxy"},
		{200, `{"login":"required"}`, "waits", "waits", "proxy"},
		{200, code(40403), "waits", "waits", "proxy"},
		{200, "null", "waits", "waits", "proxy"},
		{204, "", "waits", "waits", "proxy"},
		{302, "/login", "waits", "waits", "proxy"},
		{307, "/again", "waits", "waits", "redirects"},
		{304, "", "stops", "stops", "URL"},
		{400, code(400), "stops", "stops", "URL"},
		{401, `{"message":"Unauthorized"}`, "stops", "stops", "credentials"},
		{401, code(40101), "stops", "stops", "credentials"},
		{403, `{"message":"Forbidden"}`, "stops", "stops", "permissions"},
		{403, code(40301), "stops", "stops", "permissions"},
		{403, code(40403), "stops", "stops", "permissions"},
		{404, "<html>Not found</html>", "stops", "stops", "URL"},
		{404, code(404), "stops", "stops", "URL"},
		{404, code(40401), "bad record", "stops", "permission"},
		{404, code(40402), "bad record", "stops", "permission"},
		{404, code(40403), "bad record", "stops", "permission"},
		{405, code(405), "stops", "stops", "URL"},
		{407, "", "stops", "stops", "credentials"},
		{408, "", "waits", "waits", "408"},
		{409, code(409), "stops", "stops", "compatibility"},
		{409, code(40901), "stops", "stops", "compatibility"},
		{415, code(415), "stops", "stops", "URL"},
		{422, code(42201), "stops", "stops", "correct the schema"},
		{422, code(42205), "stops", "stops", "mode"},
		{422, code(44302), "stops", "stops", "correct the schema"},
		{429, code(42901), "waits", "waits", "429"},
		{500, code(50001), "waits", "waits", "500"},
		{500, code(50002), "waits", "waits", "500"},
		{500, code(50003), "waits", "waits", "500"},
		{500, code(50004), "waits", "waits", "500"},
		{500, code(40403), "waits", "waits", "500"},
		{502, "<html>Bad gateway</html>", "waits", "waits", "502"},
		{503, "", "waits", "waits", "503"},
		{504, "", "waits", "waits", "504"},
	} {
		check := func(t *testing.T) {
			p := newProxy()
			p.answer = func(w http.ResponseWriter, r *http.Request) bool {
				if r.URL.Path == "/login" {
					return respond(w, 200, "<html>Sign in</html>")
				}
				if strings.HasPrefix(test.body, "/") {
					w.Header().Set("Location", test.body)
				}
				return respond(w, test.status, test.body)
			}

			subject := registry.Subject("cents-value")
			codec := avro.Codec[int64](p.connect(), `"long"`, subject)
			require.Equal(t, test.read, effectOf(errorOf(codec.Decode(frame(longID, "\x02"), 1))))
			registering := avro.Codec[int64](p.connect(), `"long"`, subject, registry.Register(), registry.Schema(`"long"`))
			for _, err := range []error{errorOf(codec.Encode(1)), errorOf(registering.Encode(1))} {
				require.Equal(t, test.write, effectOf(err), err)
				require.ErrorContains(t, err, test.advice)
			}

			p.answer = nil
			time.Sleep(time.Second) // an unknown ID is remembered for that long
			require.NoError(t, errorOf(codec.Decode(must(codec.Encode(1)), 1)))
		}
		t.Run(fmt.Sprint(test.status, test.body), func(t *testing.T) { synctest.Test(t, check) })
	}
}

func TestASchemaOfAnotherFormatBlocksNothing(t *testing.T) {
	p := newProxy()
	p.answer = func(w http.ResponseWriter, _ *http.Request) bool {
		return respond(w, 200, `{"schemaType":"XSD","schema":"<schema/>"}`)
	}
	err := errorOf(avro.Codec[int64](p.connect(), `"long"`).Decode(frame(9, "\x02"), 1))
	require.Equal(t, "bad record", effectOf(err))
	require.ErrorContains(t, err, "it is XSD")
}

const hiddenID = 9

func newHidingProxy() (*proxy, *atomic.Bool) {
	p := newProxy()
	p.SeedSchema("hidden", 1, hiddenID, sr.Schema{Schema: `"int"`})
	return p, p.hide(hiddenID)
}

func TestAnUnknownIDDeletesNoRowOfATable(t *testing.T) {
	p, _ := newHidingProxy()
	for name, read := range map[string]func(stream.Table[string, int64]){
		"a step without state": func(rows stream.Table[string, int64]) { rows.To("out", flow.JSON[int64](1)) },
		"a step with state": func(rows stream.Table[string, int64]) {
			stream.Regroup("sum", rows, func(string, int64) (string, bool) { return "k", true },
				func(sum, n int64, sign int) int64 { return sum + int64(sign)*n }).To("out", flow.JSON[int64](1))
		},
	} {
		for _, deadLetters := range []bool{true, false} {
			job := stream.NewJob("j", stream.Config{DeadLetters: deadLetters})
			read(stream.FromTable(job, "in", stream.TableTopic[string, int64]{Codec: avro.Codec[int64](p.connect(), `"long"`)}))
			d := must(stream.NewTestDriver(job))
			require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("k"), Value: frame(longID, "\x02")}))

			err := d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("k"), Value: frame(hiddenID, "\x04")})
			if !deadLetters {
				require.ErrorContains(t, err, "keep its row")
				require.NotContains(t, err.Error(), "change the type")
				continue
			}
			require.NoError(t, err)
			require.Equal(t, []stream.Row[string, int64]{{Key: "k", Value: new(int64(1))}}, must(stream.ResultRows[string, int64](d, "out")), name)
			require.Len(t, d.DeadLetters(), 1, name)
		}
	}
}

func runView(c *persistencetest.Cluster, run func(context.Context, ...kgo.Opt) error) *persistencetest.Member {
	return c.Start(func(ctx context.Context, _ ...persistence.Option) error { return run(ctx, c.Kafka()...) })
}

func skippingView(reg *registry.Registry) flow.ViewConfig[int64] {
	return flow.ViewConfig[int64]{Topic: "rows", Codec: avro.Codec[int64](reg, `"long"`), Undecodable: func(string, error) error { return nil }}
}

func TestAnUnknownIDDeletesNoRowOfAView(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		p, isHidden := newHidingProxy()
		c.CreateTable("rows",
			&kgo.Record{Key: []byte("k"), Value: frame(longID, "\x02")},
			&kgo.Record{Key: []byte("k"), Value: frame(hiddenID, "\x04")},
			&kgo.Record{Key: []byte("later"), Value: frame(longID, "\x06")},
			&kgo.Record{Key: []byte("junk"), Value: []byte("\x00unframed")})
		config := skippingView(p.connect())
		inMemory, stored := must(flow.NewView(config)), must(flow.NewStoredView(config, store.Memory(1<<20)))
		runView(c, inMemory.Run)
		runView(c, stored.Run)
		require.NoError(t, inMemory.Ready(context.Background()))
		require.NoError(t, stored.Ready(context.Background()))

		row, _ := inMemory.Get("k")
		require.EqualValues(t, 1, row)
		require.Equal(t, 2, inMemory.Status().Undecodable)
		_, _, err := stored.Get(context.Background(), "k")
		require.ErrorIs(t, err, persistence.ErrTransient)
		_, found, err := stored.Get(context.Background(), "junk")
		require.NoError(t, err)
		require.False(t, found)

		var visited []string
		err = stored.Range(context.Background(), func(key string, _ int64) bool {
			visited = append(visited, key)
			return true
		})
		require.ErrorIs(t, err, persistence.ErrTransient)
		require.Equal(t, []string{"later"}, visited)

		isHidden.Store(false)
		c.Eventually("the stored view has the row again", func() bool {
			row, _, _ := stored.Get(context.Background(), "k")
			return row == 2
		})
	})
}

func TestAViewDoesNotStartIfAllItsRowsAreHidden(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		p, _ := newHidingProxy()
		var rows []*kgo.Record
		for i := range 30 {
			rows = append(rows, &kgo.Record{Key: fmt.Append(nil, i), Value: frame(hiddenID, "\x02")})
		}
		c.CreateTable("rows", rows...)

		view := must(flow.NewView(skippingView(p.connect())))
		member := runView(c, view.Run)
		require.Error(t, view.Ready(context.Background()))
		require.ErrorContains(t, member.Wait(), "permission")
	})
}

func TestAViewSkipsManyUnknownIDsAndReadsThemWhenTheyReturn(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		rows := []*kgo.Record{{Key: []byte("0"), Value: frame(longID, "\x02")}}
		for i := range 30 {
			rows = append(rows, &kgo.Record{Key: fmt.Append(nil, i), Value: frame(hiddenID, "\x04")})
		}
		rows = append(rows, &kgo.Record{Key: []byte("1")}, &kgo.Record{Key: []byte("readable"), Value: frame(longID, "\x02")})
		c.CreateTable("rows", rows...)

		p, isHidden := newHidingProxy()
		view := must(flow.NewView(skippingView(p.connect())))
		runView(c, view.Run)
		require.NoError(t, view.Ready(context.Background()))
		require.Equal(t, 2, view.Len())

		isHidden.Store(false)
		c.Eventually("the view has all rows but the deleted one", func() bool { return view.Len() == 30 })
		row, _ := view.Get("0")
		require.EqualValues(t, 2, row)
		require.Zero(t, view.Status().Undecodable)
	})
}

type lockedLog struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *lockedLog) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

func TestManyUnknownIDsAreReportedWithTheirCauses(t *testing.T) {
	for name, period := range map[string]int{"all records": 1, "one record in four": 4} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				p, _ := newHidingProxy()
				var records []*kgo.Record
				for i := range 30 * period {
					record := &kgo.Record{Key: fmt.Append(nil, i), Value: frame(longID, "\x02")}
					if i%period == 0 {
						record.Value = frame(hiddenID, "\x02")
					}
					records = append(records, record)
				}
				c.CreateTable("in", records...)
				c.CreateTopic("out")

				job := stream.NewJob("j", stream.Config{DeadLetters: true})
				stream.From(job, "in", stream.Source[int64]{Codec: avro.Codec[int64](p.connect(), `"long"`)}).ToWith("out", stream.Output[int64]{Verbatim: true})
				var log lockedLog
				member := must(job.NewMember(persistence.Kafka(c.Kafka()...), persistence.Logger(slog.New(slog.NewTextHandler(&log, nil)))))
				running := c.Start(func(ctx context.Context, _ ...persistence.Option) error { return member.Run(ctx) })
				failing := func() *persistence.FailingInfo {
					for _, step := range member.Health().Steps {
						for _, partition := range step.Health.Partitions {
							return partition.Failing
						}
					}
					return nil
				}

				c.Eventually("Health has all failures", func() bool { return failing() != nil && failing().Failures == 30 })
				require.Regexp(t, "permission.*header", failing().Err)
				if period > 1 {
					time.Sleep(6 * time.Minute) // without another unknown ID
					require.Nil(t, failing())
				}
				require.NoError(t, running.Stop())
				require.Regexp(t, "failures=20.*permission.*header", log.text.String())
			})
		})
	}
}
