package main

import (
	"context"
	"os"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/plugin/kotel"
	"github.com/twmb/franz-go/plugin/kprom"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/trace"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/metrics"
	"github.com/kafkafence/persistence/tracing"
)

// telemetry exports Prometheus metrics and, if OTEL_EXPORTER_OTLP_ENDPOINT is set, OpenTelemetry
// traces.
type telemetry struct {
	registry       *prometheus.Registry
	tracerProvider *trace.TracerProvider // nil if tracing is disabled
	hooks          []kgo.Hook            // instrument the franz-go clients
}

func newTelemetry(ctx context.Context) (*telemetry, error) {
	t := &telemetry{registry: prometheus.NewRegistry()}
	t.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	t.hooks = []kgo.Hook{kprom.NewMetrics("kafka", kprom.Registerer(t.registry), kprom.Gatherer(t.registry))}
	if os.Getenv("OTEL_EXPORTER_OTLP_ENDPOINT") == "" {
		return t, nil
	}
	exporter, err := otlptracehttp.New(ctx)
	if err != nil {
		return nil, err
	}
	t.tracerProvider = trace.NewTracerProvider(trace.WithBatcher(exporter))
	tracer := kotel.NewTracer(kotel.TracerProvider(t.tracerProvider), kotel.TracerPropagator(propagation.TraceContext{}))
	t.hooks = append(t.hooks, kotel.NewKotel(kotel.WithTracer(tracer)).Hooks()...)
	return t, nil
}

// instrument registers the metrics and traces of a module. Call it before Run.
func (t *telemetry) instrument(module *persistence.Module, flows ...metrics.Flow) error {
	if err := t.registry.Register(metrics.New(module, flows...)); err != nil || t.tracerProvider == nil {
		return err
	}
	return tracing.Follow(module, t.tracerProvider)
}

// close flushes the remaining spans.
func (t *telemetry) close() error {
	if t.tracerProvider == nil {
		return nil
	}
	return t.tracerProvider.Shutdown(context.Background())
}
