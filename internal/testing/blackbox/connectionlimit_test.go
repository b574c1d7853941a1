package blackbox

import (
	"context"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

const limitSettings = "max.connections.per.ip, max.connections and max.connection.creation.rate, and the quota connection_creation_rate"

// turnAways are the ways in which a broker treats a connection beyond its limit.
var turnAways = map[string]func() (net.Conn, error){
	"closed":        func() (net.Conn, error) { return deafConn(true), nil },
	"closed in TLS": func() (net.Conn, error) { return nil, io.EOF },
	"not accepted":  func() (net.Conn, error) { return deafConn(false), nil },
}

// deafConn returns a connection that takes requests and answers none.
func deafConn(closes bool) net.Conn {
	client, server := net.Pipe()
	go func() {
		defer server.Close()
		if closes {
			_, _ = server.Read(make([]byte, 1024))
			return
		}
		_, _ = io.Copy(io.Discard, server)
	}()
	return client
}

// connectionLimit turns new connections away while isReached is set.
type connectionLimit struct {
	isReached  atomic.Bool
	turnedAway atomic.Int32
}

// dialer applies the limit to one address, or to all if that is empty.
func (l *connectionLimit) dialer(c *sickCluster, limited string, turnAway func() (net.Conn, error)) kgo.Opt {
	dial := c.dialer()
	return kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		applies := limited == "" || address == limited
		if !applies || !l.isReached.Load() {
			return dial(ctx, network, address)
		}
		l.turnedAway.Add(1)
		time.Sleep(time.Millisecond)
		return turnAway()
	})
}

func TestAllClientsBackOffFromALimitOnConnections(t *testing.T) {
	tier.Long(t)
	for name, turnAway := range turnAways {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				var limit connectionLimit
				open := c.memberClients(kgo.SeedBrokers(c.Brokers[0]), limit.dialer(c, c.Brokers[1], turnAway))
				ask := func(cl *kgo.Client) error {
					_, err := wire.MetadataRequest(c.Input).RequestWith(c.Ctx, cl.Broker(1))
					return err
				}
				keepAsking := func(cl *kgo.Client) *atomic.Pointer[error] {
					last := new(atomic.Pointer[error])
					ctx := c.Ctx
					go func() {
						for ; ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
							last.Store(new(ask(cl)))
						}
					}()
					return last
				}
				connected := keepAsking(open())
				time.Sleep(time.Second)

				limit.isReached.Store(true)
				var results []*atomic.Pointer[error]
				for range 30 {
					results = append(results, keepAsking(open()))
				}
				time.Sleep(15 * time.Second)
				limit.turnedAway.Store(0)
				time.Sleep(20 * time.Second)

				require.LessOrEqual(c, limit.turnedAway.Load(), int32(21))
				require.NoError(c, *connected.Load())
				for _, last := range results {
					require.ErrorContains(c, *last.Load(), limitSettings)
				}

				limit.isReached.Store(false)
				time.Sleep(12 * time.Second)
				for _, last := range results {
					require.NoError(c, *last.Load())
				}
			})
		})
	}
}

func TestAServiceNamesALimitOnConnectionsAndOutlivesIt(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		var limit connectionLimit
		s := c.start(copyingServices["flow"], persistence.Kafka(limit.dialer(c, "", turnAways["closed"])))
		time.Sleep(10 * time.Second)

		limit.isReached.Store(true) // the member has not produced yet
		c.feed(40 * time.Second)
		require.ErrorContains(c, s.module.Health().Ready(), limitSettings)
		require.Equal(c, 1, strings.Count(c.log.String(), `msg="a broker turns new connections away`), c.log.String())

		limit.isReached.Store(false)
		c.requireCaughtUp(s, 30*time.Second)
	})
}

func TestNoLimitIsNamedIfNoConnectionWorks(t *testing.T) {
	t.Run("TLS is missing", func(t *testing.T) {
		inSickCluster(t, func(c *sickCluster) {
			var limit connectionLimit
			limit.isReached.Store(true)
			s := c.start(copyingServices["flow"], persistence.Kafka(limit.dialer(c, "", turnAways["closed"])))
			require.ErrorContains(c, s.requireEnds(15*time.Second), "is TLS missing?")
			require.NotContains(c, c.log.String(), limitSettings)
		})
	})

	t.Run("the broker behind a proxy is lost", func(t *testing.T) {
		inSickCluster(t, func(c *sickCluster) {
			var limit connectionLimit
			s := c.start(copyingServices["flow"], persistence.Kafka(limit.dialer(c, c.Brokers[c.sick], turnAways["closed"])))
			c.feed(10 * time.Second)

			limit.isReached.Store(true)
			heal := c.setBrokers(kit.Killed, c.sick)
			c.feed(20 * time.Second)
			limit.isReached.Store(false)
			heal()
			c.requireCaughtUp(s, 30*time.Second)
			require.NotContains(c, c.log.String(), limitSettings)
		})
	})
}
