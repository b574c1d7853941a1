package persistence

import (
	"context"
	"log/slog"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

func TestMergedTracesAreCalledInOrder(t *testing.T) {
	var calls []string
	tracer := func(name string) Trace {
		return Trace{GivenUp: func(GiveUpInfo) { calls = append(calls, name) }}
	}
	v := reflect.ValueOf(tracer("first").merge(Trace{}).merge(tracer("second")))
	for i := range v.NumField() {
		require.False(t, v.Field(i).IsNil(), v.Type().Field(i).Name)
		v.Field(i).Call([]reflect.Value{reflect.Zero(v.Field(i).Type().In(0))})
	}
	require.Equal(t, []string{"first", "second"}, calls)
}

func TestTraceHooksAccumulateUntilRun(t *testing.T) {
	var calls []string
	record := func(name string) Trace {
		return Trace{TakenOver: func(TakeoverInfo) { calls = append(calls, name) }}
	}
	cluster := fakekafka.Must(kfake.NumBrokers(1), kfake.SeedTopics(1, "in"))
	defer cluster.Close()
	m, err := New(Kafka(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("in")),
		Stateless(), TransactionalIDPrefix("trace"), Logger(slog.New(slog.DiscardHandler)),
		WithTrace(record("first option")), WithTrace(record("second option")))
	require.NoError(t, err)
	defer m.Close(context.Background())
	require.NoError(t, m.AddTrace(record("AddTrace")))

	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	require.NoError(t, m.Run(ctx, func(_ context.Context, p *Partition) error {
		stop()
		<-p.Revoked()
		return nil
	}))
	require.Equal(t, []string{"first option", "second option", "AddTrace"}, calls)
	require.ErrorContains(t, m.AddTrace(Trace{}), "before Run")
}
