package consumer

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// kgo reports fetch errors from PollFetches and retries most of them, with a backoff of up to 5 s. A
// persistent problem therefore appears as a streak of errors.
const (
	// inputGracePeriod is how long an input can be unreadable before it is reported as interrupted or
	// has failed.
	inputGracePeriod = 30 * time.Second
	// streakGap is the time without an error that ends a streak. It exceeds kgo's default dial timeout
	// of 10 s; errorStreak.maxGap extends it for longer timeouts.
	streakGap = 20 * time.Second
)

// errorStreak tracks consecutive fetch errors with no record between them. The zero value is an
// empty streak.
type errorStreak struct {
	err             error
	firstAt, lastAt time.Time
	loggedAt        time.Time
	dialTime        time.Duration // duration of the longest failed connection attempt; a request can cut its attempt short
}

func (s *errorStreak) maxGap() time.Duration { return max(streakGap, s.dialTime+streakGap/2) }

// isOngoing reports whether an error at the given time would continue the streak.
func (s *errorStreak) isOngoing(now time.Time) bool {
	return s.err != nil && now.Sub(s.lastAt) <= s.maxGap()
}

// add records an error, and returns how long the streak has lasted.
func (s *errorStreak) add(err error, now time.Time) time.Duration {
	if !s.isOngoing(now) {
		s.firstAt, s.loggedAt = now, time.Time{}
	}
	s.err, s.lastAt = err, now
	return now.Sub(s.firstAt)
}

// shouldLog reports whether to log the streak now: after inputGracePeriod, and then once a minute.
func (s *errorStreak) shouldLog() bool {
	if s.lastAt.Sub(s.firstAt) < inputGracePeriod || s.lastAt.Sub(s.loggedAt) < time.Minute {
		return false
	}
	s.loggedAt = s.lastAt
	return true
}

// persistentError returns the latest error if the streak is ongoing and has lasted for
// inputGracePeriod, or else nil.
func (s *errorStreak) persistentError(now time.Time) error {
	if !s.isOngoing(now) || s.lastAt.Sub(s.firstAt) < inputGracePeriod {
		return nil
	}
	return s.err
}

// classifyFetchError decides what a fetch error means, given how long its streak has lasted. It
// returns nil if the fetch should be retried. Otherwise it returns err wrapped in ErrInput or
// ErrInputUnreadable.
func classifyFetchError(err error, lasted time.Duration) error {
	_, dataLoss := errors.AsType[*kgo.ErrDataLoss](err)
	inGracePeriod := lasted < inputGracePeriod
	switch {
	case dataLoss || errors.Is(err, kerr.OffsetOutOfRange):
		return fmt.Errorf("%w: %w", errdefs.ErrInput, err)
	case errors.Is(err, kgo.ErrMaxDecompress): // kgo does not retry
		return unreadableError(err, "raise kgo.MaxDecompressBatchBytes")
	case inGracePeriod:
		return nil
	case errors.Is(err, kerr.UnknownTopicID):
		return fmt.Errorf("the topic was deleted or recreated: %w: %w", errdefs.ErrInput, err)
	case errors.Is(err, kerr.TopicAuthorizationFailed):
		return unreadableError(err, "allow Read on the topic")
	case errdefs.IsAny(err, kerr.UnsupportedCompressionType, kerr.UnsupportedVersion):
		return unreadableError(err, "the client's protocol version is too old, check kgo.MaxVersions")
	case errdefs.IsNonRetriable(err):
		return unreadableError(err, "check the client's credentials and ACLs")
	case exceedsSizeLimit(err):
		return unreadableError(err, "raise kgo.BrokerMaxReadBytes or kgo.BrokerMaxWriteBytes, or lower kgo.FetchMaxBytes")
	case errdefs.IsUndecodable(err):
		return unreadableError(errdefs.WithoutSeekAdvice(err), corruptBatchRemedy)
	}
	return nil // dialers, proxies and SASL mechanisms can return any error
}

// exceedsSizeLimit reports whether a request or its response was too large for the client. kgo does not export these errors.
func exceedsSizeLimit(err error) bool { return strings.Contains(err.Error(), "BrokerMax") }

const corruptBatchRemedy = "a batch is corrupt or needs another kgo.WithDecompressor; if no replica has an intact copy, " +
	"move the group's offset past the batch's lastOffset, which kafka-dump-log.sh prints, and start once with OnMismatch(OffsetAhead, Accept)"

func unreadableError(err error, remedy string) error {
	return fmt.Errorf("%w: %w (%s)", errdefs.ErrInputUnreadable, err, remedy)
}
