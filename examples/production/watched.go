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
type watched struct {
	registry *prometheus.Registry
	spans    *trace.TracerProvider // nil if tracing is disabled
	hooks    []kgo.Hook            // instrument the franz-go clients
}

func newWatched(ctx context.Context) (*watched, error) {
	w := &watched{registry: prometheus.NewRegistry()}
	w.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	w.hooks = []kgo.Hook{kprom.NewMetrics("kafka", kprom.Registerer(w.registry), kprom.Gatherer(w.registry))}
	if os.Getenv("OTEL_EXPORTER_OTLP_ENDPOINT") == "" {
		return w, nil
	}
	exporter, err := otlptracehttp.New(ctx)
	if err != nil {
		return nil, err
	}
	w.spans = trace.NewTracerProvider(trace.WithBatcher(exporter))
	tracer := kotel.NewTracer(kotel.TracerProvider(w.spans), kotel.TracerPropagator(propagation.TraceContext{}))
	w.hooks = append(w.hooks, kotel.NewKotel(kotel.WithTracer(tracer)).Hooks()...)
	return w, nil
}

// instrument registers the metrics and traces of a module. Call it before Run.
func (w *watched) follow(module *persistence.Module, flows ...metrics.Flow) error {
	if err := w.registry.Register(metrics.New(module, flows...)); err != nil || w.spans == nil {
		return err
	}
	return tracing.Follow(module, w.spans)
}

// close flushes the remaining spans.
func (w *watched) close() error {
	if w.spans == nil {
		return nil
	}
	return w.spans.Shutdown(context.Background())
}
