package views

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/values/codecs"
)

var text = codecs.New("text", 1, func(s string) ([]byte, error) { return []byte(s), nil }, func(data []byte) (string, error) { return string(data), nil })

// A key that has moved has rows in two partitions, which are read concurrently.
func TestNewestRowOfTwoPartitionsWins(t *testing.T) {
	v, err := NewMemory(Config{Topic: "t", Codec: codecs.Erase(text)})
	require.NoError(t, err)
	now := time.Now()
	sink := memorySink{v, t.Context()}
	sink.Ready()
	put := func(partition int32, value []byte, at time.Time) {
		require.NoError(t, sink.Apply(partition, []*kgo.Record{{Key: []byte("a"), Value: value, Timestamp: at}}))
	}
	put(1, []byte("new"), now)
	put(0, []byte("old"), now.Add(-time.Hour))
	put(0, nil, now.Add(-time.Millisecond))
	state, exists := v.Get("a")
	require.True(t, exists)
	require.Equal(t, "new", codecs.Value[string](state))
}

// A partition whose log was truncated or replaced is reloaded. The view keeps the old rows until the reload ends.
func TestOldRowsStayVisibleDuringAReload(t *testing.T) {
	now := time.Now()
	v, err := NewMemory(Config{Topic: "t", Codec: codecs.Erase(text)})
	require.NoError(t, err)
	sink := memorySink{v, t.Context()}
	sink.Ready()
	put := func(partition int32, value string, at time.Time) {
		require.NoError(t, sink.Apply(partition, []*kgo.Record{{Key: []byte("a"), Value: []byte(value), Timestamp: at}}))
	}
	requireState := func(want string) {
		state, _ := v.Get("a")
		require.Equal(t, want, codecs.Value[string](state))
	}
	put(0, "1", now)
	put(0, "2", now)
	sink.Discard(0)
	put(0, "1", now)
	requireState("2")
	put(0, "2", now)
	sink.Loaded(0)
	requireState("2")

	// The topic is restored from a backup, and the key is in another partition exists.
	sink.Discard(0)
	sink.Discard(1)
	put(1, "restored", now.Add(-time.Hour))
	requireState("2")
	sink.Loaded(1)
	sink.Loaded(0)
	requireState("restored")
}

func TestTheIndexHasTheChangesDuringItsBuild(t *testing.T) {
	v, err := NewMemory(Config{Topic: "t", Codec: codecs.Erase(text)})
	require.NoError(t, err)
	sink := memorySink{v, t.Context()}
	sink.Ready()
	put := func(key int, value []byte) {
		require.NoError(t, sink.Apply(0, []*kgo.Record{{Key: fmt.Append(nil, key), Value: value}}))
	}
	const keys = 10_000
	for key := range keys {
		put(key, []byte("old"))
	}
	require.Zero(t, v.index.keys.Len(), "the view has not been listed yet")

	var listing sync.WaitGroup
	listing.Go(func() { v.Page("", "", 1) })
	for key := range keys {
		put(key, nil)
		put(keys+key, []byte("new"))
	}
	listing.Wait()

	var listed []string
	for _, row := range v.Page("", "", 2*keys) {
		listed = append(listed, row.Key)
	}
	require.Equal(t, slices.Sorted(slices.Values(v.rows.Keys())), listed)
}
