package persistencetest

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
)

// Settle waits until the group has committed every event in the input topics. It fails the test
// after one minute of virtual time, or with the members' errors if all of the given members exit
// first.
//
// # Event time
//
// If the service uses event time and one of the members is running, Settle also waits for everything that the
// events' times trigger: the watermark records of rekeyed topics, and the timers that are due according to
// all of a partition's inputs. Settle does not wait for flow.Spec.IdleTimeout, so call time.Sleep first to
// let it elapse. It also does not wait for a rekeyed topic's time to pass the wall clock plus
// flow.Spec.MaxClockSkew.
//
// # Ticks and deadlines
//
// With [persistence.Module.OnTick] or [persistence.State.OnExpiry], Settle also waits until every partition has committed the ticks and
// expiries that are due: those that precede an event, and those up to the virtual time at which Settle was called. It does not wait
// for a later one, so call time.Sleep first to reach a deadline.
//
// # Jobs
//
// For a job, Settle waits for the same conditions in every step, and until the job's default five-second wait
// for out-of-order events has ended. For a bounded job, it waits until the members have returned. An event
// that is waiting for event time to advance counts as settled once its step has stored it. This takes about a
// second, or ten seconds if more than 1,000 events are waiting in a partition. When Settle returns, all
// tables are up to date, but steps may not have dropped their expired state yet.
//
// With stream.Config.Feedback, Settle waits until no more events are fed back. With
// stream.Source.ArrivalTime, or an IdleTimeout of one second, it also waits until event time has passed all
// events. To reach a later deadline, call time.Sleep first.
func (c *Cluster) Settle(members ...*Member) {
	c.env.Helper()
	defer c.awaitAllTimes()()
	c.Eventually(settleDescription, c.settledCondition(members, time.Now()))
	synctest.Wait() // the brokers show a commit before its member has the response, and answers queries with it
}

// awaitAllTimes makes the members of a job announce every advance of their time, until end is called.
func (c *Cluster) awaitAllTimes() (end func()) {
	c.activeSettleCalls.Add(1)
	return func() { c.activeSettleCalls.Add(-1) }
}

const settleDescription = "all events, and any timers or ticks that are due, to be committed"

// settledCondition returns the condition for which one call of Settle waits. It includes the ticks up to tickTime, unless that is zero.
func (c *Cluster) settledCondition(members []*Member, tickTime time.Time) func() bool {
	// The times are fixed for as long as no event arrives, because an idle timeout raises them forever.
	var times []inputTimes // by step
	var timesAt map[groupPartition]int64
	var arrivals arrivalWait
	began := time.Now()
	return func() bool {
		c.env.Helper()

		// Until a job has stored its definition, nothing shows that it reads a topic which is not among the cluster's inputs.
		if c.hasTables && slices.ContainsFunc(members, (*Member).isStarting) && time.Since(began) < propagationDelay {
			return false
		}

		// The ticks come first, because they may emit to the inputs. They also come last, because an event may set a past deadline.
		ticksAreDone := func() bool { return tickTime.IsZero() || c.ticksHaveCommitted(members, tickTime) }
		if !ticksAreDone() {
			return false
		}

		steps := c.steps()
		ends, ok := c.eventsCommitted(steps, members)
		if !ok || countRunning(members) == 0 {
			return ok
		}
		if !ticksAreDone() {
			return false
		}
		// A member that has not joined may be about to store another definition.
		if steps[0].inJob() && (slices.ContainsFunc(members, (*Member).isStarting) || slices.ContainsFunc(steps, c.isBounded)) {
			return false
		}
		if !c.arrivalTimesHavePassed(&arrivals, steps, ends) {
			return false
		}
		if !maps.Equal(ends, timesAt) {
			times, timesAt = nil, ends
			for _, s := range steps {
				times = append(times, c.committedTimes(s))
			}
		}
		if !steps[0].inJob() && !slices.ContainsFunc(times, func(t inputTimes) bool { return len(t) > 0 }) {
			return true
		}
		if !c.timesHavePropagated(steps, times) {
			return false
		}
		ends, ok = c.eventsCommitted(c.steps(), members) // timers may have emitted to the inputs
		return ok && maps.Equal(ends, timesAt)
	}
}

func countRunning(members []*Member) (running int) {
	for _, m := range members {
		if !wait.IsClosed(m.done) {
			running++
		}
	}
	return running
}

// groupPartition is an input partition of one step.
type groupPartition struct {
	group string
	topicPartition
}

// eventsCommitted reports whether every step has committed all of its input events, and if so returns the offset after each
// partition's last event. It fails the test if events remain and none of the members is running.
func (c *Cluster) eventsCommitted(steps []step, members []*Member) (ends map[groupPartition]int64, ok bool) {
	c.env.Helper()
	running := countRunning(members)
	ends = make(map[groupPartition]int64)
	for _, s := range steps {
		if s.env.Partitions == 0 {
			if running == 0 {
				c.failWithoutMembers(s, members, "it has not created its topics")
			}
			return nil, false
		}
		// The offsets are read before the logs' ends, because a service may emit to its own inputs. Those
		// events are in the log by the time that the offset of their cause is committed.
		offsets := c.commitsOf(s)
		for _, input := range s.inputs() {
			for id := range s.env.Partitions {
				if s.readsLinks && running > 0 && c.hasOpenTransaction(input, id) {
					return nil, false
				}
				end, committed := c.endOfEvents(input, id), max(offsets[input][id].Offset, 0)
				if committed > c.brokers.PartitionInfo(input, id).HighWatermark {
					c.env.Fatalf("committed offset %d of partition %d of %s is past the end of the input (%d)", committed, id, input, end)
				}
				if committed >= end {
					ends[groupPartition{s.env.Group, topicPartition{input, id}}] = end
					continue
				}
				if running == 0 {
					c.failWithoutMembers(s, members, fmt.Sprintf("committed offset %d of partition %d of %s has not reached the end of the input (%d)", committed, id, input, end))
				}
				return nil, false
			}
		}
	}
	return ends, true
}

// failWithoutMembers fails the test because a step has work left, and all members have exited.
func (c *Cluster) failWithoutMembers(s step, members []*Member, work string) {
	c.env.Helper()
	if c.isBounded(s) && len(members) > 0 && !slices.ContainsFunc(members, func(m *Member) bool { return m.err != nil }) {
		c.env.Fatalf("%s", boundedJobMessage)
	}
	for _, m := range members {
		c.env.Errorf("a member exited: %v", m.err)
	}
	if s.inJob() {
		work = fmt.Sprintf("in step %q, %s", s.name, work)
	}
	c.env.Fatalf("no member is running, but %s", work)
}

const boundedJobMessage = "the job is bounded, so it ignores the events that arrive after its start. For Check, build it without Config.Bounded, " +
	"and close its windows with a later event in every partition. In a Bubble, produce all events before Start"

// endOffsets holds a partition's high watermark and the offset after its last committed event. They
// differ if the log ends in aborted records, transaction markers or watermark records, which the group need not commit.
type endOffsets struct{ log, events int64 }

// endOfEvents returns the offset after a partition's last committed event.
func (c *Cluster) endOfEvents(topic string, partition int32) int64 {
	tp := topicPartition{topic, partition}
	end := c.brokers.PartitionInfo(topic, partition).HighWatermark
	if cached := c.endCache[tp]; cached.log == end {
		return cached.events
	}
	s := endOffsets{log: end}
	if events := c.readEvents(topic, partition); len(events) > 0 {
		s.events = events[len(events)-1].Offset + 1
	}
	c.endCache[tp] = s
	return s.events
}

// arrivalIdleTimeout is the idle timeout that a job's definition has for a source with ArrivalTime. Nothing else there shows the setting.
const arrivalIdleTimeout = time.Second

// arrivalWait lets one call of Settle wait for the events of a source with stream.Source.ArrivalTime. A later step holds such an event
// until the time of all its sources has passed it, which takes a second or two and needs no further event.
type arrivalWait struct {
	sourceEnds map[groupPartition]int64
	readBy     int64 // a time in Unix milliseconds by which the job had read the events up to sourceEnds
}

// arrivalTimesHavePassed reports whether each source with ArrivalTime has committed a later time than that of any event. ends is the
// result of eventsCommitted.
func (c *Cluster) arrivalTimesHavePassed(w *arrivalWait, steps []step, ends map[groupPartition]int64) bool {
	c.env.Helper()
	if !slices.ContainsFunc(steps, func(s step) bool { return s.readsLinks && s.waitsForTime }) {
		return true
	}

	// Only a step that writes a link commits its time when it has no work.
	senders := slices.DeleteFunc(slices.Clone(steps), func(s step) bool { return !s.hasArrivalTime || len(s.links) == 0 })
	sourceEnds := maps.Clone(ends)
	maps.DeleteFunc(sourceEnds, func(p groupPartition, _ int64) bool {
		return !slices.ContainsFunc(senders, func(s step) bool { return s.env.Group == p.group })
	})
	if !maps.Equal(sourceEnds, w.sourceEnds) {
		w.sourceEnds = sourceEnds
		w.readBy = time.Now().UnixMilli()
	}

	for _, s := range senders {
		times := c.committedTimes(s)
		for _, input := range s.timedInputs() {
			for id := range s.env.Partitions {
				if times[topicPartition{input, id}] <= w.readBy {
					return false
				}
			}
		}
	}
	return true
}

// The rest of this file decides whether the effects that follow from event time have committed: the watermark records of
// links and rekeyed topics, and the timers that are due. It uses only what the service has written to the cluster.

// inputTimes holds the committed stream time of input partitions, in Unix milliseconds. Those without one are absent.
type inputTimes map[topicPartition]int64

func (c *Cluster) committedTimes(s step) inputTimes {
	times, all := make(inputTimes), c.commitsOf(s)
	for _, input := range s.timedInputs() {
		for id := range s.env.Partitions {
			committed := all.metadata(input, id)
			if at := max(committed.StreamTime, committed.Jump); at > 0 { // a jump counts once all events are committed
				times[topicPartition{input, id}] = at
			}
		}
	}
	return times
}

// rekeyedTopic describes a topic to which the service forwards events.
type rekeyedTopic struct {
	sources   []string      // the inputs that it is rekeyed from
	announced map[int]int64 // the latest time of each source partition
}

// timeGoal gives the times that follow from the events committed so far.
type timeGoal struct {
	committed  inputTimes
	rekeyed    map[string]rekeyedTopic
	capped     inputTimes // see Cluster.cappedTimes
	partitions int32
}

// requiredTime returns the time that a partition must reach: its committed time, or for a rekeyed topic the lowest goal
// of all its source partitions. flow.New rejects cycles.
func (g timeGoal) requiredTime(topic string, partition int32) int64 {
	to, isRekeyed := g.rekeyed[topic]
	if !isRekeyed {
		return g.committed[topicPartition{topic, partition}]
	}
	lowest := int64(math.MaxInt64)
	for id := range g.partitions {
		lowest = min(lowest, g.lowestRequiredTime(to.sources, id))
	}
	if limit, ok := g.capped[topicPartition{topic, partition}]; ok {
		return min(lowest, limit)
	}
	return lowest
}

// lowestRequiredTime returns the lowest goal of the same partition of several topics.
func (g timeGoal) lowestRequiredTime(topics []string, partition int32) int64 {
	lowest := int64(math.MaxInt64)
	for _, topic := range topics {
		lowest = min(lowest, g.requiredTime(topic, partition))
	}
	return lowest
}

// timesHavePropagated reports whether the times of each step have been passed on through all links and rekeyed topics, and the
// timers that they make due have committed. In a link, the time that follows from its sender's replaces the given one.
func (c *Cluster) timesHavePropagated(steps []step, times []inputTimes) bool {
	c.env.Helper()
	if c.stateless {
		return true
	}
	senders := make(map[string]int64) // by link, the lowest time of its sender's inputs
	for i, s := range steps {
		goal, ok := timeGoal{committed: times[i], partitions: s.env.Partitions}, true
		if s.readsLinks {
			goal.committed, ok = c.receivedTimes(s, senders)
		}
		if !ok || !c.reachedGoal(s, goal) {
			return false
		}
		for _, link := range s.links {
			senders[link] = math.MaxInt64
			for id := range s.env.Partitions {
				senders[link] = min(senders[link], goal.lowestRequiredTime(s.timedInputs(), id))
			}
		}
	}
	return true
}

// receivedTimes returns the times that a step's links get from their senders, and whether the step has committed them.
func (c *Cluster) receivedTimes(s step, senders map[string]int64) (times inputTimes, ok bool) {
	c.env.Helper()
	times = make(inputTimes)
	current := c.committedTimes(s)
	for _, link := range s.timedInputs() {
		if c.hasOpenTransaction(link, 0) {
			return nil, false
		}

		var delay int64
		for _, r := range c.readCached(link, 0) { // all partitions get the same watermark records
			if format.IsWatermarkRecord(r) {
				delay, _ = strconv.ParseInt(string(format.LastHeader(r.Headers, format.FlowLinkDelay)), 10, 64)
			}
		}

		goal := max(senders[link]-delay, 0) // too high if the job has deleted the records, until the sender repeats one
		for id := range s.env.Partitions {
			if current[topicPartition{link, id}] < goal {
				return nil, false
			}
			times[topicPartition{link, id}] = goal
		}
	}
	return times, true
}

// reachedGoal is timesHavePropagated for the rekeyed topics and timers of one step.
func (c *Cluster) reachedGoal(s step, goal timeGoal) bool {
	c.env.Helper()

	// A step that reads only tables has no time. Its timers continue work that it does in pages, so they are always due.
	onlyTables := len(s.timedInputs()) == 0
	hasClock := len(goal.committed) > 0 || onlyTables
	if !hasClock || s.isSource || s.timersOnlyDropState() {
		return true
	}

	snapshotTopic := c.snapshotTopic(s)
	forwards := false // whether the step has forwarded events to a rekeyed topic
	earliestTimer := make(map[int32]int64)
	for id := range s.env.Partitions {
		if c.hasOpenTransaction(snapshotTopic, id) {
			return false
		}
		timers := make(map[string]int64)
		for _, r := range c.readCached(snapshotTopic, id) {
			if r.Value == nil && bytes.HasPrefix(r.Key, []byte(format.RekeyLanePrefix)) {
				forwards = true
			}
			delete(timers, string(r.Key))
			if at, ok := format.EarliestTimer(r.Headers); ok && r.Value != nil {
				timers[string(r.Key)] = min(at, format.EndOfTime) + format.TimerDelay(r.Headers)
			}
		}
		if len(timers) > 0 {
			earliestTimer[id] = slices.Min(slices.Collect(maps.Values(timers)))
		}
	}

	if forwards && !s.inJob() {
		var known bool
		goal.rekeyed, known = c.rekeyedTopics()
		if !known {
			return false
		}
		goal.capped = c.cappedTimes(s, goal)
		if !c.rekeyedTimesHavePropagated(s, goal) {
			return false
		}
	}

	for id, at := range earliestTimer {
		if watermark := goal.lowestRequiredTime(s.timedInputs(), id); watermark > 0 && at <= watermark {
			return false
		}
	}
	return true
}

// cappedTimes returns the committed times of the rekeyed inputs that can go no further for now.
func (c *Cluster) cappedTimes(s step, goal timeGoal) inputTimes {
	c.env.Helper()
	isInFuture := func(at int64) bool { return at > time.Now().UnixMilli() }
	if !slices.ContainsFunc(slices.Collect(maps.Values(goal.committed)), isInFuture) {
		return nil
	}
	caps := make(inputTimes)
	for _, input := range s.inputs() {
		if _, ok := goal.rekeyed[input]; !ok {
			continue
		}
		for id := range s.env.Partitions {
			if at, capped := c.cappedTimeOf(s, input, id); capped {
				caps[topicPartition{input, id}] = at
			}
		}
	}
	return caps
}

// cappedTimeOf returns the committed time of an input partition, and whether it can go no further for now. A receiver follows an
// announcement only up to its clock plus flow.Spec.MaxClockSkew. An input is there if it has committed all watermark
// records, and its time has passed the moment at which the latest ones were written.
func (c *Cluster) cappedTimeOf(s step, input string, partition int32) (at int64, capped bool) {
	c.env.Helper()
	written, last := make(map[int]int64), int64(0) // written is by source partition
	for _, r := range c.env.Read(input, partition) {
		if w, err := format.WatermarkOf(r); err == nil {
			written[w.Partition], last = r.Timestamp.UnixMilli(), r.Offset
		}
	}
	all := c.commitsOf(s)
	at = all.metadata(input, partition).StreamTime
	return at, len(written) > 0 && all[input][partition].Offset > last && at >= slices.Min(slices.Collect(maps.Values(written)))
}

// rekeyedTimesHavePropagated reports whether each source partition has announced its goal, and each rekeyed input has committed
// its own. After a takeover, an input can wait for the next repetition of a watermark record.
func (c *Cluster) rekeyedTimesHavePropagated(s step, goal timeGoal) bool {
	c.env.Helper()
	current := c.committedTimes(s)
	for name, topic := range goal.rekeyed {
		for id := range c.env.Partitions {
			if topic.announced[int(id)] < goal.lowestRequiredTime(topic.sources, id) {
				return false
			}
			isInput := slices.Contains(c.inputs(), name)
			if isInput && current[topicPartition{name, id}] < goal.requiredTime(name, id) {
				return false
			}
		}
	}
	return true
}

// rekeyedTopics finds the topics that have watermark records for the service's inputs. known is false before the
// first such record, and while an open transaction may hide one.
func (c *Cluster) rekeyedTopics() (rekeyed map[string]rekeyedTopic, known bool) {
	c.env.Helper()
	topics, err := kadm.NewClient(c.env.Admin).ListTopics(c.env.Ctx)
	require.NoError(c.env, err)
	rekeyed = make(map[string]rekeyedTopic)
	for name := range topics {
		if c.hasOpenTransaction(name, 0) {
			return nil, false
		}
		announced := make(map[int]int64)
		for _, r := range c.env.Read(name, 0) { // all partitions get the same watermark records
			w, err := format.WatermarkOf(r)
			if sources := strings.Split(w.Source, "+"); err == nil && slices.Contains(c.inputs(), sources[0]) && format.LastHeader(r.Headers, format.FlowLinkDelay) == nil {
				announced[w.Partition] = max(announced[w.Partition], w.Time)
				rekeyed[name] = rekeyedTopic{sources, announced}
			}
		}
	}
	return rekeyed, len(rekeyed) > 0
}

func (c *Cluster) hasOpenTransaction(topic string, partition int32) bool {
	log := c.brokers.PartitionInfo(topic, partition)
	return log.LastStableOffset < log.HighWatermark
}

type cachedLog struct {
	version logVersion
	records []*kgo.Record
}

type logVersion struct {
	topicID    [16]byte
	start, end int64
}

// readCached returns a partition's committed records, which the caller must not modify. It fetches them only if the log has
// changed, because Settle looks at every step fifty times a second.
func (c *Cluster) readCached(topic string, partition int32) []*kgo.Record {
	c.env.Helper()
	tp, log := topicPartition{topic, partition}, c.brokers.PartitionInfo(topic, partition)
	version := logVersion{c.brokers.TopicInfo(topic).TopicID, log.LogStartOffset, log.HighWatermark}
	if c.logCache[tp].version != version {
		c.logCache[tp] = cachedLog{version, c.env.Read(topic, partition)}
	}
	return c.logCache[tp].records
}
