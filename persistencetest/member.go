package persistencetest

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Member is one instance of the service, started by [Cluster.Start].
type Member struct {
	cluster     *Cluster
	net         *kit.Network
	cancel      context.CancelFunc
	done        chan struct{}
	err         error
	hasJoined   bool   // saves isStarting a search through all requests
	releaseDisk func() // passes the contents of the local store on to the next member

	ticking atomic.Pointer[persistence.Module] // set once the member has started a loop with ticks
}

// isStarting reports whether the member is running, and has not tried to join a group yet.
func (m *Member) isStarting() bool {
	m.hasJoined = m.hasJoined || m.net.Count(0, kmsg.JoinGroup, kmsg.ConsumerGroupHeartbeat) > 0
	return countRunning([]*Member{m}) > 0 && !m.hasJoined
}

// stopTimeout is far longer than a graceful shutdown takes. Waiting for it costs only a second or
// two of CPU time.
const stopTimeout = time.Hour

// Stop shuts the member down gracefully by canceling its context, and returns the error of its
// [Run]. It panics if Run does not return within one hour of virtual time, which usually means that
// Run ignores its context.
func (m *Member) Stop() error {
	m.cancel()
	if !m.exitsWithin(stopTimeout) {
		// Fatalf would leave the bubble waiting for Run forever.
		panic(fmt.Sprintf("persistencetest: stopping a member: Run has not returned %v of virtual time after its ctx was canceled; pass that ctx to the method that runs the module, such as ProcessSequentially or Run", stopTimeout))
	}
	return m.err
}

// exitsWithin waits up to d for the member's Run to return, and reports whether it did.
func (m *Member) exitsWithin(d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-m.done:
		return true
	case <-t.C:
		return false
	}
}

// Wait waits for the member to exit on its own and returns the error of its [Run]. It fails the test
// after one minute of virtual time.
func (m *Member) Wait() error {
	m.cluster.env.Helper()
	if !m.exitsWithin(time.Minute) {
		m.cluster.env.Fatalf("waiting for a member to exit: still running after one minute of virtual time")
	}
	return m.err
}

// Crash simulates a killed process: it permanently disconnects the member, which cannot commit or
// leave the group. Its partitions are reassigned after the session timeout of six seconds.
func (m *Member) Crash() {
	m.net.Cut()
	m.releaseDisk()
}
