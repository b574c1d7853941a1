package blackbox

import (
	"errors"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

var (
	programSeeds = flag.Uint64("process.seeds", 15, "the number of random programs for each layout of states")
	programCalls = flag.Int("process.calls", 0, "MaxConcurrentCalls of the random programs; 0 varies it")
	programTrace = flag.Bool("process.trace", false, "log the scripts, calls, faults and effects of the random programs")
)

// Each record has a random script of reads and writes. Members process one partition in turn, and stop, crash or lose responses.
// A seed fixes the program and the faults, but not the scheduling of goroutines, so use -count to repeat a failure.
//
// The functions are careless. They never ask Contains, write a state several times, build snapshots by hand, write outputs after
// their states, and fail, panic or give up after a write.
func TestRandomProgramsOfProcessAtomicallyAreExactlyOnce(t *testing.T) {
	tier.Race(t)
	for i, layout := range []stateLayout{ownState, prefixedState, severalStates, sharedStates} {
		for seed := range faketest.Seeds(*programSeeds) {
			t.Run(fmt.Sprintf("%s/%d", layout, seed), func(t *testing.T) {
				processTest(t, 1, func(t *testing.T, w *kit.Env) {
					run := newProgramRun(t, w, rand.New(rand.NewPCG(seed, uint64(i))), layout)
					run.play()
					run.check()
				})
			})
		}
	}
}

const (
	programRounds   = 4
	scriptsPerRound = 12
	unlimitedCalls  = 100 // more than a run has records
)

// runConditions are the circumstances in which a program runs.
type runConditions struct {
	hasTwoInputs   bool
	hasSkewedTimes bool // timestamps disagree with the order of arrival, so owners merge the inputs differently
	hasStore       bool
	isUnlisted     bool // the first round finds a backlog, and a clean commit without the progress field
	losesProgress  bool // the progress field is also removed after crashes
}

// programRun takes one program through a series of members.
type programRun struct {
	programTraits
	runConditions
	t      *testing.T
	w      *kit.Env
	random *rand.Rand
	inputs []string
	store  store.Store

	scripts  []*recordScript
	produced int // how many of the scripts are in the inputs
	history  callHistory
}

func newProgramRun(t *testing.T, w *kit.Env, r *rand.Rand, layout stateLayout) *programRun {
	run := &programRun{t: t, w: w, random: r, store: store.Memory(1 << 20)}
	run.runConditions = runConditions{
		hasTwoInputs:   r.IntN(2) == 0,
		hasSkewedTimes: r.IntN(3) > 0,
		hasStore:       r.IntN(3) == 0,
		isUnlisted:     r.IntN(4) == 0,
		losesProgress:  r.IntN(2) == 0,
	}

	run.programTraits = programTraits{
		layout:         layout,
		distinctValues: faketest.Pick[uint32](r, 2, 9973),
		hasReports:     r.IntN(3) == 0,
		hasBlindWrites: r.IntN(2) == 0,
		hasDeadLetters: r.IntN(3) == 0,
	}
	t.Logf("%+v %+v", run.programTraits, run.runConditions)

	if run.hasTwoInputs {
		w.Secondary = []string{w.Input + "-secondary"}
		w.CreateTopic(w.Secondary[0], 1, nil)
	}
	run.inputs = append([]string{w.Input}, w.Secondary...)

	var ends [2]int64
	for id := range (programRounds + 1) * scriptsPerRound {
		s := run.randomScript(r, id)
		s.input = r.IntN(len(run.inputs))
		s.offset = ends[s.input]
		ends[s.input]++
		run.scripts = append(run.scripts, s)
	}
	return run
}

func (run *programRun) logf(format string, args ...any) {
	if *programTrace {
		run.t.Log(time.Now().Format("04:05.000"), fmt.Sprintf(format, args...))
	}
}

func (run *programRun) play() {
	if run.isUnlisted {
		run.produce(scriptsPerRound / 2)
		run.catchUp(1)
		run.removeProgress()
	}

	for range programRounds {
		run.playRound()
	}

	run.produce(len(run.scripts) - run.produced)
	run.catchUp(unlimitedCalls)
}

// playRound lets one member work on a backlog and on arriving records, and then ends it.
func (run *programRun) playRound() {
	r := run.random
	calls := faketest.Pick(r, 1, 3, unlimitedCalls, unlimitedCalls, unlimitedCalls, unlimitedCalls)

	// The slow record may be left over from the previous round.
	var slow slowScript
	if r.IntN(4) > 0 {
		slow.script = run.scripts[max(0, run.produced+r.IntN(scriptsPerRound)-scriptsPerRound/3)]
		slow.point = faketest.Pick(r, beforeReads, beforeBatch, afterBatch, afterBatch)
	}

	failing := run.randomFailure()
	backlog := 1 + r.IntN(scriptsPerRound)
	run.produce(backlog)
	earlierCalls := len(run.history.list())
	m := run.start(calls, slow, failing)
	run.await(m, "the member makes a call", func() bool { return len(run.history.list()) > earlierCalls })

	for range scriptsPerRound - backlog {
		if r.IntN(8) == 0 {
			run.disturbCommit(m)
		}
		run.produce(1)
		time.Sleep(time.Duration(r.IntN(30)) * time.Millisecond)
	}

	keysAreIndependent := m.calls > 1 && run.layout != sharedStates && failing.script == nil
	if waits := r.IntN(2) == 0; waits && keysAreIndependent {
		run.await(m, "a slow record delays only the calls of its own key", func() bool { return run.haveReturnedBeside(slow.script) })
	}
	time.Sleep(time.Duration(r.IntN(faketest.Pick(r, 20, 200, 1500))) * time.Millisecond)

	if r.IntN(3) > 0 {
		run.crash(m)
	} else {
		run.stop(m)
	}
	if run.losesProgress && r.IntN(3) > 0 {
		run.removeProgress()
	}
}

// catchUp runs a member without faults until all records are committed.
func (run *programRun) catchUp(calls int) {
	m := run.start(calls, slowScript{}, failingScript{})
	run.await(m, "all records are processed", func() bool { return run.haveReturnedBeside(nil) })
	run.await(m, "all records are committed", func() bool {
		offsets := run.committedOffsets()
		return !slices.ContainsFunc(run.scripts[:run.produced], func(s *recordScript) bool {
			committed, _ := offsets.Lookup(run.inputs[s.input], 0)
			return committed.At <= s.offset
		})
	})
	run.stop(m)
}

func (run *programRun) produce(count int) {
	for _, s := range run.scripts[run.produced:][:count] {
		record := &kgo.Record{Topic: run.inputs[s.input], Value: []byte(strconv.Itoa(s.id)), Timestamp: time.Now()}
		if s.key != "" {
			record.Key = []byte(s.key)
		}
		if run.hasSkewedTimes {
			record.Timestamp = record.Timestamp.Add(-time.Duration(run.random.IntN(600)) * time.Second)
		}

		run.logf("producing %+v", *s)
		require.NoError(run.t, run.w.Admin.ProduceSync(run.w.Ctx, record).FirstErr())
	}
	run.produced += count
}

// haveReturnedBeside reports whether each produced record has had a successful call, apart from the key of slow, which may be nil.
func (run *programRun) haveReturnedBeside(slow *recordScript) bool {
	calls := run.history.list()
	for _, s := range run.scripts[:run.produced] {
		isHeldBack := slow != nil && s.key == slow.key
		hasReturned := slices.ContainsFunc(calls, func(c pastCall) bool { return c.script == s && c.hasReturned })
		if !isHeldBack && !hasReturned {
			return false
		}
	}
	return true
}

// slowScript names a record whose calls hang for as long as a member lives.
type slowScript struct {
	script *recordScript // nil for none
	point  pausePoint
}

// failingScript names a record whose calls fail after their writes, for as long as a member lives.
type failingScript struct {
	script *recordScript // nil for none
	panics bool
}

var errAfterWrites = errors.New("the function fails after its writes")

// randomFailure may choose one of the next round's records.
func (run *programRun) randomFailure() failingScript {
	r := run.random
	if r.IntN(3) > 0 {
		return failingScript{}
	}
	return failingScript{script: run.scripts[run.produced+r.IntN(scriptsPerRound)], panics: r.IntN(2) == 0}
}

func (f failingScript) fail() error {
	if f.panics {
		panic(errAfterWrites)
	}
	return errAfterWrites
}

// explains reports whether err has the text of the failure, and names its record.
func (f failingScript) explains(err error) bool {
	if f.script == nil {
		return false
	}

	record := fmt.Sprintf("key %q at offset %d ", f.script.key, f.script.offset)
	return strings.Contains(err.Error(), errAfterWrites.Error()) && strings.Contains(err.Error(), record)
}

type programMember struct {
	*processor
	network    *kit.Network
	calls      int
	slow       slowScript
	failing    failingScript
	hasCrashed atomic.Bool
}

func (run *programRun) start(calls int, slow slowScript, failing failingScript) *programMember {
	if *programCalls > 0 {
		calls = *programCalls
	}
	m := &programMember{network: run.w.NewNetwork(), calls: calls, slow: slow, failing: failing}
	m.network.SetRoundTrip(2 * time.Millisecond)

	opts := []persistence.Option{
		persistence.Kafka(m.network.Opt(), kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(2*time.Second), kgo.FetchMinBytes(1)),
		persistence.MaxConcurrentCalls(calls),
		persistence.RevokeTimeout(time.Second),
		persistence.TransactionTimeout(10 * time.Second),
		persistence.CommitInterval(faketest.Pick(run.random, 50*time.Millisecond, 2*time.Second)),
		persistence.WithTrace(persistence.Trace{TakenOver: func(persistence.TakeoverInfo) { run.history.noteTakeover() }}),
	}
	if run.hasStore {
		opts = append(opts, persistence.LocalStore(run.store))
	}

	run.logf("starting a member with %d calls", calls)
	m.processor = startAtomic(run.w, func(module *persistence.Module, r *kgo.Record) error { return run.call(m, module, r) }, opts...)
	return m
}

// call is the function of ProcessAtomically. The history omits what a member does after its crash.
func (run *programRun) call(m *programMember, module *persistence.Module, r *kgo.Record) error {
	if m.hasCrashed.Load() {
		<-r.Context.Done()
		return r.Context.Err()
	}

	id, err := strconv.Atoi(string(r.Value))
	if err != nil {
		return err
	}
	s := run.scripts[id]
	number := run.history.noteCall(s)

	c := &scriptCall{programTraits: run.programTraits, script: s, number: number, module: module, record: r, pauses: s.pauses}
	c.logf = func(format string, args ...any) {
		run.logf("call %d, record %d of %q: %s", number, id, s.key, fmt.Sprintf(format, args...))
	}
	if s == m.slow.script {
		c.pauses[m.slow.point] = time.Hour
	}

	c.logf("begins")
	err = c.run()
	if err == nil && s == m.failing.script {
		err = m.failing.fail()
	}
	c.logf("returns %v", err)

	if err == nil && !m.hasCrashed.Load() {
		run.history.noteReturn(number)
	}
	return err
}

// await waits until the condition holds or the member has ended.
func (run *programRun) await(m *programMember, what string, condition func() bool) {
	deadline := time.Now().Add(kit.Timeout)
	for !m.hasEnded() && !condition() {
		if time.Now().After(deadline) {
			run.t.Fatalf("no progress: expected that %s; log:\n%s", what, &m.log)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// disturbCommit hides the outcome of the member's next transaction.
func (run *programRun) disturbCommit(m *programMember) {
	run.logf("disturbing the next EndTxn")
	action := faketest.Pick(run.random, kit.LoseReply, kit.LoseReply, kit.LoseRequest)
	fault := m.network.Next(kmsg.EndTxn, action)
	if run.random.IntN(2) == 0 {
		fault.NonRetriable()
	}
}

// crash ends a member without a final commit.
func (run *programRun) crash(m *programMember) {
	if m.hasEnded() {
		run.stop(m)
		return
	}

	m.network.Cut()
	m.hasCrashed.Store(true)
	run.logf("crashed")
	_ = m.stop(run.t) // any error can be a result of the cut
	run.logCommits()
}

func (run *programRun) stop(m *programMember) {
	run.logf("stopping")
	err := m.stop(run.t)

	// A slow record can outlast RevokeTimeout.
	if err != nil && !isOnlyUnflushed(err) && !m.failing.explains(err) {
		run.t.Fatalf("unexpected error with %d calls: %v", m.calls, err)
	}
	run.logCommits()
}

// isOnlyUnflushed reports whether err is an UnflushedError that is not joined with another failure.
func isOnlyUnflushed(err error) bool {
	unflushed, ok := errors.AsType[*persistence.UnflushedError](err)
	return ok && unflushed.Error() == err.Error()
}

func (run *programRun) committedOffsets() kadm.Offsets {
	responses, err := kadm.NewClient(run.w.Admin).FetchOffsets(run.w.Ctx, run.w.Group)
	require.NoError(run.t, err)
	return responses.Offsets()
}

func (run *programRun) logCommits() {
	if *programTrace {
		run.logf("committed: %+v", run.committedOffsets().Sorted())
	}
}

// removeProgress removes the progress field from the last commit, and marks the commit as one that follows an offset reset. A commit
// without that mark is a handler's, whose records may be half done.
func (run *programRun) removeProgress() {
	time.Sleep(15 * time.Second) // the session and the open transaction of a crashed member expire
	rewriteMetadata(run.w, func(_, text string) string {
		metadata, _ := format.ParseMetadata(text)
		metadata.Progress = ""
		metadata.Backlog = format.Backlog{End: math.MaxInt32, RebuiltAt: time.Now().UnixMilli(), MaySkipBelow: math.MaxInt32}
		return metadata.String()
	})
	run.logf("removed the progress field")
}
