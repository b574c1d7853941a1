package follow

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// recorder is a sink for one partition that stops at the end of the log.
type recorder struct {
	events []string
	last   Checkpoint
	stop   func()
}

func (r *recorder) Apply(_ int32, records []*kgo.Record) error {
	for _, record := range records {
		r.events = append(r.events, string(record.Key))
	}
	return nil
}
func (r *recorder) Trim(int32, int64) bool { return false }
func (r *recorder) Discard(int32)          { r.events = append(r.events, "discard") }
func (r *recorder) Loaded(int32)           {}
func (r *recorder) Ready()                 {}
func (r *recorder) Progress(_ int32, p Progress) {
	if r.last = p.Checkpoint; !p.AsOf.IsZero() {
		r.stop()
	}
}

func TestRunResumesFromAValidCheckpoint(t *testing.T) {
	b := faketest.New(t)
	require.NoError(t, b.CreateTopic("t", 1, map[string]string{"cleanup.policy": "compact"}))
	var resume map[int32]Checkpoint
	writeAndRun := func(key string) []string {
		cl := b.Client()
		require.NoError(t, cl.ProduceSync(b.Ctx, &kgo.Record{Topic: "t", Key: []byte(key)}).FirstErr())
		ctx, stop := context.WithCancel(b.Ctx)
		r := &recorder{stop: stop}
		err := Run(ctx, Config{Client: cl, Topic: "t", Sink: r, Logger: slog.New(slog.DiscardHandler), StallTimeout: time.Minute, Resume: func() map[int32]Checkpoint { return resume }})
		require.ErrorIs(t, err, context.Canceled)
		resume = map[int32]Checkpoint{0: r.last}
		return r.events
	}
	require.Equal(t, []string{"a"}, writeAndRun("a"))
	require.Equal(t, []string{"b"}, writeAndRun("b"))
	require.NoError(t, fakekafka.DeleteRecords(b.Cluster, "t", 0, 1))
	require.Equal(t, []string{"discard", "b", "c"}, writeAndRun("c"), "the sink cannot trim")
}

func TestOlderMetadataIsIgnoredUnlessAPartitionIsStuck(t *testing.T) {
	known, older := topicMetadata{leaders: []leader{{1, 5}, {2, 5}}}, topicMetadata{leaders: []leader{{0, 4}}}
	require.Equal(t, known, known.merge(older, func(int) bool { return false }))
	require.Equal(t, older, known.merge(older, func(int) bool { return true }))
}
