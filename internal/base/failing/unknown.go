package failing

import (
	"errors"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// unknownGap is the time without an unknown schema ID that ends a series of them.
const unknownGap = 5 * time.Minute

// unknownSchemas is a series of dead letters with unknown schema IDs. Successes do not end it, because the cause is often
// one of several producers or subjects.
type unknownSchemas struct {
	report Report
	newest time.Time
}

// isUnknownSchema reports whether a failure belongs to such a series. A stage only repeats the failure of its input.
func isUnknownSchema(s Subject, cause error) bool {
	return s.Stage == 0 && errors.Is(cause, errdefs.ErrUnknownSchema)
}

func (u *unknownSchemas) add(now time.Time, cause error) {
	if now.Sub(u.newest) >= unknownGap {
		u.report = Report{What: "events with an unknown schema ID", Since: now}
	}
	u.newest = now
	u.report.Failures++
	u.report.Err = cause
}

// current returns nil unless the series is worth reporting.
func (u *unknownSchemas) current(now time.Time) *Report {
	if u.report.Failures < reportAt || now.Sub(u.newest) >= unknownGap {
		return nil
	}
	return new(u.report)
}
