package metrics_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/metrics"
)

func TestAQuotaIsExportedWhileItThrottles(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, cluster := kit.Virtual(t)
		env := kit.NewEnv(t, backend, 1)
		env.Group = "one"
		m, err := persistence.New(env.Options(nil)...)
		require.NoError(t, err)
		defer m.Close(context.Background())
		collector := metrics.New(m)

		cluster.ControlKey(kmsg.Heartbeat.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			return &kmsg.HeartbeatResponse{Version: r.GetVersion(), ThrottleMillis: 1}, nil, true
		})
		_, err = kmsg.NewPtrHeartbeatRequest().RequestWith(env.Ctx, sealed.Open(m).Client().SeedBrokers()[0])
		require.NoError(t, err)
		require.NoError(t, testutil.CollectAndCompare(collector, strings.NewReader(`
# HELP persistence_throttled 1 for each quota to look for. Present only if a broker has throttled a request in the last 30 s.
# TYPE persistence_throttled gauge
persistence_throttled{group="one",quota="request_percentage"} 1
`), "persistence_throttled"))

		time.Sleep(time.Minute)
		require.Zero(t, testutil.CollectAndCount(collector, "persistence_throttled"))
	})
}
