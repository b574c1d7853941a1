package stream

import (
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/misread"
	"github.com/kafkafence/persistence/stream/internal/rows"
)

// This file shows the keys that By and Regroup compute from a topic's records to the monitor of misreads.

// withSampledKeys makes the sources of a By sample the keys that they write to its links.
func (in keyed) withSampledKeys(keyType reflect.Type) keyed {
	link := in.link
	in.link = func(to *step, side string, withValues bool) map[string]reader {
		readers := link(to, side, withValues)
		for i, sender := range to.senders {
			topic := to.Inputs[i].Topic
			readsEvents := sender.Kind == definition.KindSource && !sender.ReadsOnlyRows()
			if readers[topic] != nil && readsEvents {
				from := sender.source
				sender.groupings[topic] = misread.Grouping{
					Step: to.Name, Topic: from.topic, Type: from.codec.ValueType, KeyType: keyType, Document: from.codec.Document,
				}
			}
		}
		return readers
	}
	return in
}

// sampleKeysIn makes the first step of a Regroup sample its groups, if its rows come from a topic.
func (g *regrouping) sampleKeysIn(first *step) {
	if g.in.topic != nil {
		values := g.in.values
		first.groupings[g.deltas] = misread.Grouping{
			Step: g.name, Topic: g.in.topic.name, Type: values.Codec.ValueType, KeyType: g.keys.goType, Document: values.Document,
		}
	}
}

// linkSampler samples the keys that a step writes to one link.
type linkSampler struct {
	link string
	*misread.GroupSampler
}

// sampleGroupings gives the step's spec its samplers. They belong to the spec, because several members can share a job.
func (s *step) sampleGroupings(spec *call.Spec, monitor *misread.Monitor) {
	var samplers []linkSampler
	for _, link := range s.Links {
		if grouping, isGrouped := s.groupings[link]; isGrouped {
			samplers = append(samplers, linkSampler{link, monitor.GroupSampler(grouping)})
		}
	}
	spec.Samplers = samplers
}

// sampleEventKeys takes the value of a source's record, with the records that the source writes for it.
func sampleEventKeys(k *call.Key, value []byte, written []*kgo.Record) {
	samplers, _ := k.Samplers().([]linkSampler)
	for _, sampler := range samplers {
		for _, record := range written {
			if record.Topic == sampler.link && sampler.Wants(record.Key) {
				sampler.Examine(record.Key, value)
			}
		}
	}
}

// sampleRowGroup takes a change in the first step of a Regroup.
func sampleRowGroup(k *call.Key, change rows.Message) {
	samplers, _ := k.Samplers().([]linkSampler)
	for _, sampler := range samplers {
		if change.Ref != "" && sampler.Wants([]byte(change.Ref)) {
			sampler.Examine([]byte(change.Ref), []byte(change.Value))
		}
	}
}
