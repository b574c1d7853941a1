package wire

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file recognizes that a broker has reached a limit on connections, and paces the attempts of all clients of a BrokerWatch.
//
// At max.connections.per.ip, a broker closes a new connection at once. At max.connections, it leaves it unanswered. A wrong
// setting for TLS and a lost broker look the same, except that no other connection works then.

const (
	// firstLimitPause and longestLimitPause bound the time between two attempts to connect to a broker that is at its limit.
	firstLimitPause   = 100 * time.Millisecond
	longestLimitPause = time.Second
	// limitMaxAge is how long a limit is assumed after its last evidence. It exceeds kgo's timeouts.
	limitMaxAge = 30 * time.Second
)

const limitAdvice = "check the broker's max.connections.per.ip, max.connections and max.connection.creation.rate, and the quota connection_creation_rate"

// limitError has the type of a refused connection, after which kgo sends a lookup to another broker.
func limitError(to endpoint) error {
	return &net.OpError{Op: "dial", Net: "tcp", Addr: to, Err: fmt.Errorf("%w; %s", errdefs.ErrConnectionLimit, limitAdvice)}
}

// Network makes an endpoint a net.Addr.
func (endpoint) Network() string { return "tcp" }

// isTurnedAway reports whether a limit can explain the error of a connection that has received nothing yet.
func isTurnedAway(err error) bool {
	isClosed := errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
	return isClosed || isTimeout(err) || errors.Is(err, errdefs.ErrConnectionLimit)
}

// limitState decides whether one address is at its limit, and when to try it again.
type limitState struct {
	respondedAt time.Time // on a connection that was open before
	failedAt    time.Time // zero if a new connection has succeeded since
	limitSeenAt time.Time

	pause       time.Duration // 0 while attempts are not paced
	nextAttempt time.Time
}

func (s *limitState) isReached(now time.Time) bool { return now.Sub(s.limitSeenAt) < limitMaxAge }

// admit reports whether an attempt to connect may begin now. While attempts are paced because the broker is at
// its connection limit, each admitted attempt doubles the pause before the next, up to longestLimitPause.
func (s *limitState) admit(now time.Time) bool {
	if s.pause == 0 || !s.isReached(now) {
		return true
	}
	if now.Before(s.nextAttempt) {
		return false
	}

	s.pause = min(2*s.pause, longestLimitPause)
	s.nextAttempt = now.Add(s.pause)
	return true
}

// noteTurnedAway records that the broker closed or ignored a new connection, in an attempt that lasted for took. If
// the broker has kept responding on other connections, it is assumed to be at its connection limit, and further
// attempts are paced. A response from before the failures began is no evidence of a limit, because the broker
// may have been lost since.
func (s *limitState) noteTurnedAway(now time.Time, took time.Duration) {
	respondedBetweenFailures := !s.failedAt.IsZero() && s.respondedAt.After(s.failedAt)
	respondedDuringSilence := took >= time.Second && now.Sub(s.respondedAt) < took/2
	if respondedBetweenFailures || respondedDuringSilence {
		s.limitSeenAt = now
	}
	s.failedAt = now

	if s.isReached(now) && s.pause == 0 {
		s.pause = firstLimitPause
		s.nextAttempt = now.Add(s.pause)
	}
}

// connectionLimits has the limitState of each address. The zero value is ready for concurrent use.
type connectionLimits struct {
	log      atomic.Pointer[slog.Logger]
	reminder wait.Reminder

	mu     sync.Mutex
	states map[endpoint]*limitState
}

func (l *connectionLimits) update(e endpoint, change func(*limitState)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.states == nil {
		l.states = make(map[endpoint]*limitState)
	}
	if l.states[e] == nil {
		l.states[e] = new(limitState)
	}
	change(l.states[e])
}

func (l *connectionLimits) admit(e endpoint) (isAdmitted bool) {
	l.update(e, func(s *limitState) { isAdmitted = s.admit(time.Now()) })
	return isAdmitted
}

func (l *connectionLimits) isReached(e endpoint) (isReached bool) {
	l.update(e, func(s *limitState) { isReached = s.isReached(time.Now()) })
	return isReached
}

func (l *connectionLimits) noteResponse(e endpoint) {
	l.update(e, func(s *limitState) { s.respondedAt = time.Now() })
}

// noteAccepted ends the pacing. The limit is still assumed, so the next failure resumes it.
func (l *connectionLimits) noteAccepted(e endpoint) {
	l.update(e, func(s *limitState) { s.failedAt, s.pause = time.Time{}, 0 })
}

// noteFailure takes the error of a dial, or of a connection's first request. It logs a limit, ever more rarely.
func (l *connectionLimits) noteFailure(e endpoint, took time.Duration, err error) {
	if !isTurnedAway(err) {
		l.update(e, func(s *limitState) { *s = limitState{} }) // the broker is down
		return
	}

	l.update(e, func(s *limitState) { s.noteTurnedAway(time.Now(), took) })
	if log := l.log.Load(); log != nil && l.isReached(e) && l.reminder.Due(time.Now()) {
		log.Warn("a broker turns new connections away while others work; "+limitAdvice, "broker", e.String())
	}
}

// atLimitConn is a new connection to a broker that is at its limit. If the broker turns it away, its error names the limit,
// whereas kgo would blame the settings for TLS.
type atLimitConn struct {
	net.Conn
	to          endpoint
	hasReceived atomic.Bool
}

func (c *atLimitConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.hasReceived.Store(true)
	}
	return n, c.explain(err)
}

func (c *atLimitConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	return n, c.explain(err)
}

func (c *atLimitConn) explain(err error) error {
	if err != nil && !c.hasReceived.Load() && isTurnedAway(err) {
		return limitError(c.to)
	}
	return err
}
