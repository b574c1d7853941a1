package wire

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// This file tells which brokers the clients of a BrokerWatch can reach.

// failureMaxAge is how long a broker counts as unreachable after a failure. It exceeds kgo's timeouts, so a silent broker that
// is still needed fails again in that time.
const failureMaxAge = time.Minute

// brokerStatus ignores the seeds, whose IDs are negative. A seed that answers does not prove that the advertised addresses
// work from this host.
type brokerStatus struct {
	hasAnswered atomic.Bool // some broker has answered a request beyond the handshake
	failures    sync.Map    // by broker ID, the time.Time of the last failure, unless a response has followed it

	connectError atomic.Pointer[error] // nil if the last connection has succeeded
}

func (s *brokerStatus) noteConnectError(summary string, err error) {
	s.connectError.Store(new(fmt.Errorf("%s: %w", summary, err)))
}

func (s *brokerStatus) noteFailure(broker int32) {
	if broker >= 0 {
		s.failures.Store(broker, time.Now())
	}
}

func (s *brokerStatus) noteResponse(broker int32, key kmsg.Key) {
	isHandshake := key == kmsg.ApiVersions || key == kmsg.SASLHandshake || key == kmsg.SASLAuthenticate
	if broker < 0 || isHandshake {
		return
	}

	s.hasAnswered.Store(true)
	s.forgetFailure(broker)
}

func (s *brokerStatus) forgetFailure(broker int32) { s.failures.Delete(broker) }
