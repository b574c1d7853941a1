package postgres_test

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/postgres"
)

// pipeline is a fixture for sinks that emit each event, and relays that publish the outputs.
type pipeline struct {
	*fixture          // the sinks' group
	relays   *fixture // the relays' group
	output   string

	events   map[string][]string // the values that were produced, by their partition's number, which is the key of their outputs
	enqueued []string            // the values that were passed to Enqueue, with the key "enqueued"
}

func newPipeline(t *testing.T, url string, partitions int32) *pipeline {
	t.Helper()
	f := newFixture(t, url, partitions)
	f.exec(createApplied)
	relays := *f
	relays.Env = kit.NewEnv(t, f.Backend, 1)
	relays.Ctx = f.Ctx
	p := &pipeline{fixture: f, relays: &relays, output: f.Input + "-out", events: make(map[string][]string)}
	f.CreateTopic(p.output, 1, nil)
	return p
}

// withHost returns a database's URL with another host, or a list of hosts.
func withHost(t testing.TB, databaseURL, host string) string {
	t.Helper()
	u, err := url.Parse(databaseURL)
	require.NoError(t, err)
	u.Host = host
	return u.String()
}

// withParameter returns a database's URL with one more parameter.
func withParameter(t testing.TB, databaseURL, name, value string) string {
	t.Helper()
	u, err := url.Parse(databaseURL)
	require.NoError(t, err)
	query := u.Query()
	query.Set(name, value)
	u.RawQuery = query.Encode()
	return u.String()
}

// useDatabase redirects the test's own statements, and the members that are created later.
func (p *pipeline) useDatabase(url string) {
	p.url, p.db = url, newPool(p, url)
	p.relays.url, p.relays.db = p.url, p.db
}

// runSink starts a sink. It has a topic for dead letters, so that an error that is blamed on an event shows in the outputs.
func (p *pipeline) runSink(m *member) *member {
	return m.startSink(postgres.Sink{DeadLetters: p.output, Apply: p.applyAndEmit})
}

func (p *pipeline) applyAndEmit(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
	for _, e := range events {
		tx.Emit(e, &kgo.Record{Topic: p.output, Key: fmt.Append(nil, e.Partition), Value: e.Value})
	}
	return applyEvents(ctx, tx, events)
}

func (p *pipeline) runRelay(m *member) *member {
	return m.start((&postgres.Relay{Pool: m.pool, PollInterval: 200 * time.Millisecond}).Run)
}

// produce adds two events to each partition.
func (p *pipeline) produce() {
	p.Helper()
	for partition := range p.Partitions {
		key := fmt.Sprint(partition)
		values := []string{fmt.Sprint(key, "/", len(p.events[key])), fmt.Sprint(key, "/", len(p.events[key])+1)}
		p.Produce(partition, values...)
		p.events[key] = append(p.events[key], values...)
	}
}

// enqueue commits one record to the outbox.
func (p *pipeline) enqueue() {
	p.Helper()
	value := fmt.Sprint("enqueued/", len(p.enqueued))
	require.NoError(p, pgx.BeginFunc(p.Ctx, p.db, func(tx pgx.Tx) error {
		return postgres.Enqueue(p.Ctx, tx, &kgo.Record{Topic: p.output, Key: []byte("enqueued"), Value: []byte(value),
			Headers: []kgo.RecordHeader{{Key: "binary", Value: []byte{0, '\\', 0xff}}}, Timestamp: time.Now()})
	}))
	p.enqueued = append(p.enqueued, value)
}

// outputs returns the values that have been published, by key.
func (p *pipeline) outputs() map[string][]string {
	return logcheck.ValuesByKey(p.Read(p.output, 0))
}

// awaitTable waits until the sink has applied each event exactly once.
func (p *pipeline) awaitTable(sink *member) {
	p.Helper()
	var want []string
	for _, key := range slices.Sorted(maps.Keys(p.events)) {
		want = append(want, p.events[key]...)
	}
	sink.awaitApplied(want...)
}

// awaitExact waits until the table is complete and the outbox is empty, and then compares the outputs.
func (p *pipeline) awaitExact(sink, relay *member) {
	p.Helper()
	p.awaitTable(sink)
	p.eventually("the outbox is empty", func() bool {
		relay.running()
		return queryOne[int](p.fixture, `SELECT count(*) FROM persistence.outbox WHERE error IS DISTINCT FROM 'lost'`) == 0
	})
	want := maps.Clone(p.events)
	if len(p.enqueued) > 0 {
		want["enqueued"] = p.enqueued
	}
	require.Equal(p, want, p.outputs())
}
