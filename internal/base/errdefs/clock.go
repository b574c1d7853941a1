package errdefs

import (
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
)

// ErrClock begins the error for a record that the brokers reject because it has the member's current time.
var ErrClock = errors.New("this member's clock disagrees with the brokers' clocks")

// presentAge is the age up to which a timestamp counts as the member's current time. It covers the way to the broker and back.
const presentAge = time.Minute

// ExplainTimestamp names the clocks as the cause of a failed write, if the brokers have rejected the member's current time.
// A record without a timestamp gets that time. Other errors, and nil, are returned unchanged.
func ExplainTimestamp(err error, timestamp, now time.Time) error {
	age := now.Sub(timestamp)
	isPresent := age >= 0 && age <= presentAge
	if !isPresent || !errors.Is(err, kerr.InvalidTimestamp) {
		return err
	}
	return fmt.Errorf("%w: they reject its current time, %s (%w); correct the clock that is wrong",
		ErrClock, timestamp.UTC().Format(time.RFC3339), err)
}
