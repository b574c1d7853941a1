package windowing

import (
	"errors"
	"fmt"
	"time"
)

const (
	maxDuration        = 100 * 365 * 24 * time.Hour
	maxWindowsPerEvent = 10_000
)

// problems collects the invalid arguments of a constructor.
type problems []error

func (p *problems) add(format string, args ...any) { *p = append(*p, fmt.Errorf(format, args...)) }

// millis returns d in milliseconds. It adds a problem for the argument called name unless d is a whole number
// of milliseconds between least and maxDuration.
func (p *problems) millis(name string, d, least time.Duration) int64 {
	switch {
	case d > maxDuration:
		p.add("%s %v: must be at most 100 years (%v); to keep state for ever, use a plain flow.Spec", name, d, maxDuration)
	case d > 0 && d%time.Millisecond != 0:
		p.add("%s %v: must be a whole number of milliseconds, as Kafka timestamps are; round it, or add the unit, as in 5*time.Second", name, d)
	case d < least:
		p.add("%s %v: must be at least %v", name, d, least)
	}
	return d.Milliseconds()
}

// err joins the problems and the errors in others into one error about the operation called what. It returns
// nil if there is nothing to report.
func (p problems) err(what string, others []error) error {
	if err := errors.Join(append(p, others...)...); err != nil {
		return fmt.Errorf("window: invalid %s: %w", what, err)
	}
	return nil
}
