// Package status serves a web page with the status of one member of a job or service:
//
//	http.Handle("GET /status", status.Job(member))
//
// The page shows a diagram of the sources, steps and outputs, and each step's events per second and backfill
// progress. For each of this member's partitions, it shows the stage, lag, watermark or tick time, and
// standbys, and the reason for any wait. The page reloads itself every 5 seconds. It is read-only, uses no
// JavaScript, loads no other resources, and can be served at any path.
//
// A rate is the mean over the last 10 seconds, and counts the input events that this member has processed. It
// includes events that are processed again, for example after a crash. A [persistence.Handler] that never calls
// Done, such as the PostgreSQL sink, counts an event when it polls the event. The PostgreSQL relay has no input
// events, so its rate is 0.
//
// The handler does not authenticate viewers. The page reveals offsets, event times, and the names of steps,
// groups, topics and misread fields. For an error, it shows only the kind and never the message, which could
// contain a key, a value or an address.
//
// The page cannot be embedded in a frame. The number of standbys is not available during a rebalance, or with
// the KIP-848 group protocol.
package status

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"html/template"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
)

// Job returns a handler that serves the status page for a member of a job. The handler is safe for concurrent
// use, even before the member starts and after it stops. It accepts GET and HEAD, and responds with status
// 200 even if the member is not ready, so do not use it as a readiness probe.
//
// A request waits at most half a second for the brokers. Regardless of the number of viewers, each step has
// at most one broker lookup in flight, and the result is cached for two seconds. The handler sends no
// requests while nobody is viewing the page.
func Job(member *stream.Member) http.Handler {
	var modules []*persistence.Module
	var lookups []*lookup
	for _, s := range sealed.Open(member).Steps() {
		modules = append(modules, s.Module)
		lookups = append(lookups, newLookup(s.Module))
	}
	return handler(func(ctx context.Context) snapshot {
		fetched := awaitAll(ctx, lookups...)
		return snapshot{at: time.Now(), job: sealed.Open(member).Description(), health: member.Health(), brokerData: fetched, rates: ratesOf(modules...)}
	})
}

// Module is like [Job], but for a single module. The page shows the module as one step, named after its
// consumer group. The diagram shows no outputs, because a module does not know them.
func Module(module *persistence.Module) http.Handler {
	lookup, group := newLookup(module), groupOf(module)
	return handler(func(ctx context.Context) snapshot {
		fetched := awaitAll(ctx, lookup)
		step := definition.Step{Name: group, Kind: kindModule, Group: group}
		for _, topic := range slices.Sorted(slices.Values(sealed.Open(module).Client().GetConsumeTopics())) {
			step.Inputs = append(step.Inputs, definition.Input{Topic: topic})
		}
		return snapshot{at: time.Now(), job: definition.Description{Job: group, Steps: []definition.Step{step}},
			health: stream.Health{Steps: []stream.StepHealth{{Step: group, Health: module.Health()}}}, brokerData: fetched, rates: ratesOf(module)}
	})
}

// kindModule is the kind of the step that stands for a single module.
const kindModule = "module"

func groupOf(module *persistence.Module) string {
	group, _ := sealed.Open(module).Client().OptValue(kgo.ConsumerGroup).(string)
	return group
}

func ratesOf(modules ...*persistence.Module) (rates []float64) {
	for _, module := range modules {
		rates = append(rates, sealed.Open(module).Throughput().PerSecond())
	}
	return rates
}

// snapshot is everything that a page shows. Its steps, their health, brokerData and rates are in the same order.
type snapshot struct {
	at         time.Time
	job        definition.Description
	health     stream.Health
	brokerData []brokerData
	rates      []float64
}

var (
	//go:embed page.html
	pageSource string
	//go:embed page.css
	style string

	pageTemplate = sync.OnceValue(func() *template.Template {
		functions := template.FuncMap{"style": func() template.CSS { return template.CSS(style) }}
		return template.Must(template.New("page").Funcs(functions).Parse(pageSource))
	})

	// The only image is an empty icon, which keeps browsers from requesting one.
	securityPolicy = sync.OnceValue(func() string {
		hash := sha256.Sum256([]byte(style))
		return "default-src 'none'; style-src 'sha256-" + base64.StdEncoding.EncodeToString(hash[:]) +
			"'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
	})
)

// handler serves the page for the snapshot that it returns.
type handler func(context.Context) snapshot

func (observe handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	header := w.Header()
	header.Set("Content-Security-Policy", securityPolicy())
	header.Set("X-Content-Type-Options", "nosniff")
	header.Set("Cache-Control", "no-store")
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		header.Set("Allow", "GET, HEAD")
		http.Error(w, "the status page is read-only; use GET or HEAD", http.StatusMethodNotAllowed)
		return
	}
	var body bytes.Buffer
	if err := pageTemplate().Execute(&body, newPage(observe(r.Context()))); err != nil {
		http.Error(w, "rendering the status page: "+err.Error(), http.StatusInternalServerError)
		return
	}
	header.Set("Content-Type", "text/html; charset=utf-8")
	header.Set("Content-Length", strconv.Itoa(body.Len()))
	if r.Method == http.MethodGet {
		_, _ = body.WriteTo(w) // it fails only if the viewer has left
	}
}
