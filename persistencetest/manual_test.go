package persistencetest_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// Check must accept the patterns of the pages in docs/flows.

func countPerMinute() (*flow.Flow[window.State], error) {
	const size, grace = time.Minute, time.Minute
	spec, err := window.Count(window.Tumbling(size, grace), window.Final,
		func(r window.Result[int64]) (*kgo.Record, error) {
			return &kgo.Record{Topic: "counts", Value: fmt.Appendf(nil, "%s %d", r.Start.Format(time.RFC3339), r.Value)}, nil
		})
	if err != nil {
		return nil, err
	}
	spec.IdleTimeout = 5 * time.Minute // closes the windows of a quiet partition
	spec.LateTopic = "late-events"     // keeps the events that miss their window
	return flow.New(spec)
}

type customer struct {
	Profile string
	Orders  int
}

func orders() (*flow.Flow[customer], error) {
	type key = *flow.Key[customer]
	return flow.New(flow.Spec[customer]{
		Codec: flow.JSON[customer](1),
		Folds: map[string]func(context.Context, key, *kgo.Record) error{
			"profiles": func(_ context.Context, k key, profile *kgo.Record) error {
				if profile.Value == nil { // tombstone
					k.Delete()
					return nil
				}
				k.State.Profile = string(profile.Value)
				return nil
			},
			"orders": func(_ context.Context, k key, order *kgo.Record) error {
				k.State.Orders++
				k.Emit(&kgo.Record{Topic: "parcels", Key: order.Key, Value: []byte(k.State.Profile)})
				return nil
			},
		},
	})
}

func TestFlowsMatchTheManual(t *testing.T) {
	source, err := os.ReadFile("manual_test.go")
	require.NoError(t, err)
	for _, page := range []string{"../docs/flows/windows.md", "../docs/flows/joins.md"} {
		text, err := os.ReadFile(page)
		require.NoError(t, err)
		code := regexp.MustCompile("(?s)```go\n(.*?)```").FindSubmatch(text)[1]
		require.True(t, strings.Contains(string(source), string(code)), "copy the first code block of %s into this file", page)
	}
}

type runner interface {
	Run(context.Context, *persistence.Module) error
}

// service returns a Run that builds a flow or a transform, and runs it on a new module.
func service[F runner](build func() (F, error), own ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := build()
		if err != nil {
			return err
		}
		module, err := persistence.New(slices.Concat(own, opts)...)
		if err != nil {
			return err
		}
		return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
	}
}

// jsonFlow runs spec with a JSON codec.
func jsonFlow[S any](spec flow.Spec[S]) persistencetest.Run {
	spec.Codec = flow.JSON[S](1)
	return service(func() (*flow.Flow[S], error) { return flow.New(spec) })
}

func transform(spec flow.Transform) persistencetest.Run {
	return service(func() (runner, error) { return flow.NewTransform(spec) })
}

// records parses events of the form "topic/key=value". A missing value is a tombstone.
func records(text string) (all []*kgo.Record) {
	for field := range strings.FieldsSeq(text) {
		topic, pair, _ := strings.Cut(field, "/")
		key, value, ok := strings.Cut(pair, "=")
		r := &kgo.Record{Topic: topic, Key: []byte(key)}
		if ok {
			r.Value = []byte(value)
		}
		all = append(all, r)
	}
	return all
}

// payments returns events for both partitions, 25 seconds apart except for a late one.
func payments() []*kgo.Record {
	all := records("pay/ann=1 pay/bob=2 pay/eve=3 pay/ann=4 pay/ann=1 pay/bob=6 pay/eve=7 pay/ann=8 pay/bob=2 pay/ann=10 pay/eve=11 pay/bob=12")
	start := time.Date(1999, 1, 1, 0, 0, 0, 0, time.UTC)
	for i, r := range all {
		r.Timestamp = start.Add(time.Duration(i) * 25 * time.Second)
	}
	all[7].Timestamp = start.Add(-time.Minute)
	return all
}

func amount(e *kgo.Record) int {
	n, _ := strconv.Atoi(string(e.Value))
	return n
}

func receiver(e *kgo.Record) []byte { return []byte([]string{"ann", "bob", "eve"}[amount(e)%3]) }

// database is a fake of an external system.
type database struct {
	mu      sync.Mutex
	rows    map[string]string
	offsets map[string]int64
}

// attachTo makes Check compare the database's rows.
func (d *database) attachTo(s persistencetest.Service) persistencetest.Service {
	s.Setup = func(*persistencetest.Cluster) { d.rows, d.offsets = make(map[string]string), make(map[string]int64) }
	s.External = func() map[string]string {
		d.mu.Lock()
		defer d.mu.Unlock()
		return maps.Clone(d.rows)
	}
	return s
}

func (d *database) insertOnce(id string, row []byte) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, ok := d.rows[id]; !ok {
		d.rows[id] = string(row)
	}
	return nil
}

func (d *database) addUpTo(key string, offset int64, amount int) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if last, ok := d.offsets[key]; !ok || last < offset {
		total, _ := strconv.Atoi(d.rows[key])
		d.rows[key], d.offsets[key] = strconv.Itoa(total+amount), offset
	}
	return nil
}

func TestCheckAcceptsThePatternsOfTheManual(t *testing.T) {
	tier.Long(t)
	type (
		Service = persistencetest.Service
		key     = *flow.Key[int]
		folds   = map[string]func(context.Context, key, *kgo.Record) error
	)
	add := func(_ context.Context, k key, e *kgo.Record) error {
		k.State += amount(e)
		return nil
	}
	var sink, totals, mailer database
	for name, s := range map[string]Service{
		"windows": {Run: service(countPerMinute), Outputs: []string{"counts", "late-events"}, Rest: 6 * time.Minute},
		"state TTL": {Run: jsonFlow(flow.Spec[int]{Clock: flow.WatermarkClock, Fold: func(ctx context.Context, k key, e *kgo.Record) error {
			k.ExpireAt(k.Now().Add(80 * time.Second))
			return add(ctx, k, e)
		}})},
		"deduplication": {Outputs: []string{"unique"}, Rest: 6 * time.Minute, Run: jsonFlow(flow.Spec[[]string]{
			Fold: func(_ context.Context, k *flow.Key[[]string], e *kgo.Record) error {
				if id := string(e.Value); slices.Contains(k.State, id) {
					k.Skip()
				} else {
					k.State = append(k.State, id)
					k.SetTimer(id, k.Now().Add(5*time.Minute))
					k.Emit(&kgo.Record{Topic: "unique", Key: e.Key, Value: e.Value})
				}
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[[]string], id string) error {
				k.State = slices.DeleteFunc(k.State, func(seen string) bool { return seen == id })
				return nil
			}})},
		"dead letters": {Outputs: []string{"dead"}, Run: jsonFlow(flow.Spec[int]{Poison: flow.Retry(3, time.Second, flow.DeadLetters("dead")),
			Fold: func(ctx context.Context, k key, e *kgo.Record) error {
				if amount(e)%3 == 0 {
					return errors.New("invalid amount")
				}
				return add(ctx, k, e)
			}})},
		"command events": {Run: jsonFlow(flow.Spec[int]{Fold: func(_ context.Context, k key, e *kgo.Record) error {
			if n, ok := strings.CutPrefix(string(e.Value), "add "); ok {
				k.State += amount(kgo.StringRecord(n))
				return nil
			}
			k.State -= amount(e)
			k.Emit(&kgo.Record{Topic: e.Topic, Key: receiver(e), Value: fmt.Appendf(nil, "add %d", amount(e))})
			return nil
		}})},
		"idempotent sink": sink.attachTo(Service{Run: jsonFlow(flow.Spec[int]{Fold: func(_ context.Context, k key, e *kgo.Record) error {
			k.State++
			return sink.insertOnce(k.EventID(), e.Value)
		}})}),
		"offset stored with the result": totals.attachTo(Service{Run: jsonFlow(flow.Spec[int]{Fold: func(_ context.Context, k key, e *kgo.Record) error {
			k.State += amount(e)
			return totals.addUpTo(string(k.Key()), e.Offset, amount(e))
		}})}),
		"outbox": {Outputs: []string{"outbox"}, Run: jsonFlow(flow.Spec[int]{Fold: func(ctx context.Context, k key, e *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "outbox", Key: []byte(k.EventID()), Value: e.Value})
			return add(ctx, k, e)
		}})},
		"outbox relay": mailer.attachTo(Service{Stateless: true, Events: records("outbox/a=1 outbox/b=2 outbox/c=3 outbox/d=4 outbox/e=5 outbox/f=6"),
			Run: transform(flow.Transform{Poison: flow.Retry(10, time.Second, flow.Stop()), Each: func(_ context.Context, r *kgo.Record) ([]*kgo.Record, error) {
				return nil, mailer.insertOnce(string(r.Key), r.Value)
			}})}),
		"join": {Outputs: []string{"parcels"},
			Run: service(orders, persistence.Kafka(kgo.ConsumeTopics("orders", "profiles")), persistence.MergeTieOrder("profiles")),
			Events: records(`profiles/ann=Oslo orders/ann=tea profiles/bob=Rome orders/bob=tea profiles/ann=Bern orders/ann=jam
				orders/eve=tea profiles/bob orders/bob=jam profiles/eve=Riga orders/eve=jam orders/ann=pie`)},
		"rekeying in one service": {Inputs: []string{"pay", "by-customer"},
			Skip: []string{"duplicate delivery"}, // the manual says that Unchanged emits again after a rewind
			Run: jsonFlow(flow.Spec[int]{Folds: folds{"by-customer": add, "pay": func(_ context.Context, k key, e *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: "by-customer", Key: receiver(e), Value: e.Value})
				k.Unchanged()
				return nil
			}}})},
		"rekeying with a state": {Inputs: []string{"pay", "by-customer"},
			Run: jsonFlow(flow.Spec[int]{Folds: folds{"by-customer": add, "pay": func(_ context.Context, k key, e *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: "by-customer", Key: append([]byte("to-"), receiver(e)...), Value: e.Value})
				k.ExpireAt(k.Now().Add(time.Hour))
				return nil
			}}})},
		"rekeying in a transform": {Stateless: true, Outputs: []string{"by-customer"},
			Run: transform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
				return []*kgo.Record{{Topic: "by-customer", Key: receiver(e), Value: e.Value, Timestamp: e.Timestamp}}, nil
			}})},
		"lookup in a view": lookupInView(),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if s.Events == nil {
				s.Events = payments()
			}
			persistencetest.Check(t, s)
		})
	}
}

// lookupInView multiplies each payment by a rate that it reads from a view.
func lookupInView() persistencetest.Service {
	var kafka []kgo.Opt
	return persistencetest.Service{
		Setup: func(c *persistencetest.Cluster) {
			c.CreateTable("rates", records("/ann=2 /bob=3 /eve=5")...)
			kafka = c.Kafka()
		},
		Run: func(ctx context.Context, opts ...persistence.Option) error {
			rates, err := flow.NewView(flow.ViewConfig[int]{Topic: "rates", Codec: flow.JSON[int](1), Logger: slog.New(slog.DiscardHandler)})
			if err != nil {
				return err
			}
			var view sync.WaitGroup
			defer view.Wait()
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			view.Go(func() { _ = rates.Run(ctx, kafka...) }) // Ready reports its error
			if err := rates.Ready(ctx); err != nil {
				return err
			}
			return jsonFlow(flow.Spec[int]{Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				rate, ok := rates.Get(string(e.Key))
				if !ok {
					return fmt.Errorf("no rate for %s", e.Key)
				}
				k.State += rate * amount(e)
				return nil
			}})(ctx, opts...)
		},
	}
}
