package stream_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestTakeoversContinueTheIdleTimeoutOfAJob(t *testing.T) {
	tier.Long(t)
	newJob := func() *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		words := stream.From(j, "visits", stream.Source[string]{Wait: time.Second, IdleTimeout: time.Minute})
		stream.Fold("echo", stream.By(words, firstLetter), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return nil
		}, nil).To("out", nil, nil)
		return j
	}

	atSite(t, 2, func(s *site) {
		s.send("visits", 0, 0, "a") // the other partition stays empty
		m := s.start(newJob()).ready()
		began := time.Now()
		time.Sleep(40 * time.Second) // two thirds of the timeout pass under the first owner
		m.stop()

		s.start(newJob())
		s.await("the result", func() bool { return len(s.outputs()) > 0 })
		require.InDelta(s, 65, time.Since(began).Seconds(), 10)
	})
}
