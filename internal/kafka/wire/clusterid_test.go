package wire

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// The broker closes the connection at the guard's request, which comes before kgo's first.
func TestAGuardedClientStillNamesAMissingLogin(t *testing.T) {
	f := faketest.New(t, kfake.NumBrokers(1), kfake.EnableSASL())
	cl := f.Client(new(ClusterGuard).Option("test", time.Minute))
	require.ErrorContains(t, cl.Ping(f.Ctx), "is SASL missing?")
}

func TestGuardedClientsStayInTheFirstCluster(t *testing.T) {
	guard := new(ClusterGuard)
	option := guard.Option("test", time.Minute)
	first := faketest.New(t, kfake.NumBrokers(1), kfake.ClusterID("first"))
	second := faketest.New(t, kfake.NumBrokers(1), kfake.ClusterID("second"))

	require.NoError(t, first.Client(option).Ping(first.Ctx))
	require.NoError(t, guard.OtherCluster())

	err := guard.Explain(second.Client(option, kgo.RequestRetries(0)).Ping(second.Ctx))
	require.ErrorContains(t, err, "the broker at "+second.ListenAddrs()[0]+` belongs to another cluster: its cluster ID is "second", but the ID was "first"`)
	require.NoError(t, first.Client(option).Ping(first.Ctx))
}

func FuzzReadResponse(f *testing.F) {
	f.Add([]byte("HTTP/1.1 400"))
	f.Add([]byte{0, 0, 0, 2, 0, 0})
	f.Add([]byte{0xff, 0xff, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, data []byte) {
		if err := readResponse(bytes.NewReader(data), &kmsg.MetadataResponse{Version: clusterIDVersion}); err == nil {
			require.Greater(t, len(data), 8, "a response has a size, a correlation ID and a body")
		}
	})
}
