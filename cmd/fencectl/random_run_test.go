package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

const (
	roundDisorder = 2 * time.Minute                // the visits of a round are spread over this time
	roundWait     = roundDisorder + 30*time.Second // so no visit is late, and windows stay open over several rounds
)

// roundKeys has a key for each partition, with up to six partitions.
var roundKeys = strings.Fields("a b d f h w")

// fact is the value of a visit, a price or a result.
type fact struct {
	Key    string
	Amount int
}

func (f fact) record(topic string) *kgo.Record {
	value, _ := json.Marshal(f) // cannot fail for this type
	return &kgo.Record{Topic: topic, Key: []byte(f.Key), Value: value}
}

func factOf(r *kgo.Record) (f fact, err error) {
	err = json.Unmarshal(r.Value, &f)
	return f, err
}

type timedFact struct {
	fact
	at time.Time
}

// inputRound is input for the topic "visits", and for the compacted topic "prices".
type inputRound struct {
	visits []timedFact
	prices []fact
}

// randomRun is a cluster with random services.
type randomRun struct {
	*jobFixture
	seed     uint64
	inputs   *rand.Rand // chooses the services and their input, so that incidents change neither
	chance   *rand.Rand // chooses everything else
	needed   []string   // the commands that incidents will call for
	services []*randomService

	visitTopics []string // "visits" and its copies
	sent        inputRound
	eventTime   time.Time // every partition has reached it at the end of a round
}

func withRandomRun(t *testing.T, seed uint64, needed []string, test func(*randomRun)) {
	partitions := 1 + int32(seed%2)
	withJobFixture(t, partitions, func(f *jobFixture) {
		r := &randomRun{jobFixture: f, seed: seed, inputs: rand.New(rand.NewPCG(seed, 1)), chance: rand.New(rand.NewPCG(seed, 2)),
			needed: needed, visitTopics: []string{"visits"}, eventTime: f.epoch}
		r.CreateTopic("prices", 1, map[string]string{"cleanup.policy": "compact"})
		r.send(inputRound{prices: []fact{{"first", 1}}}) // unlike Kafka's cleaner, kfake's would otherwise move the log's start

		r.addServices()
		r.startAll(r.services)
		test(r)
	})
}

func (r *randomRun) needs(command string) bool { return slices.Contains(r.needed, command) }

// play runs the incidents in a random order, between two ordinary rounds.
func (r *randomRun) play() {
	r.send(r.nextRound())
	r.endRound()

	for _, i := range r.chance.Perm(len(r.needed)) {
		incidents[r.needed[i]](r, r.nextRound())
		r.endRound()
	}

	require.Empty(r, r.log.Lines(rereadWarning), "no service has started over")

	// What the commands wrote must also be right after compaction, both for a recovery and for a new reader.
	r.send(r.nextRound())
	r.stopAll(r.services)
	r.compactTopics()
	r.addNewcomer()
	r.startAll(r.services)
	r.eventTime = r.eventTime.Add(5 * time.Minute) // closes all earlier windows
	r.endRound()

	r.stopAll(r.services)
	require.Empty(r, r.differences(), "after the last commit")
}

// nextRound returns input with few keys and amounts, so that equal records recur. Each round also has a price for a new key,
// which no later record can correct.
func (r *randomRun) nextRound() (round inputRound) {
	r.eventTime = r.eventTime.Add(time.Minute)
	for range 12 {
		delay := time.Duration(1+r.inputs.IntN(int(roundDisorder.Seconds()))) * time.Second
		at := r.eventTime.Add(-delay + time.Millisecond) // never exactly at the end of a window or wait
		round.visits = append(round.visits, timedFact{r.randomFact(roundKeys), at})
	}

	for range 8 {
		round.prices = append(round.prices, r.randomFact(roundKeys[:3]))
	}
	round.prices = append(round.prices, fact{r.eventTime.Format(time.TimeOnly), failingAmount})
	return round
}

func (r *randomRun) randomFact(keys []string) fact {
	return fact{faketest.Pick(r.inputs, keys...), 1 + r.inputs.IntN(3)}
}

// endRound advances the time of all partitions, checks the results, and compacts the topics.
func (r *randomRun) endRound() {
	var round inputRound
	for _, key := range roundKeys {
		round.visits = append(round.visits, timedFact{fact{key, 1}, r.eventTime})
	}
	r.send(round)

	r.awaitResults()
	r.compactTopics()
}

func (r *randomRun) send(round inputRound) {
	for _, topic := range r.visitTopics {
		r.sendVisits(topic, round.visits)
	}
	for _, price := range round.prices {
		time.Sleep(time.Millisecond) // each price is newer than the last
		r.produce(price.record("prices"))
	}

	r.sent.visits = append(r.sent.visits, round.visits...)
	r.sent.prices = append(r.sent.prices, round.prices...)
}

func (r *randomRun) sendVisits(topic string, visits []timedFact) {
	partitions := r.PartitionsOf(topic)
	var records []*kgo.Record
	for _, visit := range visits {
		record := visit.record(topic)
		record.Timestamp = visit.at
		record.Partition = partitioner.ByName[partitioner.Default](record.Key, partitions)
		records = append(records, record)
	}
	r.produce(records...)
}

// copyVisits creates a topic that gets all past and future visits.
func (r *randomRun) copyVisits(topic string) string {
	r.CreateTopic(topic, int32(r.PartitionsOf("visits")), nil)
	r.sendVisits(topic, r.sent.visits)
	r.visitTopics = append(r.visitTopics, topic)
	return topic
}

func (r *randomRun) hasOpenTransaction(topics []string) bool {
	return slices.ContainsFunc(topics, func(topic string) bool { return fakekafka.HasOpenTransaction(r.cluster, topic) })
}

// compactTopics waits until no transaction is open, because kfake's cleaner does not stop at the last stable offset.
func (r *randomRun) compactTopics() {
	topics, err := r.admin.ListTopics(r.Ctx)
	require.NoError(r, err)

	r.await("the end of all transactions", func() bool {
		synctest.Wait() // no service acts until the clock moves again
		return !r.hasOpenTransaction(topics.Names())
	})
	r.cluster.Compact()

	for _, topic := range topics.Names() {
		require.NoError(r, fakekafka.RestoreAbortMarkers(r.Ctx, r.cluster, r.Admin, topic))
	}
}

// awaitResults waits until every result that is due has arrived, without further input.
func (r *randomRun) awaitResults() {
	r.Helper()
	for pause := time.Second; ; pause *= 2 {
		time.Sleep(pause)
		differences := r.differences()
		if len(differences) == 0 {
			return
		}
		if pause > 30*time.Second {
			r.Fatalf("wrong results at %v:\n%s\nerrors: %s", r.eventTime, strings.Join(differences, "\n"), r.log.Lines("level=ERROR"))
		}
	}
}

func (r *randomRun) differences() (all []string) {
	for _, s := range r.services {
		for _, output := range s.outputs {
			got, want := output.read(r), output.expected(r)
			keys := maps.Clone(got)
			maps.Copy(keys, want)

			for _, key := range slices.Sorted(maps.Keys(keys)) {
				if got[key] != want[key] {
					all = append(all, fmt.Sprintf("%s has %d for %q, want %d", output.topic, got[key], key, want[key]))
				}
			}
		}
	}
	return all
}

// writeCounter counts a command's requests that can change the cluster, and interrupts the command at one of them.
type writeCounter struct {
	writes      atomic.Int32
	interruptAt int32 // 0 means never
	interrupt   func()
}

func (c *writeCounter) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	// doctor sends a Heartbeat as an unknown member, to check an ACL.
	for _, readOnly := range []string{"ApiVersions", "Metadata", "Find", "Fetch", "List", "Describe", "OffsetForLeaderEpoch", "Telemetry", "Heartbeat"} {
		if strings.Contains(kmsg.NameForKey(key), readOnly) {
			return
		}
	}

	if c.writes.Add(1) == c.interruptAt {
		c.interrupt()
	}
}

// invoke runs a command line, and returns its exit status and all that it has printed.
func (r *randomRun) invoke(line string, counter *writeCounter) (status int, text string) {
	args := append(strings.Fields(line), "--brokers", strings.Join(r.Brokers, ","))
	c, _ := findCommand(args[0])
	parsed, err := parse(c, args[1:])
	require.NoError(r, err)
	parsed.conn.Extra = append(slices.Clone(r.dialer), kgo.WithHooks(counter))

	ctx, cancel := context.WithTimeout(r.Ctx, parsed.timeout)
	defer cancel()
	counter.interrupt = cancel

	var printed faketest.Log
	s := &session{settings: parsed, out: newOutput(&printed, parsed.json), stderr: &printed}
	status = s.exitStatus(ctx, s.run(ctx, c))
	r.Logf("fencectl %s: exit status %d\n%s", line, status, &printed)
	return status, printed.String()
}

// inspect runs a command line that must change nothing.
func (r *randomRun) inspect(line string) string {
	var counter writeCounter
	status, text := r.invoke(line, &counter)
	require.Contains(r, []int{exitOK, exitProblem}, status, line)
	require.Zero(r, counter.writes.Load(), "writes of %s", line)
	return text
}

// operate runs a command that writes, after a dry run. It may interrupt the command at a random write, and then runs it again.
// The text then has the output of all three runs, because an interrupted run may not report all that it has done.
func (r *randomRun) operate(line string) (status int, text string) {
	preview := r.inspect(line + " --dry-run")

	counter := &writeCounter{interruptAt: 1 + r.chance.Int32N(24)}
	status, text = r.invoke(line, counter)
	if counter.writes.Load() < counter.interruptAt {
		return status, text
	}

	status, more := r.invoke(line, new(writeCounter))
	return status, preview + text + more
}

func (r *randomRun) mustOperate(line string) string {
	r.Helper()
	status, text := r.operate(line)
	require.Equal(r, exitOK, status, line)
	return text
}
