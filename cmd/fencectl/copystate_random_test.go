package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/copystate"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/store"
)

// modelEvent is an event that is not late.
type modelEvent struct {
	key    string
	minute int
}

// copiedService is a service with its model, which returns the outputs for events in time order.
type copiedService struct {
	run       func(context.Context, *persistence.Module) error
	model     func(events []modelEvent) []string
	dropsLate bool
}

// lastMinute has the events that move the time past all others. The models of event time ignore them.
const lastMinute = 55

func countsByKey(events []modelEvent) (outputs []string) {
	counts := make(map[string]int)
	for _, e := range events {
		counts[e.key]++
		outputs = append(outputs, fmt.Sprint(e.key, " ", counts[e.key]))
	}
	return outputs
}

func beforeLastMinute(events []modelEvent) []modelEvent {
	return slices.DeleteFunc(slices.Clone(events), func(e modelEvent) bool { return e.minute == lastMinute })
}

func copiedLoop() copiedService {
	return copiedService{model: countsByKey, run: func(ctx context.Context, m *persistence.Module) error {
		return m.ProcessAtomically(ctx, func(r *kgo.Record) error {
			key := fmt.Appendf(nil, "count/%s", r.Key)
			state, _, err := m.Recover(r.Context, key)
			if err != nil || state.Contains(r) {
				return err
			}
			state.Key = key
			state = state.Update(r, fmt.Appendf(nil, "%s.", state.Value))
			return m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{state}, Outputs: []*kgo.Record{countRecord(r.Key, len(state.Value))}})
		})
	}}
}

// copiedWindows has timers, collections and late events.
func copiedWindows(t *testing.T) copiedService {
	spec, err := window.Count(window.Tumbling(time.Minute, 3*time.Minute), window.Final, func(w window.Result[int64]) (*kgo.Record, error) {
		return countRecord([]byte(w.Key), int(w.Value)), nil
	})
	require.NoError(t, err)

	return copiedService{run: flowRunner(spec), dropsLate: true, model: func(events []modelEvent) (outputs []string) {
		counts := make(map[modelEvent]int)
		for _, e := range beforeLastMinute(events) {
			counts[e]++
		}
		for e, count := range counts {
			outputs = append(outputs, fmt.Sprint(e.key, " ", count))
		}
		return outputs
	}}
}

// copiedInOrder has waiting events and a collection.
func copiedInOrder() copiedService {
	spec := countsWithItems()
	spec.Clock, spec.InOrder, spec.Grace = flow.WatermarkClock, true, 3*time.Minute
	return copiedService{run: flowRunner(spec), model: func(events []modelEvent) []string { return countsByKey(beforeLastMinute(events)) }}
}

// A seed chooses a service, its topics, the kind of move and the interruptions. The outputs must be those of a service that has never moved.
func TestACopyChangesNoResult(t *testing.T) {
	for seed := range faketest.Seeds(40) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 1))
			setSnapshotsPerTransaction(t, 1+random.IntN(5))
			service := []copiedService{copiedLoop(), copiedWindows(t), copiedInOrder()}[seed%3]
			withJobFixture(t, 1+random.Int32N(3), func(f *jobFixture) {
				run := copyRun{operatedService: &operatedService{f, "g", "state", []string{"visits"}, service.run}, random: random}
				run.test(service)
			})
		})
	}
}

type copyRun struct {
	*operatedService
	random *rand.Rand
	events []modelEvent
}

func (r *copyRun) test(service copiedService) {
	var options []persistence.Option
	if r.random.IntN(2) == 0 {
		options = append(options, persistence.LocalStore(store.Memory(1<<20)))
	}
	r.serve(options...) // makes visits the primary input
	if r.random.IntN(2) == 0 {
		r.CreateTopic("second", r.Partitions, nil)
		r.inputs = append(r.inputs, "second")
	}

	used := 1 + r.random.Int32N(r.Partitions) // the other partitions have no state at the move
	for _, minute := range []int{0, 5, 10} {
		r.send(used, minute, minute+5)
		r.serve(options...)
	}
	r.move()
	r.call(exitOK, "verify"+r.flags())
	offsetsExpire := r.random.IntN(4) == 0 && used == r.Partitions
	if offsetsExpire {
		r.deleteGroupForRebuild(r.group)
	}

	if service.dropsLate {
		r.put(r.inputs[0], 0, "late", "")
		r.serve(options...)
	}
	r.send(r.Partitions, 15, 20)
	r.serve(options...)
	r.send(r.Partitions, lastMinute, lastMinute)
	r.serve(options...)

	r.expect("out", service.model(r.events)...)
	r.call(exitOK, "verify"+r.flags())
	for _, line := range slices.Concat(r.log.Lines("level=WARN"), r.log.Lines("level=ERROR")) {
		expected := `replica|\blate\b|the service has switched topics`
		if offsetsExpire {
			expected += "|OffsetMissing"
		}
		require.Regexp(r, expected, line)
	}
}

// send writes random events in time order to the first partitions. Each input partition ends with an event of the last minute.
func (r *copyRun) send(partitions int32, first, last int) {
	for minute := first; minute <= last; minute++ {
		for id := range partitions {
			for _, input := range r.inputs {
				count := r.random.IntN(3)
				if minute == last {
					count++
				}
				for range count {
					e := modelEvent{fmt.Sprint(id, "-", r.random.IntN(4)), minute}
					r.events = append(r.events, e)
					r.produce(&kgo.Record{Topic: input, Partition: id, Key: []byte(e.key), Timestamp: r.minute(minute)})
				}
			}
		}
	}
}

// move replaces some inputs or fails over, and copies the state with interruptions.
func (r *copyRun) move() {
	inputs := slices.Clone(r.inputs)
	position := faketest.Pick(r.random, "start", "start", "end", "translated", "cautious", "preserved", time.Now().Format(time.RFC3339))
	if position == "start" {
		replaced := 1 + r.random.IntN(1<<len(inputs)-1) // a bit for each input
		for i := range inputs {
			if replaced>>i&1 == 1 {
				inputs[i] += "-new"
				r.CreateTopic(inputs[i], r.Partitions, nil)
			}
		}
	} else {
		r.failOver(0, nil)
		r.DeleteRecords("visits", 0, r.End("visits", 0)/2) // retention rules out a rebuild
	}

	oldEnd := r.End(r.state, 0)
	command := r.copyCommand("--to-input " + strings.Join(inputs, ",") + " --resume-at " + position)
	r.inputs, r.state = inputs, "state-new"
	for range r.random.IntN(5) {
		status, printed := r.interrupt(command, 1+r.random.Int64N(16), r.random.IntN(2) == 0)
		require.Contains(r, []int{exitOK, exitIncomplete}, status, printed)
	}
	require.NotContains(r, r.call(exitOK, command), "warning")
	require.Equal(r, oldEnd, r.End("state", 0))
}

// A seed chooses for each partition how far it lags, when it falls quiet, and how far the mirror has copied its snapshots and its commits.
// An operator who follows the guide and the warnings must skip no event, and repeat only those that the translated offset repeats.
func TestFollowingTheAdviceAfterAFailoverSkipsNothing(t *testing.T) {
	for seed := range faketest.Seeds(60) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 2))
			withJobFixture(t, 2+random.Int32N(3), func(f *jobFixture) {
				service := &operatedService{f, "g", "state", []string{"visits"}, faketest.Pick(random, tallyLoop, tallyFlow)}
				run := failoverRun{operatedService: service, random: random, isDrained: random.IntN(5) == 0}
				run.test()
			})
		})
	}
}

// failoverRounds is how often the service runs before the failure.
const failoverRounds = 4

type failoverRun struct {
	*operatedService
	random     *rand.Rand
	isDrained  bool
	partitions []*modelPartition
}

type modelPartition struct {
	id        int32
	lag       time.Duration // the age of its events when the service reads them
	isUnused  bool
	quietFrom int // the round from which its events change no state

	keys    []string      // by the original offset; each is unique, apart from ignored
	commits []kadm.Offset // after each round
	records []int         // the number of snapshots after each round

	// These are original offsets.
	expired    int64 // the mirror begins here
	contained  int64 // the mirrored state has the events below
	translated int64
}

func (r *failoverRun) test() {
	for id := range r.Partitions {
		r.partitions = append(r.partitions, &modelPartition{id: id, lag: faketest.Pick(r.random, 0, 0, time.Hour),
			isUnused: id > 0 && r.random.IntN(5) == 0, quietFrom: 1 + r.random.IntN(2*failoverRounds)})
	}
	for round := range failoverRounds {
		r.send(round)
		r.serve()
		for _, p := range r.partitions {
			p.commits = append(p.commits, r.commitOf(p.id))
			p.records = append(p.records, len(r.Read("state", p.id)))
		}
	}
	if !r.isDrained {
		r.send(failoverRounds)
	}

	r.mirror()
	for range r.random.IntN(4) {
		require.ErrorIs(r, r.tryServing(), persistence.InputRecreated)
	}
	r.requireWarningsOfMoves(faketest.Pick(r.random, "start", "end", time.Now().Add(-30*time.Second).UTC().Format(time.RFC3339)))

	resumeAt := "end"
	if !r.isDrained {
		resumeAt = r.advisedResumeAt(faketest.Pick(r.random, r.resumeAtInGuide("Keep the state"), "translated"))
		r.followAdviceOnLag(resumeAt)
		resumeAt = r.advisedResumeAt(resumeAt)
	}
	command := r.copyCommand("--resume-at " + resumeAt)
	for range r.random.IntN(3) {
		r.interrupt(command, 1+r.random.Int64N(16), r.random.IntN(2) == 0)
	}
	r.call(exitOK, command)
	r.state = "state-new"
	r.serve()
	r.requireTallies()
}

func (r *failoverRun) send(round int) {
	for _, p := range r.partitions {
		if p.isUnused {
			continue
		}
		for range 1 + r.random.IntN(4) {
			key := fmt.Sprint(p.id, "-", len(p.keys))
			if round >= p.quietFrom {
				key = ignored
			}
			p.keys = append(p.keys, key)
			r.sendAged(p.id, key, 1, p.lag)
		}
	}
}

// mirror copies the snapshots and the commit of each partition from independent rounds. Like MirrorMaker, it syncs no offset
// for an empty partition, and its translation can be too low.
func (r *failoverRun) mirror() {
	var synced []kadm.Offset
	snapshots := make(map[int32]int)
	for _, p := range r.partitions {
		if p.isUnused {
			continue
		}
		stateRound, commitRound := r.random.IntN(failoverRounds), r.random.IntN(failoverRounds)
		if r.isDrained {
			stateRound = failoverRounds - 1
		}
		commit := p.commits[commitRound]
		snapshots[p.id] = p.records[stateRound]
		p.expired = r.random.Int64N(p.commits[0].At)
		p.contained = p.commits[stateRound].At
		p.translated = max(commit.At-r.random.Int64N(translationError+1), p.expired)
		commit.At = p.translated - p.expired
		synced = append(synced, commit)
	}

	r.becomeMirror("visits", func(all []*kgo.Record) []*kgo.Record {
		if len(all) == 0 {
			return nil
		}
		return all[r.partitions[all[0].Partition].expired:]
	})
	r.becomeMirror("state", func(all []*kgo.Record) []*kgo.Record {
		if len(all) == 0 {
			return nil
		}
		return all[:snapshots[all[0].Partition]]
	})
	r.syncGroup(synced...)
}

// translationError is the most by which a translated offset is too low.
const translationError = 2

// previewRows returns the rows by partition, and all that the command has printed.
func (r *failoverRun) previewRows(resumeAt string) ([]copystate.Row, string) {
	printed := r.preview(resumeAt + " -o json")
	rows := make([]copystate.Row, r.Partitions)
	decoder := json.NewDecoder(strings.NewReader(printed))
	for i := range rows {
		require.NoError(r, decoder.Decode(&rows[i]))
	}
	return rows, printed
}

func (r *failoverRun) requireWarningsOfMoves(resumeAt string) {
	rows, printed := r.previewRows(resumeAt)
	for _, p := range r.partitions {
		if rows[p.id].Offset != p.translated-p.expired {
			require.Contains(r, printed, fmt.Sprintf("warning: partition %d:", p.id))
		}
	}
}

// followAdviceOnLag lowers the offsets of the lagging partitions, if a warning asks for that.
func (r *failoverRun) followAdviceOnLag(resumeAt string) {
	rows, printed := r.previewRows(resumeAt)
	if !strings.Contains(printed, "--to-datetime") {
		return
	}
	for _, p := range r.partitions {
		at := rows[p.id].NewestSnapshot.Add(-p.lag)
		if p.lag == 0 || !at.Before(rows[p.id].EventTime) {
			continue
		}
		listed, err := r.admin.ListOffsetsAfterMilli(r.Ctx, at.UnixMilli(), "visits")
		require.NoError(r, err)
		var offsets kadm.Offsets
		offsets.AddOffset("visits", p.id, listed["visits"][p.id].Offset, -1)
		require.NoError(r, r.admin.CommitAllOffsets(r.Ctx, r.group, offsets))
	}
}

func (r *failoverRun) requireTallies() {
	tallies := r.tallies()
	for _, p := range r.partitions {
		// An event that changes no state leaves no checkpoint, so the state is only known to contain the events before the quiet ones.
		known := p.contained
		if quiet := slices.Index(p.keys, ignored); quiet >= 0 {
			known = min(known, int64(quiet))
		}
		repeatsFrom := min(p.translated, known-translationError)

		for offset, key := range p.keys {
			allowed := []int{1}
			if !r.isDrained && int64(offset) >= repeatsFrom && int64(offset) < p.contained {
				allowed = append(allowed, 2)
			}
			if key != ignored {
				require.Contains(r, allowed, tallies[key], "the tally of %s in %+v", key, *p)
			}
		}
	}
}
