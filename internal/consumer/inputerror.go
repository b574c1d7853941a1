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

// What kgo cannot fetch by itself it hands over as an error, and most of it tries again:
// with pauses that grow to 5 s, so that one error follows the other as long as the
// trouble lasts.
const (
	// inputPatience is how long an input may not be readable before that counts.
	inputPatience = 30 * time.Second
	// inputPause is how far apart two errors can be that belong to one trouble, at least. To find out that nobody
	// answers, a connection takes 10 s, or what the user's options say.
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

// trouble is a run of errors without a record in between.
type trouble struct {
	err         error
	since, last time.Time
	told        time.Time
	took        time.Duration // to find out that nobody answers
}

// pause is how far apart its errors can be.
func (t *trouble) pause() time.Duration { return max(inputPause, t.took+inputPause/2) }

// note takes the next error, and returns how long there have been some.
func (t *trouble) note(err error, now time.Time) time.Duration {
	if t.err == nil || now.Sub(t.last) > t.pause() {
		t.since, t.told = now, time.Time{}
	}
	t.err, t.last = err, now
	return now.Sub(t.since)
}

// tell reports whether the log is to have a run of errors now: once it has lasted, and then each minute.
func (t *trouble) tell() bool {
	if t.last.Sub(t.since) < inputPatience || t.last.Sub(t.told) < time.Minute {
		return false
	}
	t.told = t.last
	return true
}

// lasting is the last error, if there have been some for so long that the partition
// does not count as served.
func (t *trouble) lasting(now time.Time) error {
	if t.err == nil || now.Sub(t.last) > t.pause() || t.last.Sub(t.since) < inputPatience {
		return nil
	}
	return t.err
}

// inputFailure decides what an error of a fetch means after so long a trouble: nil, if it
// may pass, else ErrInput or ErrInputUnreadable with the error.
func inputFailure(err error, lasted time.Duration) error {
	var broker *kerr.Error
	_, loss := errors.AsType[*kgo.ErrDataLoss](err)
	patient := lasted < inputPatience
	switch {
	case loss || errors.Is(err, kerr.OffsetOutOfRange):
		return fmt.Errorf("%w: %w", errdefs.ErrInput, err)
	case errors.Is(err, kgo.ErrMaxDecompress): // kgo does not try again
		return unreadable(err, "raise kgo.MaxDecompressBatchBytes")
	case strings.HasPrefix(err.Error(), "unknown magic "): // kgo goes on behind it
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
