package call

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// This file has what a Spec says about links and rekeyed topics.

// linkOutputs returns the settings for the headers of the records that calls emit to links, or nil if Spec.Links is
// empty. A link that a Rekey writes is reserved for the forwarded events.
func (s *Spec) linkOutputs() *link.Outputs {
	if len(s.Links) == 0 {
		return nil
	}

	outputs := &link.Outputs{
		Delay:        timing.CeilMillis(s.Time.LinkDelay()),
		InPlace:      s.EmitsNewRecords(),
		AllowsOlder:  s.ManagedLinks(),
		WaitingLinks: s.Time.OnlyDelayedLinks(),
	}
	for _, topic := range s.Links {
		if s.rekeysTo(topic) {
			outputs.RekeyOnlyLinks = append(outputs.RekeyOnlyLinks, topic)
		} else {
			outputs.Links = append(outputs.Links, topic)
		}
	}
	return outputs
}

// LinkTargets returns all topics to which a partition with the given inputs announces its time.
func (s *Spec) LinkTargets(inputs []consumer.Input) (all []link.Target) {
	// Several inputs can be rekeyed to one topic, and then share a target.
	for _, r := range s.Rekey {
		i := slices.IndexFunc(all, func(t link.Target) bool { return t.Topic == r.To })
		if i < 0 {
			i = len(all)
			all = append(all, link.Target{Topic: r.To, Rekeyed: true})
		}
		all[i].Inputs = append(all[i].Inputs, r.From)
		slices.Sort(all[i].Inputs)
		all[i].Source = strings.Join(all[i].Inputs, "+")
	}

	for _, t := range TargetsOf(s.linkOutputs(), inputs, s.Time.LinkLag()) {
		t.Source = cmp.Or(s.LinkSource, t.Source)
		t.Untimed = slices.Contains(s.UntimedLinks, t.Topic)
		if !s.Time.HasOnlyRows() { // a link needs at least one input that gives it a time
			t.UntimedInputs = s.UntimedInputs
		}
		all = append(all, t)
	}
	return all
}

// TargetsOf returns the targets for the links of outputs, which may be nil. The primary input names the sender, so
// that adding an input does not make it another one.
func TargetsOf(outputs *link.Outputs, inputs []consumer.Input, lag int64) (all []link.Target) {
	if outputs == nil {
		return nil
	}
	var topics []string
	for _, in := range inputs {
		topics = append(topics, in.Topic)
	}
	for _, topic := range outputs.Links {
		all = append(all, link.Target{Topic: topic, Source: topics[0], Inputs: topics, Lag: lag, Delay: outputs.Delay})
	}
	return all
}

// AllLinkInputs returns the topics that are links if the flow consumes them.
func (s *Spec) AllLinkInputs() []string {
	topics := slices.Clone(s.LinkInputs)
	for _, r := range s.Rekey {
		topics = append(topics, r.To)
	}
	return topics
}

func (s *Spec) linkOrderTime(t *Task) int64 {
	if s.Time.OnlyDelayedLinks() == nil {
		return t.OrderTime
	}
	return max(t.OrderTime-t.Waited, t.EventTime())
}

// Rekey is the engine's copy of flow.Rekey, which has the documentation.
type Rekey struct {
	From, To string
	Key      func(event *kgo.Record) ([]byte, error)
}

// RekeyOf returns the Rekey of an input, or nil.
func (s *Spec) RekeyOf(topic string) *Rekey {
	if i := slices.IndexFunc(s.Rekey, func(r Rekey) bool { return r.From == topic }); i >= 0 {
		return &s.Rekey[i]
	}
	return nil
}

// rekeyStateKeys are the state keys under which events are forwarded. They have no state, but their tombstones
// hold the source offsets that keep a replay from forwarding an event twice.
var rekeyStateKeys = func() (keys [16][]byte) {
	for i := range keys {
		keys[i] = strconv.AppendInt([]byte(format.RekeyLanePrefix), int64(i), 10)
	}
	return keys
}()

func (s *Spec) rekeysTo(topic string) bool {
	return slices.ContainsFunc(s.Rekey, func(r Rekey) bool { return r.To == topic })
}

// emptyKeyError is the failure of an event for which Rekey.Key returns no key. It matches ErrNoKey.
type emptyKeyError struct{ eventKey string }

func (e emptyKeyError) Error() string {
	return fmt.Sprintf("Rekey.Key returned an empty key for the event with key %.80q; return a key for every event, or set Spec.Poison", e.eventKey)
}

func (emptyKeyError) Is(target error) bool { return target == failure.ErrNoKey }

// Forward returns the record that forwards a task's event, and the state key under which it is emitted.
func (s *Spec) Forward(r *Rekey, t *Task) (forwarded *kgo.Record, stateKey []byte, err error) {
	var key []byte
	event := t.Event
	err = usercode.Guard(func() (err error) {
		key, err = r.Key(event)
		return err
	})
	if err == nil && len(key) == 0 {
		err = emptyKeyError{string(event.Key)}
	}
	if err != nil {
		return nil, nil, fmt.Errorf("rekeying to %s: %w", r.To, err)
	}

	output := &kgo.Record{Topic: r.To, Key: key, Value: event.Value, Headers: event.Headers, Context: event.Context}
	times := format.Rekeyed{EventTime: t.OrderTime, SourceTime: t.InputTime}
	forwarded = link.Record(output, times, s.forwardedOrder(r, t))
	return forwarded, rekeyStateKeys[format.Shard(key, len(rekeyStateKeys))], nil
}

// forwardedOrder returns what orders a forwarded event among those of its time. It is nil unless the spec asks for an order,
// with InOrder or by listing the topic in Links.
func (s *Spec) forwardedOrder(r *Rekey, t *Task) link.Order {
	if !s.Time.InOrder() && !slices.Contains(s.Links, r.To) {
		return nil
	}

	event := t.Event
	if t.FromLink { // its offset depends on how the senders' writes have interleaved
		return link.OrderOf(event).Output(0)
	}
	return link.EventOrder(event.Topic, event.Partition, event.Offset).Output(0)
}
