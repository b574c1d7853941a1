package stream

import (
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

func typedEvent[T any](e untyped.Event) Event[T] {
	return Event[T]{coding.As[T](e.Value), e.Key, e.Time, e.Headers}
}
