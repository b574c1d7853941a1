package engine

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/link"
)

// This file validates links, and gives the records that are emitted to them their time.

// checkLinks validates Spec.Links and Spec.LinkDelay.
func (s *Spec) checkLinks(invalid func(string, ...any)) {
	if len(s.Links) > 0 && s.Clock != WatermarkClock {
		invalid("Links: requires WatermarkClock")
	}
	if s.LinkDelay < 0 {
		invalid("LinkDelay %v: must not be negative", s.LinkDelay)
	}
	checkLinkNames(invalid, s.Links, s.Poison.topic, s.TimerPoison.topic, s.LateTopic)
}

// checkLinkNames validates the Links of a flow or transform, whose failed and late events go to otherOutputs.
func checkLinkNames(invalid func(string, ...any), links []string, otherOutputs ...string) {
	for i, topic := range links {
		switch {
		case topic == "":
			invalid("Links[%d]: is empty; name a topic", i)
		case slices.Index(links, topic) < i:
			invalid("Links[%d]: %q is listed twice", i, topic)
		case slices.Contains(otherOutputs, topic):
			invalid("Links[%d]: %q also receives dead letters or late events; use a new topic for the link", i, topic)
		}
	}
}

// checkLinksNotConsumed fails if a link is one of the inputs. Its time would depend on itself, and never advance.
func checkLinksNotConsumed(targets []link.Target) error {
	for _, t := range targets {
		if !t.Rekeyed && slices.Contains(t.Inputs, t.Topic) {
			return fmt.Errorf("flow: link %q is consumed by the service itself, so its time would wait for itself; "+
				"consume it in another service, or use Spec.Rekey to change only the key", t.Topic)
		}
	}
	return nil
}

func linkTopics(links []string) (all []outputTopic) {
	for _, topic := range links {
		all = append(all, outputTopic{"link", topic})
	}
	return all
}

// ceilMillis rounds up to whole milliseconds.
func ceilMillis(d time.Duration) int64 {
	if d%time.Millisecond > 0 {
		return d.Milliseconds() + 1
	}
	return d.Milliseconds()
}

// linkOutputs returns nil if Spec.Links is empty.
func (s *Spec) linkOutputs() *link.Outputs {
	if len(s.Links) == 0 {
		return nil
	}
	outputs := &link.Outputs{Delay: ceilMillis(s.LinkDelay)}
	for _, topic := range s.Links {
		if s.rekeysTo(topic) {
			outputs.Reserved = append(outputs.Reserved, topic)
		} else {
			outputs.Links = append(outputs.Links, topic)
		}
	}
	return outputs
}

// linkTargets returns all topics to which a partition with the given inputs announces its time.
func (s *Spec) linkTargets(inputs []persistence.Input) (all []link.Target) {
	for _, r := range s.Rekey {
		i := slices.IndexFunc(all, func(t link.Target) bool { return t.Topic == r.To })
		if i < 0 {
			i, all = len(all), append(all, link.Target{Topic: r.To, Rekeyed: true})
		}
		all[i].Inputs = append(all[i].Inputs, r.From)
		slices.Sort(all[i].Inputs)
		all[i].Source = strings.Join(all[i].Inputs, "+")
	}
	lag := s.timerDelay()
	if s.InOrder && s.Step == nil {
		lag = ceilMillis(s.Grace) + 1
	}
	return append(all, targetsOf(s.linkOutputs(), inputs, lag)...)
}

// targetsOf returns the targets for the links of outputs, which may be nil. The primary input names the sender, so
// that adding an input does not make it another one.
func targetsOf(outputs *link.Outputs, inputs []persistence.Input, lag int64) (all []link.Target) {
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

// stampOutputs replaces the records for links among outputs[from:] with those to write.
func stampOutputs(links *link.Outputs, outputs []*kgo.Record, from int, describe func() link.Call) error {
	var c link.Call
	for i := from; i < len(outputs); i++ {
		isLink, err := links.IsLink(outputs[i])
		if err != nil {
			return err
		}
		if !isLink {
			continue
		}
		if c.Order == nil {
			c = describe()
		}
		stamped, err := links.Stamp(outputs[i], c, i)
		if err != nil {
			return err
		}
		outputs[i] = stamped
	}
	return nil
}

// stampFrom applies stampOutputs to the call's outputs. An error fails the attempt when user code returns.
func (k *Key) stampFrom(first int) {
	if k.scope.err == nil {
		k.scope.err = stampOutputs(k.scope.config.links, k.outputs, first, k.linkCall)
	}
}

func (k *Key) linkCall() link.Call {
	c := link.Call{Time: k.EventTime().UnixMilli(), Now: k.now}
	if t := k.scope.task; t != nil && t.behind > 0 && !k.scope.config.spec.Step.IsJoin { // outputs may keep the event's own time, and get its place as their source time
		c.Time = t.ownTime()
		c.Now = max(k.now, t.eventTime+k.scope.config.links.Delay)
	}
	switch t := k.scope.task; {
	case t != nil && t.rekeyed:
		c.Order = link.OrderOf(t.event).FromInput(int(t.source.input))
	case t != nil:
		c.Order, c.Inherited = link.EventOrder(t.event.Topic, k.partition, t.event.Offset), t.event.Timestamp
	case k.scope.timer != "" && k.scope.config.foldsAtOnce:
		c.Order = link.LeadingTimerOrder(k.now, k.key, k.scope.timer)
	case k.scope.timer != "":
		c.Order = link.TimerOrder(k.now, k.key, k.scope.timer)
	default:
		c.Order = link.TickOrder(k.partition, k.key)
	}
	return c
}

// timerDue returns when a timer that is set to the given time is due. With links that is never before the call's
// clock, because an earlier time may have been announced.
func (k *Key) timerDue(at time.Time) int64 {
	if links := k.scope.config.links; links != nil && len(links.Links) > 0 {
		return max(dueMillis(at), k.now)
	}
	return dueMillis(at)
}

// userEvent returns the task's event as user code sees it. With keepOriginal, assignments to the result's fields do not
// change the task.
func (t *task) userEvent(keepOriginal bool) *kgo.Record {
	switch {
	case t.rekeyed:
		return link.Restore(t.event, time.UnixMilli(t.eventTime))
	case keepOriginal:
		return new(*t.event)
	}
	return t.event
}
