package wire

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// evictingClient returns a client that evicts the topic "cached" from its metadata cache during the next fetch of the offsets of
// "group". That group has committed offset 7 of "cached" and of "uncached".
func evictingClient(t *testing.T) *kgo.Client {
	f := faketest.Virtual(t, 1, kfake.SeedTopics(1, "cached", "uncached", "other"))

	var offsets kadm.Offsets
	offsets.AddOffset("cached", 0, 7, -1)
	offsets.AddOffset("uncached", 0, 7, -1)
	require.NoError(t, kadm.NewClient(f.Client()).CommitAllOffsets(t.Context(), "group", offsets))

	const backoff = time.Second
	cl := f.Client(kgo.RetryBackoffFn(func(int) time.Duration { return backoff }))
	_, err := kadm.NewClient(cl).Metadata(t.Context(), "cached")
	require.NoError(t, err)
	time.Sleep(2 * cl.OptValue(kgo.MetadataMinAge).(time.Duration)) // in virtual time; kgo evicts only entries that are older

	// kgo finds "cached" in its cache, and looks up the ID of "uncached". The eviction happens while it waits to retry that.
	f.ControlKey(kmsg.Metadata.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		topics := r.(*kmsg.MetadataRequest).Topics
		isByID := len(topics) > 0 && topics[0].Topic == nil
		if !isByID {
			return nil, nil, false
		}

		time.AfterFunc(backoff/2, func() { _, _, _ = Describe(t.Context(), cl, "other", 0) })
		return nil, errors.New("closing the connection"), true
	})
	return cl
}

// If this test fails with a newer kgo, FetchOffsets and FetchManyOffsets may be unnecessary.
func TestKgoLosesTheNameOfATopicThatIsEvictedDuringOffsetFetch(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		offsets, err := kadm.NewClient(evictingClient(t)).FetchOffsets(t.Context(), "group")
		require.NoError(t, err)
		require.NotContains(t, offsets, "cached")
		require.ErrorIs(t, offsets[""][0].Err, kerr.UnknownTopicID)
	})
}

func TestFetchOffsetsNamesATopicThatIsEvictedMeanwhile(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		offsets, err := FetchOffsets(t.Context(), evictingClient(t), "group")
		require.NoError(t, err)
		require.NoError(t, offsets.Error())
		require.EqualValues(t, 7, offsets["cached"][0].At)
	})
}

func TestFetchManyOffsetsNamesATopicThatIsEvictedMeanwhile(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		response := FetchManyOffsets(t.Context(), evictingClient(t), "group")["group"]
		require.NoError(t, response.Err)
		require.NoError(t, response.Fetched.Error())
		require.EqualValues(t, 7, response.Fetched["cached"][0].At)
	})
}
