package wire

import (
	"maps"
	"sync"
	"time"
)

// This file paces the logins of all clients of a BrokerWatch while the user's SASL mechanism fails. Each attempt may call a
// token endpoint, and each client retries each of its connections separately.

const (
	// unpacedLoginFailures is how long logins may fail before they are paced, so that a single failure delays nothing.
	unpacedLoginFailures = time.Second
	longestLoginPause    = 5 * time.Second
	// loginFailureMaxAge ends the pacing of an address that no longer gets as far as the login, for example because its broker is down.
	loginFailureMaxAge = 6 * longestLoginPause
)

// loginBackoff postpones only the addresses whose own last login has failed, because a mechanism can fail for a single host. Those
// addresses share their turns, because they usually share the token endpoint. The zero value is ready for concurrent use.
type loginBackoff struct {
	mu           sync.Mutex
	failures     map[endpoint]failure // the last login of each address, if that has failed
	failingSince time.Time
	nextAttempt  time.Time
}

// postponedLoginError replaces the error of an attempt that was not made. It has only the text of the mechanism's last error,
// because kgo would take an io.EOF from a dial for a connection that the broker has closed.
type postponedLoginError struct{ text string }

func (e *postponedLoginError) Error() string { return e.text }

// Temporary makes kgo repeat the request, as it does after the mechanism's own error.
func (e *postponedLoginError) Temporary() bool { return true }

// admit returns nil if an attempt to connect may begin now. The pause after it grows with the time for which logins have failed.
func (b *loginBackoff) admit(to endpoint, now time.Time) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	last := b.failures[to]
	failingFor := now.Sub(b.failingSince)
	if now.Sub(last.at) >= loginFailureMaxAge || failingFor < unpacedLoginFailures {
		return nil
	}
	if now.Before(b.nextAttempt) {
		return &postponedLoginError{last.err.Error()}
	}

	b.nextAttempt = now.Add(min(failingFor/2, longestLoginPause))
	return nil
}

func (b *loginBackoff) noteFailure(to endpoint, now time.Time, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()

	maps.DeleteFunc(b.failures, func(_ endpoint, f failure) bool { return now.Sub(f.at) >= loginFailureMaxAge })
	if len(b.failures) == 0 {
		b.failures = make(map[endpoint]failure)
		b.failingSince = now
		b.nextAttempt = now
	}
	b.failures[to] = failure{err, now}
}

// noteSuccess gives the other addresses their next turn immediately if this one had failed too, because their cause may be gone.
func (b *loginBackoff) noteSuccess(to endpoint) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if _, hadFailed := b.failures[to]; hadFailed {
		delete(b.failures, to)
		b.nextAttempt = time.Time{}
	}
}
