package sampling

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
)

// This file shows keys to the monitor of misreads.

// compareSides makes the spec of a step with several sides show their keys to a monitor. Only strings need
// that, because a key of any other type fails to decode in the wrong encoding.
func compareSides(s *graph.Step, spec *call.Spec, monitor *misread.Monitor) {
	hasOwnKeys := s.Kind == definition.KindTableJoin // both sides have the left table's keys
	if s.Key != "string" || hasOwnKeys {
		return
	}
	observers := keyObservers(s, monitor)
	if len(observers) == 0 {
		return
	}

	emptyKey, _ := keys.Encode("")
	spec.WrapFold(func(ctx context.Context, k *call.Key, record *kgo.Record, fold call.FoldFunc) error {
		if key := k.KeyString(); key != string(emptyKey) { // no serializer has written that
			for _, o := range observers {
				if o.link == record.Topic {
					o.side.Observe(key, record.Offset)
				}
			}
		}
		return fold(ctx, k, record)
	})
}

// keyObserver passes the keys in a link to one comparison.
type keyObserver struct {
	link string
	side *misread.KeySide
}

// keyObservers adds a comparison for each pair of the step's sides. The merged streams of one side need not
// match each other.
func keyObservers(s *graph.Step, monitor *misread.Monitor) (observers []keyObserver) {
	links := make(map[string][]string) // by side
	topics := make(map[string]string)  // by side
	for i, sender := range s.Senders {
		link := s.Inputs[i].Topic
		side := s.InputsByTopic[link].Side
		links[side] = append(links[side], link)
		topics[side] = firstTopic(sender)
	}

	observe := func(side string, keys *misread.KeySide) {
		for _, link := range links[side] {
			observers = append(observers, keyObserver{link, keys})
		}
	}
	sides := slices.Sorted(maps.Keys(links))
	for i, first := range sides {
		for _, second := range sides[i+1:] {
			left, right := monitor.MatchKeys(s.Operation(), topics[first], topics[second])
			observe(first, left)
			observe(second, right)
		}
	}
	return observers
}

// firstTopic returns the user's topic that the step's keys most likely come from. Results have the keys of
// their left side.
func firstTopic(s *graph.Step) string {
	if s.Source != nil {
		return s.Source.Topic
	}
	return firstTopic(s.Senders[0])
}
