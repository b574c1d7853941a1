package random

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file checks what a random job has written. Only checkModel uses the model's results, so the rest holds whatever an
// operator has done.

const randomLateTopic, randomDeadTopic = "random.late", "random.dead-letters"

// randomOutcome is what a random job has written.
type randomOutcome struct {
	*randomJob
	t        testing.TB
	read     func(topic string) []*kgo.Record
	replayed map[string]bool // by letterID
}

func letterID(r *kgo.Record) string { return fmt.Sprint(r.Topic, r.Partition, r.Offset) }

func (o randomOutcome) letters() []*kgo.Record {
	if !o.config.DeadLetters {
		return o.read(randomLateTopic)
	}
	return slices.Concat(o.read(randomDeadTopic), o.read(randomLateTopic))
}

func (e modelEvent) String() string {
	return fmt.Sprintf("%q at %d (%d): %d %q #%d", e.key[max(len(e.key)-8, 0):], e.time-modelStart, cmp.Or(e.At, e.time)-modelStart, e.N, e.Text, e.ID)
}

func describeEvents(events []modelEvent) (all []string) {
	for _, e := range events {
		all = append(all, e.String())
	}
	return all
}

// check needs a job that has processed all input. If all replays must agree, it returns the results of each key of the
// folds in time order.
func (o randomOutcome) check() (orders map[string][]string) {
	got := map[string][]modelEvent{}
	for topic := range o.want {
		for _, r := range o.read(topic) {
			e := modelEvent{key: string(r.Key), time: r.Timestamp.UnixMilli()}
			require.NoError(o.t, json.Unmarshal(r.Value, &e.item))
			require.False(o.t, slices.ContainsFunc(got[topic], func(earlier modelEvent) bool { return earlier.ID == e.ID }), "%s has a window or result twice: %v", topic, e)
			got[topic] = append(got[topic], e)
		}
	}
	misses := o.misses()
	for _, name := range slices.Sorted(maps.Keys(o.consumers)) {
		o.checkAccount(name, got, misses[name])
	}
	if o.predictable && len(o.replayed) == 0 {
		description, err := streamtest.Describe(o.Job)
		require.NoError(o.t, err)
		for _, s := range description.Steps { // the first difference is the cause of the others
			for _, topic := range s.Outputs {
				o.checkModel(topic, got[topic])
			}
		}
	}
	orders = map[string][]string{}
	for _, s := range o.senders {
		if !s.ordered {
			continue
		}
		times := map[string]int64{}
		for _, e := range got[s.name] {
			require.GreaterOrEqual(o.t, e.At, times[e.key], "a key's time goes back in %s: %v", s.name, e)
			times[e.key] = e.At
			orders[s.name+" "+e.key] = append(orders[s.name+" "+e.key], e.String())
		}
	}
	if !o.predictable {
		return nil
	}
	return orders
}

// checkModel compares an output's events, and the order of each lane.
func (o randomOutcome) checkModel(topic string, got []modelEvent) {
	want := o.want[topic]
	require.Equal(o.t, slices.Sorted(slices.Values(describeEvents(want))), slices.Sorted(slices.Values(describeEvents(got))), "the results in %s", topic)
	previous := map[string]int{}
	for _, e := range want {
		i := slices.IndexFunc(got, func(g modelEvent) bool { return g.ID == e.ID })
		require.Equal(o.t, e.key, got[i].key)
		require.GreaterOrEqual(o.t, i, previous[e.lane], "the order of emission in %s: %v must follow %v", topic, e, got[previous[e.lane]])
		previous[e.lane] = i
	}
}

// checkResultsAtOnce needs a job that has processed all input but lastRecords. A fold that reads a source without Wait or
// Grace has nothing to wait for.
func (o randomOutcome) checkResultsAtOnce() {
	description, err := streamtest.Describe(o.Job)
	require.NoError(o.t, err)
	for _, s := range description.Steps {
		if from := o.senders["random.source-"+s.Inputs[0].Topic]; from != nil && s.Partitioner == "" && from.source.period[0] == 0 && o.senders[s.Group].eager {
			require.Equal(o.t, len(o.want[s.Name]), len(o.read(s.Name)), "the results that %s shows at once", s.Name)
		}
	}
}

// checkReplays checks that a fold takes every replayed event, and that no dead letter remains after a repair.
func (o randomOutcome) checkReplays(repaired bool) {
	description, err := streamtest.Describe(o.Job)
	require.NoError(o.t, err)
	for name, misses := range o.misses() {
		isFold := slices.ContainsFunc(description.Steps, func(s definition.Step) bool { return s.Kind == "fold" && strings.HasPrefix(name, s.Group+".") })
		for _, m := range misses {
			if m.replayed {
				continue
			}
			require.False(o.t, repaired && !m.late, "%s has a dead letter after the repair: #%d", name, m.id)
			wasReplayed := slices.ContainsFunc(misses, func(other miss) bool { return other.id == m.id && other.replayed })
			require.False(o.t, isFold && m.late && wasReplayed, "a replay is late for the fold %s: #%d", name, m.id)
		}
	}
}

// miss says that a dead letter or late record stands for an event of a consumer.
type miss struct {
	id             uint64 // 0 for a record of the link to a Count, which has no values
	late, replayed bool
}

// misses returns what the dead letters and late records say, by consumer.
func (o randomOutcome) misses() map[string][]miss {
	all := map[string][]miss{}
	for _, r := range o.letters() {
		add := func(name string, from *sender) {
			if parts := strings.Split(name, "."); len(parts) == 4 { // a link
				name = strings.Join(parts[:3], ".")
			}
			require.NotNil(o.t, o.consumers[name], "a letter names %s", name)
			for _, v := range o.itemsIn(r, from, o.consumers[name]) {
				all[name] = append(all[name], miss{v.ID, r.Topic == randomLateTopic, o.replayed[letterID(r)]})
			}
		}
		if r.Topic == randomDeadTopic {
			require.Contains(o.t, streamtest.HeaderOf(r, "kafka_dlt-exception-message"), errBadItem.Error())
		}
		names := func(header string) []string {
			return strings.Fields(strings.ReplaceAll(streamtest.HeaderOf(r, header), ",", " "))
		}
		for _, name := range names(format.StreamConsumers) {
			add(name, o.senders[streamtest.HeaderOf(r, format.StreamStep)])
		}
		for _, group := range names(format.StreamReaders) {
			topic := streamtest.HeaderOf(r, format.OriginalTopic)
			if source := o.senders["random.source-"+topic]; source != nil {
				add(o.sideOf(group, source), source)
			} else {
				add(topic, nil)
			}
		}
	}
	return all
}

// sideOf returns the name of the consumer through which a step reads a source itself.
func (o randomOutcome) sideOf(group string, source *sender) string {
	for _, name := range []string{group + ".in-left", group + ".in-right"} {
		if c := o.consumers[name]; c != nil && c.routes[0].from == source {
			return name
		}
	}
	return group + ".in"
}

// itemsIn returns the events that a consumer would have got for a letter. from is nil if that holds a record of its link.
func (o randomOutcome) itemsIn(letter *kgo.Record, from *sender, c *consumer) []item {
	if from != nil {
		v, err := from.decode(string(letter.Key), letter.Value)
		require.NoError(o.t, err)
		items, _ := follow(c.routes, from, v)
		return items
	}
	var v struct {
		item
		Item item // of a pricedItem
	}
	if !c.counted || len(letter.Value) > 0 {
		require.NoError(o.t, json.Unmarshal(bytes.TrimLeft(letter.Value, "\x01"+utf8Mark), &v))
	}
	return []item{{ID: cmp.Or(v.ID, v.Item.ID)}}
}

// routed returns the events that the senders have really had for a consumer.
func (c *consumer) routed(got map[string][]modelEvent) (all []modelEvent) {
	for _, r := range c.routes {
		sent := got[r.from.name]
		if r.from.source != nil {
			sent = r.from.events
		}
		for _, e := range sent {
			items, _ := r.apply(e.item)
			for _, e.item = range items {
				all = append(all, e)
			}
		}
	}
	return all
}

// checkAccount checks that each event of a consumer has either taken effect, or is in one letter that was not replayed.
func (o randomOutcome) checkAccount(name string, got map[string][]modelEvent, misses []miss) {
	c, used, counted := o.consumers[name], map[uint64]int{}, 0
	for _, e := range got[name] {
		used[e.ID]++
	}
	if c.step != nil {
		for _, e := range got[c.step.name] {
			counted += e.Count
			for _, id := range e.Uses[c.side] {
				used[id]++
			}
		}
	}
	open, late, failed := map[uint64]int{}, map[uint64]bool{}, map[uint64]bool{}
	for _, m := range misses {
		if !m.replayed {
			open[m.id]++
		}
		late[m.id], failed[m.id] = late[m.id] || m.late, failed[m.id] || !m.late
	}
	taken := -open[0]
	delete(open, 0)
	for _, e := range c.routed(got) {
		n, letters := used[e.ID], open[e.ID]
		tookEffect := c.counted || c.least <= n && n <= c.most
		require.True(o.t, letters == 0 && tookEffect || letters == 1 && n == 0, "%s has an event in %d results and %d letters: %v", name, n, letters, e)
		mustCount := e.mustCount || (e.mustFold && c.step != nil && c.step.isFold)
		require.False(o.t, mustCount && late[e.ID] && !failed[e.ID], "an ordinary event is late for %s: %v", name, e)
		taken += 1 - letters
		delete(used, e.ID)
		delete(open, e.ID)
	}
	require.Empty(o.t, used, "%s has used events that nobody sent", name)
	require.Empty(o.t, open, "%s has letters for events that nobody sent", name)
	if c.counted {
		require.True(o.t, c.least*taken <= counted && counted <= c.most*taken, "%s has taken %d events, and counted %d", name, taken, counted)
	}
}
