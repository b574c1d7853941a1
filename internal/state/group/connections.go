package group

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// connections is a kgo hook that tracks the group consumer's open connections and when the group
// coordinator last responded.
type connections struct {
	lastResponse         wait.AtomicTime // time of the last heartbeat or SyncGroup response
	usedJoinGroup        atomic.Bool     // a JoinGroup was sent, so the member uses the classic protocol
	isAwaitingJoin       atomic.Bool     // a JoinGroup awaits its response, so no heartbeats are sent
	joinAnswered         wait.AtomicTime // time of the last JoinGroup response, or of Member.Join before that
	dialFailed           wait.AtomicTime // time of the last failed dial
	closed               <-chan struct{} // closed once the client is
	mu                   sync.Mutex
	open                 map[net.Conn]bool
	refusedAt            map[int32]time.Time // by broker ID, its first refusal of a connection since any broker has responded
	heartbeats           [2]time.Time        // when the last two group requests with a response were sent, the newer one last
	hasLostHeartbeatConn bool                // a connection that may have carried the heartbeats has failed since any broker has responded
}

// redialPause slows down connection attempts that fail in quick succession.
const redialPause = 100 * time.Millisecond

// OnBrokerConnect records a new connection before kgo uses it, and throttles failing dials.
func (c *connections) OnBrokerConnect(broker kgo.BrokerMetadata, _ time.Duration, conn net.Conn, err error) {
	if err != nil {
		c.noteRefusal(broker.NodeID, err)

		// Under KIP-848, kgo restarts a session without backoff after a dial error that it does not retry, such as an unknown host.
		if previous := c.dialFailed.Swap(time.Now()); time.Since(previous) < redialPause {
			select {
			case <-time.After(redialPause):
			case <-c.closed:
			}
		}
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil {
		c.open = make(map[net.Conn]bool)
	}
	c.open[conn] = true
}

// noteRefusal records when a broker first refused a connection, as evidence that the member is cut off. It
// ignores timeouts, after which the member keeps its partitions for its whole session, and seed brokers, whose
// IDs are negative.
func (c *connections) noteRefusal(broker int32, err error) {
	netErr, isNetErr := errors.AsType[net.Error](err)
	isTimeout := isNetErr && netErr.Timeout()
	if isTimeout || errors.Is(err, context.Canceled) || broker < 0 {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	// A proxy whose broker is down accepts a connection, and fails the handshake. A limit on connections or an expired certificate
	// also fails the handshake, but the heartbeats then continue on their open connection.
	failure, isOpErr := errors.AsType[*net.OpError](err)
	failedInHandshake := !isOpErr || failure.Op != "dial" || errdefs.IsInvalidCertificate(err)
	if failedInHandshake && !c.hasLostHeartbeatConn {
		return
	}

	if c.refusedAt == nil {
		c.refusedAt = make(map[int32]time.Time)
	}
	if c.refusedAt[broker].IsZero() {
		c.refusedAt[broker] = time.Now()
	}
}

// noteResult records the end of a request. Any response shows that the member is not cut off, and so clears the
// refusals. A failure counts only if its connection may have carried the heartbeats.
func (c *connections) noteResult(key kmsg.Key, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case err == nil:
		clear(c.refusedAt)
		c.hasLostHeartbeatConn = false
	case key != kmsg.ApiVersions && key != kmsg.Fetch: // ApiVersions begins a handshake, and fetches have their own connections
		c.hasLostHeartbeatConn = true
	}
}

// refusals returns how many brokers have refused a connection since any has responded, and when the first did.
func (c *connections) refusals() (brokers int, since time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.refusedAt) == 0 {
		return 0, time.Time{}
	}
	return len(c.refusedAt), slices.MinFunc(slices.Collect(maps.Values(c.refusedAt)), time.Time.Compare)
}

func (c *connections) OnBrokerDisconnect(_ kgo.BrokerMetadata, conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, conn)
}

func (c *connections) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	c.noteResult(kmsg.Key(key), e2e.Err())

	k := kmsg.Key(key)
	showsLiveSession := k == kmsg.SyncGroup || k == kmsg.Heartbeat || k == kmsg.ConsumerGroupHeartbeat
	if e2e.Err() == nil && showsLiveSession {
		c.lastResponse.Store(time.Now())
	}
	if e2e.Err() == nil && (showsLiveSession || k == kmsg.JoinGroup) {
		c.noteHeartbeat(time.Now().Add(-e2e.DurationE2E()))
	}
	if kmsg.Key(key) == kmsg.JoinGroup {
		c.usedJoinGroup.Store(true)
		if e2e.Err() == nil {
			c.joinAnswered.Store(time.Now())
		}
		c.isAwaitingJoin.Store(false)
	}
}

func (c *connections) noteHeartbeat(sent time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.heartbeats = [2]time.Time{cmp.Or(c.heartbeats[1], sent), sent}
}

// isSessionAlive reports whether the coordinator cannot have expired the member, given its timeout. The first response after a longer gap may say
// that it has, and a hook does not see that. kgo has acted on it by the second.
func (c *connections) isSessionAlive(timeout time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	previous, last := c.heartbeats[0], c.heartbeats[1]
	return time.Since(last) < timeout && last.Sub(previous) < timeout
}

func (c *connections) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, err error) {
	if kmsg.Key(key) == kmsg.JoinGroup && err == nil {
		c.isAwaitingJoin.Store(true)
	}
}

// silence is the time since the group coordinator last responded, or 0 before Member.Join.
func (c *connections) silence() time.Duration {
	last := wait.Later(c.lastResponse.Load(), c.joinAnswered.Load())
	if last.IsZero() {
		return 0
	}
	return time.Since(last)
}

// closeAll closes all open connections, which fails the requests in flight on them.
func (c *connections) closeAll() {
	c.mu.Lock()
	open := slices.Collect(maps.Keys(c.open))
	c.mu.Unlock()
	for _, conn := range open {
		conn.Close()
	}
}

var (
	_ kgo.HookBrokerConnect    = new(connections)
	_ kgo.HookBrokerDisconnect = new(connections)
	_ kgo.HookBrokerWrite      = new(connections)
	_ kgo.HookBrokerE2E        = new(connections)
)
