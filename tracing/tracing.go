// Package tracing records a module's Kafka transactions as OpenTelemetry spans. Each span links to
// the input records that the transaction commits:
//
//	err := tracing.Follow(module, otel.GetTracerProvider())
//
// Spans for the records themselves come from franz-go's kotel plugin; pass its hooks to
// [persistence.Kafka]. The publish span of a record that a flow emits is then a child of the input
// record's span.
package tracing

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

// maxLinks limits the input records that a span links to. It is OpenTelemetry's default link limit.
const maxLinks = 128

// Follow registers a trace hook that creates one span for each transaction of a partition, including
// its retries. It must be called before the module runs, and returns an error otherwise.
//
// The span's parent is a sampled input record, if there is one, so that parent-based samplers keep
// the span. Offset-only commits create no span.
func Follow(m *persistence.Module, provider trace.TracerProvider) error {
	tracer := provider.Tracer("github.com/kafkafence/persistence/tracing")
	group, _ := sealed.Open(m).Client().OptValue(kgo.ConsumerGroup).(string)
	return m.AddTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
		end := time.Now()
		parent, links := parentAndLinks(i)
		_, span := tracer.Start(parent, "commit "+i.Topic, trace.WithSpanKind(trace.SpanKindClient), trace.WithTimestamp(end.Add(-i.Took)), trace.WithLinks(links...),
			trace.WithAttributes(
				attribute.String("messaging.system", "kafka"),
				attribute.String("messaging.operation.name", "commit"),
				attribute.String("messaging.operation.type", "settle"),
				attribute.String("messaging.consumer.group.name", group),
				attribute.String("messaging.destination.name", i.Topic),
				attribute.Int("messaging.destination.partition.id", int(i.Partition)),
				attribute.Int64("messaging.kafka.offset", i.Offset),
				attribute.Int("messaging.batch.message_count", i.Records),
				attribute.Int("persistence.attempts", i.Attempts),
			))
		if i.Err != nil {
			span.RecordError(i.Err, trace.WithTimestamp(end))
			span.SetStatus(codes.Error, i.Err.Error())
		}
		span.End(trace.WithTimestamp(end))
	}})
}

// parentAndLinks returns the parent context for a transaction's span, and links to its sampled input
// records. The parent is the first sampled record, or else the first record with a valid span
// context.
func parentAndLinks(i persistence.TransactionInfo) (parent context.Context, links []trace.Link) {
	type spanKey struct {
		trace.TraceID
		trace.SpanID
	}
	seen := make(map[spanKey]bool)
	for ctx := range i.Contexts() {
		spanCtx := trace.SpanContextFromContext(ctx)
		key := spanKey{spanCtx.TraceID(), spanCtx.SpanID()}
		if !spanCtx.IsValid() || seen[key] {
			continue
		}
		seen[key] = true

		isFirstSampled := spanCtx.IsSampled() && len(links) == 0
		if parent == nil || isFirstSampled {
			parent = trace.ContextWithSpanContext(context.Background(), spanCtx)
		}
		if spanCtx.IsSampled() {
			links = append(links, trace.Link{SpanContext: spanCtx})
		}
		if len(links) == maxLinks {
			break
		}
	}

	if parent == nil {
		parent = context.Background()
	}
	return parent, links
}
