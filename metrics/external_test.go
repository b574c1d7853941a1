package metrics_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/metrics"
	"github.com/kafkafence/persistence/persistencetest"
)

// startSink starts a member named "sink" that skips its events. It returns the handle of partition 0, on which the test
// reports the state of a database.
func (s *scenario) startSink() (*persistencetest.Member, *persistence.Partition) {
	owned := make(chan *persistence.Partition, 1)
	member := s.Start(func(ctx context.Context, opts ...persistence.Option) error {
		m, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())
		registry := prometheus.NewPedanticRegistry()
		prometheus.WrapRegistererWith(prometheus.Labels{"instance": "sink"}, registry).MustRegister(metrics.New(m))
		s.registries.Store("sink", registry)
		defer s.registries.Delete("sink")
		return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
			if p.ID() == 0 {
				owned <- p
			}
			for {
				events, err := p.Poll(ctx)
				for _, e := range events {
					err = errors.Join(err, p.Advance(e))
				}
				if err != nil {
					return err
				}
			}
		})
	})
	s.Eventually("the sink to own partition 0", func() bool { return len(owned) > 0 })
	return member, <-owned
}

func TestExternalHealthIsExportedOnlyWhereItIsReported(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		s := &scenario{T: t, Cluster: c}
		member, p := s.startSink()
		registry, _ := s.registries.Load("sink")
		shown := func() map[string]float64 {
			families, err := registry.(*prometheus.Registry).Gather()
			require.NoError(t, err)
			values := make(map[string]float64)
			for _, f := range families {
				if name, ok := strings.CutPrefix(f.GetName(), "persistence_external_"); ok {
					require.Len(t, f.Metric, 1, "partition 1 has reported nothing")
					values[name] = f.Metric[0].GetGauge().GetValue() + f.Metric[0].GetCounter().GetValue()
				}
			}
			return values
		}
		require.Empty(t, shown())

		failure := errors.New("failure")
		for _, c := range []struct {
			report                      persistence.ExternalHealth
			lag, outage, held, rejected float64
		}{
			{},
			{report: persistence.ExternalHealth{Oldest: time.Now().Add(-time.Minute), Err: failure}, lag: 60, outage: 1},
			{report: persistence.ExternalHealth{Err: failure, Held: true, Rejected: 2}, held: 1, rejected: 2},
			{report: persistence.ExternalHealth{Oldest: time.Now().Add(time.Hour), Rejected: 3}, rejected: 3},
		} {
			sealed.Open(p).ReportExternal(c.report)
			require.Equal(t, map[string]float64{"lag_seconds": c.lag, "outage": c.outage, "held": c.held, "rejected_total": c.rejected}, shown())
		}
		sealed.Open(p).ReportExternal(persistence.ExternalHealth{Conflicts: 4})
		require.EqualValues(t, 4, shown()["conflicts_total"])
		require.NoError(t, member.Stop())
	})
}
