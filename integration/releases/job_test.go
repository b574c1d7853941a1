package releases

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file hands a job over between a release and the current code. It spells out the names and headers of
// docs/internals/format.md, so that they do not change together with the library.

func testJob(t *testing.T, old, current string) {
	deploy(t, "job", "upgrade and rollback in mid-run", func(d *deployment) {
		d.interruptJob(d.start(old))
		d.interruptJob(d.start(current))
		d.finishJob(d.start(old))
	})
	deploy(t, "job", "upgrade in mid-run on one disk", func(d *deployment) {
		disk := d.TempDir()
		d.interruptJob(d.start(old, "-disk", disk))
		d.countJobRestores()
		require.False(d, d.restoresDuring(func() { d.finishJob(d.start(current, "-disk", disk)) }), "the copies are kept")
	})
	deploy(t, "job", "rollback after a switch to format 2", func(d *deployment) {
		d.interruptJob(d.start(old, "-format", "1"))
		d.interruptJob(d.start(current))
		d.requireJobFormat2()
		d.finishJob(d.start(old))
	})
	deploy(t, "job", "one group", func(d *deployment) { testRollingDeploy(d, old, current) })
}

// countJobRestores includes the steps of the program "job" in restoresDuring.
func (d *deployment) countJobRestores() {
	for step := range jobState {
		d.countRestores(step.stateTopic())
	}
	d.ignoreReadsBeforeDefinition()
}

// expireJobOffsets deletes the groups of all steps.
func (d *deployment) expireJobOffsets() {
	d.Helper()
	d.deleteGroups(d.definition().groups()...)
}

func (d *deployment) deleteGroups(groups ...string) {
	d.Helper()
	deleted, err := kadm.NewClient(d.Admin).DeleteGroups(d.Ctx, groups...)
	require.NoError(d, errors.Join(err, deleted.Error()))
}

// jobStep is the name of a step of the program "job".
type jobStep string

func (s jobStep) group() string      { return "job." + string(s) }
func (s jobStep) stateTopic() string { return s.group() + ".state" }

func (d *deployment) jobSource() jobStep { return jobStep("source-" + d.Input) }

type jobLink struct {
	receiver jobStep
	side     string
	sender   jobStep
}

func (l jobLink) topic() string { return fmt.Sprint(l.receiver.group(), ".", l.side, ".", l.sender) }

// firstLink carries the events of the program "job" to its first fold.
func (d *deployment) firstLink() jobLink { return jobLink{"ranks", "in", d.jobSource()} }

// storedHeader identifies what a step holds, by a header of its snapshot records and a part of the header's value.
type storedHeader struct{ what, header, part string }

// jobState lists what each step holds in mid-run.
var jobState = map[jobStep][]storedHeader{
	"ranks":  {{"timers", "flow.timers", "-new-timer="}},
	"counts": {{"open windows", "flow.timers", "close="}},
	"lists":  {{"open windows", "flow.timers", "close="}},
	"pairs":  {{"events without a partner", "flow.codec", "entry left "}},
}

// interruptJob lets the only member catch up, and then stops it in mid-run. It checks that every partition of every
// step has state, and has events to read in each of its links.
func (d *deployment) interruptJob(m *member) {
	d.Helper()
	d.process(3)

	first := d.firstLink()
	later := []jobLink{{"counts", "in", "ranks"}, {"lists", "in", "ranks"}, {"pairs", "left", d.jobSource()}, {"pairs", "right", "ranks"}}
	releaseLater := d.holdLinks(later...)
	d.produce()
	d.await("the first step has written to the held links", func() bool {
		written := d.written()
		return !slices.ContainsFunc(d.outputs, func(o string) bool { return strings.HasPrefix(o, "rank ") && !slices.Contains(written, o) })
	})
	releaseFirst := d.holdLinks(first)
	d.produce()
	d.awaitInput()
	m.awaitJobCopies()
	m.stop()
	releaseFirst()
	releaseLater()

	d.requireJobDefinition()
	for id := range d.Partitions {
		for _, link := range append(later, first) {
			d.requireUnreadEvents(link, id)
		}
		for step, state := range jobState {
			d.requireJobState(step, id, state...)
		}
	}
}

// finishJob runs the only member until all events, timers and windows that it has inherited have had their results.
func (d *deployment) finishJob(m *member) {
	d.Helper()
	d.check()
	d.process(3)
	m.stop()
	d.check()
}

func (d *deployment) holdLinks(links ...jobLink) (release func()) {
	d.Helper()
	var topics []string
	for _, link := range links {
		topics = append(topics, link.topic())
	}
	return d.hold(topics...)
}

// awaitJobCopies is like awaitCopies, for each step that has a local store.
func (m *member) awaitJobCopies() {
	m.d.Helper()
	for id := range m.d.Partitions {
		m.await(fmt.Sprint("the copies of partition ", id, " are complete"), func(h *health) bool {
			return !slices.ContainsFunc(h.Steps, func(s stepHealth) bool {
				return s.Health.Store.Copies != nil && !s.Health.hasCopy(id, m.d.End(s.Step.stateTopic(), id))
			})
		})
	}
}

func (d *deployment) requireJobDefinition() {
	d.Helper()
	groups := []string{d.jobSource().group()}
	for step := range jobState {
		groups = append(groups, step.group())
	}
	require.ElementsMatch(d, groups, d.definition().groups())
}

func (d *deployment) committedOffset(group, topic string, partition int32) int64 {
	d.Helper()
	return d.commit(group, topic, partition).Offset
}

func (d *deployment) commit(group, topic string, partition int32) wire.Commit {
	d.Helper()
	commit, err := wire.StableOffset(d.Ctx, d.Admin, group, d.Topic(topic), partition)
	require.NoError(d, err)
	return commit
}

func (d *deployment) requireUnreadEvents(link jobLink, partition int32) {
	d.Helper()
	committed := d.committedOffset(link.receiver.group(), link.topic(), partition)
	require.Positive(d, committed, "partition %d of %s was read in part", partition, link.topic())
	isUnreadEvent := func(r *kgo.Record) bool { return r.Offset >= committed && r.Key != nil } // a watermark has no key
	require.True(d, slices.ContainsFunc(d.Read(link.topic(), partition), isUnreadEvent), "partition %d of %s has unread events", partition, link.topic())
}

func (d *deployment) requireJobState(step jobStep, partition int32, state ...storedHeader) {
	d.Helper()
	d.requireState(step.stateTopic(), partition, state...)
}

func (d *deployment) requireState(topic string, partition int32, state ...storedHeader) {
	d.Helper()
	headers := map[string][]kgo.RecordHeader{} // of the keys that are not deleted
	for _, r := range d.Read(topic, partition) {
		if r.Value == nil {
			delete(headers, string(r.Key))
		} else {
			headers[string(r.Key)] = r.Headers
		}
	}
	all := slices.Concat(slices.Collect(maps.Values(headers))...)
	for _, want := range state {
		matches := func(h kgo.RecordHeader) bool {
			return h.Key == want.header && strings.Contains(string(h.Value), want.part)
		}
		require.True(d, slices.ContainsFunc(all, matches), "partition %d of %s has %s", partition, topic, want.what)
	}
}
