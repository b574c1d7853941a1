package wire

import (
	"sync"
	"time"
)

// This file paces the logins of all clients of a BrokerWatch while the user's SASL mechanism fails. Each attempt may call a
// token endpoint, and each client retries each of its connections separately.

const (
	// unpacedLoginFailures is how long logins may fail before they are paced, so that a single failure delays nothing.
	unpacedLoginFailures = time.Second
	longestLoginPause    = 5 * time.Second
	// loginFailureMaxAge ends the pacing if no attempt gets as far as the login, for example because its broker is down.
	loginFailureMaxAge = 3 * longestLoginPause
)

// loginBackoff is ready for concurrent use.
type loginBackoff struct {
	mu           sync.Mutex
	err          error     // the mechanism's last error
	failedAt     time.Time // zero if a login has succeeded since
	failingSince time.Time
	nextAttempt  time.Time
}

func (b *loginBackoff) isFailingLocked(now time.Time) bool {
	return now.Sub(b.failedAt) < loginFailureMaxAge
}

// postponedLoginError replaces the error of an attempt that was not made. It has the text of the mechanism's last error.
type postponedLoginError struct{ error }

func (e *postponedLoginError) Unwrap() error { return e.error }

// admit returns nil if an attempt to connect may begin now. The pause after it grows with the time for which logins have failed.
func (b *loginBackoff) admit(now time.Time) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	failingFor := now.Sub(b.failingSince)
	if !b.isFailingLocked(now) || failingFor < unpacedLoginFailures {
		return nil
	}
	if now.Before(b.nextAttempt) {
		return &postponedLoginError{b.err}
	}

	b.nextAttempt = now.Add(min(failingFor/2, longestLoginPause))
	return nil
}

func (b *loginBackoff) noteFailure(now time.Time, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.isFailingLocked(now) {
		b.failingSince = now
		b.nextAttempt = now
	}
	b.err = err
	b.failedAt = now
}

func (b *loginBackoff) noteSuccess() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.failedAt = time.Time{}
}
