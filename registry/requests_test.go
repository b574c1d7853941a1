package registry_test

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/protobuf"
)

// refuseListing returns an answer of a proxy that has no list of all schemas.
func refuseListing(status int) func(http.ResponseWriter, *http.Request) bool {
	return func(w http.ResponseWriter, r *http.Request) bool {
		return r.URL.Path == "/schemas" && respond(w, status, "no")
	}
}

// ignoreListingParameters answers like Karapace, whose list has no prefix and no pages.
func ignoreListingParameters(_ http.ResponseWriter, r *http.Request) bool {
	if r.URL.Path == "/schemas" {
		r.URL.RawQuery = ""
	}
	return false
}

func TestUnknownIDsCostFewRequestsAndHideNoValidOne(t *testing.T) {
	const records, farID, largeID = 1000, 1 << 30, 1 << 26
	for name, test := range map[string]struct {
		firstID uint32
		answer  func(http.ResponseWriter, *http.Request) bool
		isQuick bool
	}{
		"far above the registry's":  {farID, nil, true},
		"a list without parameters": {farID, ignoreListingParameters, true},
		"near the registry's":       {1000, nil, false},
		"a denied list":             {farID, refuseListing(403), false},
		"a page instead of a list":  {farID, refuseListing(200), false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newProxy()
				p.answer = test.answer
				p.SeedSchema("imported", 1, largeID, sr.Schema{Schema: `"int"`})
				codec := avro.Codec[int64](p.connect(), `"long"`)

				began := time.Now()
				for i := range uint32(records) {
					require.Equal(t, "bad record", effectOf(errorOf(codec.Decode(frame(test.firstID+i, "\x02"), 1))))
				}
				elapsed := time.Since(began)
				require.LessOrEqual(t, float64(p.seen.Load()), 25*(elapsed.Seconds()+1))
				require.Equal(t, test.isQuick, elapsed < time.Second)

				p.SeedSchema("imported", 2, largeID+1, sr.Schema{Schema: `{"type":"int","doc":"new"}`})
				for _, id := range []uint32{largeID + 1, largeID, longID} {
					require.NoError(t, errorOf(codec.Decode(frame(id, "\x02"), 1)))
				}
			})
		})
	}
}

func TestConcurrentLookUpsAreShared(t *testing.T) {
	for name, test := range map[string]struct {
		call     func(flow.Codec[int64]) error
		failure  int32
		effect   string
		requests int
	}{
		"read":       {func(c flow.Codec[int64]) error { return errorOf(c.Decode(frame(longID, "\x02"), 1)) }, 0, "succeeds", 1},
		"unknown ID": {func(c flow.Codec[int64]) error { return errorOf(c.Decode(frame(77, "\x02"), 1)) }, 0, "bad record", 2},
		"outage":     {func(c flow.Codec[int64]) error { return errorOf(c.Decode(frame(longID, "\x02"), 1)) }, hangs, "waits", 1},
		"write":      {func(c flow.Codec[int64]) error { return errorOf(c.Encode(1)) }, 0, "succeeds", 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := newProxy()
			p.latency = 20 * time.Millisecond
			p.failure.Store(test.failure)
			reg := p.connect()

			var calls sync.WaitGroup
			for range 3 {
				codec := avro.Codec[int64](reg, `"long"`, registry.Subject("cents-value"))
				for range 10 {
					calls.Go(func() { assert.Equal(t, test.effect, effectOf(test.call(codec)), name) })
				}
			}
			calls.Wait()
			require.EqualValues(t, test.requests, p.seen.Load(), name)
		})
	}
}

func TestALookUpInAnotherBubbleBlocksNobody(t *testing.T) {
	p := newProxy()
	arrived, release := make(chan struct{}), make(chan struct{})
	p.answer = func(http.ResponseWriter, *http.Request) bool {
		if p.seen.Load() == 1 {
			close(arrived)
			<-release
		}
		return false
	}
	codec := avro.Codec[int64](p.connect(), `"long"`)
	decode := func(t *testing.T) { assert.NoError(t, errorOf(codec.Decode(frame(longID, "\x02"), 1))) }

	var first sync.WaitGroup
	first.Go(func() { decode(t) })
	<-arrived
	synctest.Test(t, decode)
	close(release)
	first.Wait()
}

// history is a format's way to have versions of a subject that fit a codec, and others that do not.
type history struct {
	schemaType   sr.SchemaType
	fits, misfit string // with a verb for a number that makes each text unique
	codec        func(*registry.Registry, registry.Option) flow.Codec[int64]
}

var histories = []history{
	{sr.TypeAvro, `{"type":"long","doc":"%d"}`, `{"type":"string","doc":"%d"}`,
		func(reg *registry.Registry, o registry.Option) flow.Codec[int64] {
			return avro.Codec[int64](reg, `"long"`, o)
		}},
	{sr.TypeJSON, `{"type":"integer","title":"%d"}`, `{"type":"string","title":"%d"}`,
		func(reg *registry.Registry, o registry.Option) flow.Codec[int64] { return registry.JSON[int64](reg, o) }},
	{sr.TypeProtobuf, priceSchema + " message M%d {}", `syntax = "proto3"; message M%d {}`,
		func(reg *registry.Registry, o registry.Option) flow.Codec[int64] {
			return protobuf.Key(reg, (*Price).GetValue, wrapperspb.Int64, o)
		}},
}

func TestAStartNeedsFewRequestsAndChoosesTheSameVersion(t *testing.T) {
	const versions, firstID = 60, 100
	smallPages := func(_ http.ResponseWriter, r *http.Request) bool {
		r.URL.RawQuery = strings.Replace(r.URL.RawQuery, "limit=1000", "limit=40", 1)
		return false
	}
	for name, test := range map[string]struct {
		context string
		answer  func(http.ResponseWriter, *http.Request) bool
		limit   int32
	}{
		"a list":                    {"", nil, 6},
		"a client's context":        {".eu", nil, 6},
		"small pages":               {"", smallPages, 7},
		"a list without parameters": {"", ignoreListingParameters, 7},
		"no list":                   {"", refuseListing(404), versions},
		"a denied list":             {"", refuseListing(403), versions},
		"a failing list":            {"", refuseListing(500), versions},
	} {
		for _, h := range histories {
			// Versions 20, 30 and 40 fit, and the first and the last of those are soft-deleted.
			for subject, want := range map[string]uint32{"s-key": 20, "s-value": 30} {
				p := newProxy()
				p.answer = test.answer
				qualified := subject
				if test.context != "" {
					qualified = ":" + test.context + ":" + subject
				}
				for v := 1; v <= versions; v++ {
					text := h.misfit
					if v == 20 || v == 30 || v == 40 {
						text = h.fits
					}
					p.SeedSchema(qualified, v, firstID+v, sr.Schema{Type: h.schemaType, Schema: fmt.Sprintf(text, v)})
				}
				p.SeedSchema(qualified+"2", 10, 99, sr.Schema{Type: h.schemaType, Schema: fmt.Sprintf(h.fits, 0)})
				p.delete("/subjects/" + qualified + "/versions/20")
				p.delete("/subjects/" + qualified + "/versions/40")

				data := must(h.codec(p.connect(sr.DefaultSchemaContext(test.context)), registry.Subject(subject)).Encode(1))
				require.Equal(t, frame(firstID+want, ""), data[:5], "%s, %v, %s", name, h.schemaType, subject)
				require.LessOrEqual(t, p.seen.Load(), test.limit, "%s, %v, %s", name, h.schemaType, subject)
			}
		}
	}
}

func TestTheReferencesOfManyVersionsNeedFewRequests(t *testing.T) {
	const cart = `{"type":"record","name":"Cart","fields":[{"name":"Order","type":`
	p := newProxy()
	for v := 1; v <= 50; v++ {
		order := orderSchema
		if v > 1 {
			order = fmt.Sprintf(`%s,{"name":"f%d","type":"long"}]}`, orderFields, v)
		}
		p.SeedSchema("order", v, 100+v, sr.Schema{Schema: order})
		p.SeedSchema("carts", v, 200+v, sr.Schema{Schema: cart + `"Order"}]}`, References: []sr.SchemaReference{{Name: "Order", Subject: "order", Version: v}}})
	}

	type value struct{ Order Order }
	data := must(avro.Codec[value](p.connect(), cart+orderSchema+`}]}`, registry.Subject("carts")).Encode(value{}))
	require.Equal(t, frame(201, ""), data[:5])
	require.LessOrEqual(t, p.seen.Load(), int32(10))
}

func TestASlowListOfSchemasIsGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newProxy()
		var pages atomic.Int32
		p.answer = func(w http.ResponseWriter, r *http.Request) bool {
			if r.URL.Path != "/schemas" {
				return false
			}
			select {
			case <-time.After(2 * time.Second):
				return respond(w, http.StatusOK, fmt.Sprintf(`[{"subject":"s","version":%d,"id":1}]`, pages.Add(1)))
			case <-r.Context().Done():
				return respond(w, http.StatusGatewayTimeout, "")
			}
		}
		codec := avro.Codec[int64](p.connect(), `"long"`)

		began := time.Now()
		for i := range uint32(30) {
			require.Error(t, errorOf(codec.Decode(frame(1<<30+i, "\x02"), 1)))
		}
		require.Less(t, time.Since(began), 10*time.Second)
	})
}
