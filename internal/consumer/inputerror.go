package consumer

import (
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
)

// kgo reports fetch errors from PollFetches and retries most of them, with a backoff of up to 5 s. A
// persistent problem therefore appears as a streak of errors.
const (
	// inputGracePeriod is how long an input can be unreadable before it is reported as interrupted or
	// has failed.
	inputPatience = 30 * time.Second
	// streakGap is the time without an error that ends a streak. It exceeds kgo's default dial timeout
	// of 10 s; errorStreak.maxGap extends it for longer timeouts.
	inputPause = 20 * time.Second
)

// OnBrokerConnect implements kgo.HookBrokerConnect. kgo does not report an unreachable leader as a fetch error.
func (l *Poller) OnBrokerConnect(b kgo.BrokerMetadata, took time.Duration, _ net.Conn, err error) {
	if err == nil {
		return
	}
	for _, p := range l.All() {
		for _, in := range p.All {
			if leader, _, _ := l.Client.PartitionLeader(in.Topic.Name, in.ID); leader == b.NodeID {
				in.suspend(err, took)
			}
		}
	}
}

// errorStreak tracks consecutive fetch errors with no record between them. The zero value is an
// empty streak.
type trouble struct {
	err         error
	since, last time.Time
	told        time.Time
	took        time.Duration // duration of the last failed connection attempt
}

// maxGap returns the longest time between two errors of the same streak.
func (t *trouble) pause() time.Duration { return max(inputPause, t.took+inputPause/2) }

// add records an error, and returns how long the streak has lasted.
func (t *trouble) note(err error, now time.Time) time.Duration {
	if t.err == nil || now.Sub(t.last) > t.pause() {
		t.since, t.told = now, time.Time{}
	}
	t.err, t.last = err, now
	return now.Sub(t.since)
}

// shouldLog reports whether to log the streak now: after inputGracePeriod, and then once a minute.
func (t *trouble) tell() bool {
	if t.last.Sub(t.since) < inputPatience || t.last.Sub(t.told) < time.Minute {
		return false
	}
	t.told = t.last
	return true
}

// persistentError returns the latest error if the streak is ongoing and has lasted for
// inputGracePeriod, or else nil.
func (t *trouble) lasting(now time.Time) error {
	if t.err == nil || now.Sub(t.last) > t.pause() || t.last.Sub(t.since) < inputPatience {
		return nil
	}
	return t.err
}

// classifyFetchError decides what a fetch error means, given how long its streak has lasted. It
// returns nil if the fetch should be retried. Otherwise it returns err wrapped in ErrInput or
// ErrInputUnreadable.
func inputFailure(err error, lasted time.Duration) error {
	var broker *kerr.Error
	_, loss := errors.AsType[*kgo.ErrDataLoss](err)
	patient := lasted < inputPatience
	switch {
	case loss || errors.Is(err, kerr.OffsetOutOfRange):
		return fmt.Errorf("%w: %w", errdefs.ErrInput, err)
	case errors.Is(err, kgo.ErrMaxDecompress): // kgo does not retry
		return unreadable(err, "raise kgo.MaxDecompressBatchBytes")
	case strings.HasPrefix(err.Error(), "unknown magic "): // kgo skips the batch, which would lose records
		return unreadable(err, damaged)
	case patient:
		return nil
	case errors.Is(err, kerr.UnknownTopicID):
		return fmt.Errorf("%w: the topic was deleted or recreated: %w", errdefs.ErrInput, err)
	case errors.Is(err, kerr.TopicAuthorizationFailed):
		return unreadable(err, "allow Read on the topic")
	case errdefs.IsAny(err, kerr.UnsupportedCompressionType, kerr.UnsupportedVersion):
		return unreadable(err, "the client's protocol version is too old, check kgo.MaxVersions")
	case errdefs.IsNonRetriable(err):
		return unreadable(err, "check the client's credentials and ACLs")
	case errors.As(err, &broker):
		return nil
	case strings.Contains(err.Error(), "BrokerMax"):
		return unreadable(err, "raise kgo.BrokerMaxReadBytes or kgo.BrokerMaxWriteBytes, or lower kgo.FetchMaxBytes")
	}
	return unreadable(err, damaged)
}

const damaged = "a batch is corrupt or needs another kgo.WithDecompressor; if no replica has an intact copy, move the group's offset past it and start once with OnMismatch(OffsetAhead, Accept)"

func unreadable(err error, remedy string) error {
	return fmt.Errorf("%w: %w (%s)", errdefs.ErrInputUnreadable, err, remedy)
}
