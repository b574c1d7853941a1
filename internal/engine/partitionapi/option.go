package partitionapi

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/extension"
)

// option is recognized by persistence.New through its sealed value. The embedded Option has no effect.
type option[T any] struct {
	persistence.Option
	sealed.Value[T]
}

// Option returns the option that gives a module the settings.
func Option(settings extension.Settings) persistence.Option {
	return option[extension.Settings]{persistence.Kafka(), sealed.New(settings)}
}

// BudgetOption is like persistence.MemoryBudget, for tests that observe the budget or need less than budget.MinBytes.
func BudgetOption(b *budget.Budget) persistence.Option {
	return option[*budget.Budget]{persistence.Kafka(), sealed.New(b)}
}

// PastUntilOption returns the option that sets extension.PastUntil.
func PastUntilOption(date time.Time) persistence.Option {
	return option[extension.PastUntil]{persistence.Kafka(), sealed.New(extension.PastUntil(date))}
}

// SentUntilOption returns the option that sets extension.SentUntil.
func SentUntilOption(millis extension.SentUntil) persistence.Option {
	return option[extension.SentUntil]{persistence.Kafka(), sealed.New(millis)}
}

// TickObserverOption returns the option that sets extension.TickObserver.
func TickObserverOption(observe extension.TickObserver) persistence.Option {
	return option[extension.TickObserver]{persistence.Kafka(), sealed.New(observe)}
}

// AwaitsAllTimes reports whether a test waits for every advance of a job's time. It must not block, and must be safe for concurrent use.
type AwaitsAllTimes func() bool

// AwaitsAllTimesOption makes a job withhold no announcement while awaits returns true. A module ignores it.
func AwaitsAllTimesOption(awaits AwaitsAllTimes) persistence.Option {
	return option[AwaitsAllTimes]{persistence.Kafka(), sealed.New(awaits)}
}

// FindAwaitsAllTimes returns the argument of AwaitsAllTimesOption, or else a function that returns false.
func FindAwaitsAllTimes(opts []persistence.Option) (_ AwaitsAllTimes, found bool) {
	for _, o := range opts {
		if holder, ok := o.(sealed.Holder[AwaitsAllTimes]); ok {
			return sealed.Open(holder), true
		}
	}
	return func() bool { return false }, false
}

// Resolve returns the values that a module with these options would have. It does not connect.
func Resolve(opts ...persistence.Option) extension.Resolved {
	return sealed.Open(new(persistence.Module)).Resolve(opts)
}
