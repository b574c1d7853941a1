package wait

import (
	"sync"
	"time"
)

// Reminder spaces the log lines about a lasting or recurring condition: the pause doubles from firstPause to
// longestPause, and starts again after twice that without a line. It is safe for concurrent use.
type Reminder struct {
	mu    sync.Mutex
	last  time.Time
	pause time.Duration
}

const (
	firstPause   = time.Minute
	longestPause = time.Hour
)

// Due reports whether to log now. If so, it starts the next pause, which is twice as long as the last, up to
// longestPause. After a long silence, the pauses begin again at firstPause.
func (r *Reminder) Due(now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pause > 0 && now.Sub(r.last) < r.pause {
		return false
	}
	if now.Sub(r.last) >= 2*longestPause {
		r.pause = 0
	}
	r.last = now
	r.pause = min(max(2*r.pause, firstPause), longestPause)
	return true
}
