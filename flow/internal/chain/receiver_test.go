package chain

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/owned"
	"github.com/kafkafence/persistence/flow/internal/watermark"
	"github.com/kafkafence/persistence/internal/format"
)

func announcement(partition int, at int64) *kgo.Record {
	w := format.Watermark{Source: "in", Partition: partition, Partitions: 2, Time: at}
	return &kgo.Record{Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: w.Bytes()}}}
}

// flakyLink fails its first read.
type flakyLink struct {
	owned.Partition
	reads int
}

func (l *flakyLink) ReadBack(_ context.Context, _ string, _, _ int64, visit func(*kgo.Record) bool) error {
	if l.reads++; l.reads == 1 {
		return context.DeadlineExceeded
	}
	visit(announcement(1, 7))
	return nil
}

func TestAFailedRecallIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		clock, flaky := watermark.New([]watermark.Input{{Topic: "link"}}, time.Now()), new(flakyLink)
		r := NewReceiver(clock, flaky, []persistence.Input{{Topic: "link", Resume: 10}})
		for _, want := range []int64{0, 7, 7} {
			require.NoError(t, r.Announce(0, announcement(0, 9), time.Now()))
			require.Equal(t, want, clock.Watermark())
			time.Sleep(recallBackoff)
		}
		require.Equal(t, 2, flaky.reads)
	})
}
