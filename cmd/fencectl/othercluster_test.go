package main

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestACommandStaysInTheClusterThatItHasReached(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		other, otherCluster := kit.Virtual(f, kfake.ClusterID("other"))
		otherCluster.Control(func(request kmsg.Request) (kmsg.Response, error, bool) {
			if key := kmsg.Key(request.Key()); key != kmsg.ApiVersions && key != kmsg.Metadata {
				f.Errorf("the other cluster has received a %s request", key.Name())
			}
			return nil, nil, false
		})

		// All addresses move while the command reads the settings, before the probe opens a client of its own.
		var hasMoved atomic.Bool
		f.dialer = []kgo.Opt{kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
			if hasMoved.Load() {
				return other.Dial(ctx, network, address)
			}
			return f.Dial(ctx, network, address)
		})}
		f.cluster.ControlKey(kmsg.DescribeConfigs.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
			hasMoved.Store(true)
			return nil, nil, false
		})

		output := f.call(exitIncomplete, "doctor --probe --input "+f.Input+" --snapshots "+f.State+" --group "+f.Group+" --prefix "+f.Prefix)
		require.Contains(f, output, `belongs to another cluster: its cluster ID is "other", but the ID was "kfake"`)
	})
}
