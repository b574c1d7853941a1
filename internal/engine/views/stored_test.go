package views

import (
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/store"
)

func TestSlowReadsOfASkippedKeyDelayNoUpdate(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		b := faketest.Virtual(t, 1)
		require.NoError(t, b.CreateTopic("t", 1, map[string]string{"cleanup.policy": "compact"}))
		producer := b.Client()
		produce := func(key string) {
			require.NoError(t, producer.ProduceSync(t.Context(), &kgo.Record{Topic: "t", Key: []byte(key), Value: []byte(key)}).FirstErr())
		}
		produce("bad")

		var slow atomic.Bool
		codec := codecs.New("text", 1, func(s string) ([]byte, error) { return []byte(s), nil }, func(data []byte) (string, error) {
			if string(data) != "bad" {
				return string(data), nil
			}
			if slow.Load() {
				time.Sleep(5 * time.Second)
			}
			return "", errors.New("unknown schema")
		})
		skip := func(string, error) error { return nil }
		v, err := NewStored(Config{Topic: "t", Codec: codecs.Erase(codec), Undecodable: skip, Logger: slog.New(slog.DiscardHandler)}, store.Memory(1<<20))
		require.NoError(t, err)
		var running sync.WaitGroup
		t.Cleanup(running.Wait)
		running.Go(func() {
			assert.NoError(t, v.Run(t.Context(), []kgo.Opt{kgo.Dialer(b.Dial), kgo.SeedBrokers(b.ListenAddrs()...)}))
		})
		require.NoError(t, v.Ready(t.Context()))

		slow.Store(true)
		running.Go(func() {
			_, found, err := v.Get(t.Context(), "bad")
			assert.NoError(t, err)
			assert.False(t, found)
		})
		for _, key := range "abcdefghijkl" {
			produce(string(key))
			time.Sleep(time.Second)
			_, found, err := v.Get(t.Context(), string(key))
			require.NoError(t, err)
			require.True(t, found, "key %c", key)
		}
	})
}
