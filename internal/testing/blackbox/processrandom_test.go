package blackbox

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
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
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

var (
	programSeeds = flag.Uint64("process.seeds", 15, "the number of random programs of Process and ProcessAtomically for each layout of states")
	programCalls = flag.Int("process.calls", 0, "MaxConcurrentCalls of the random programs of Process; 0 varies it")
	programTrace = flag.Bool("process.trace", false, "log the scripts, calls, faults and effects of the random programs of Process")
)

// Each record has a random script of reads and writes. Members process one partition in turn, and stop, crash or lose responses.
// A seed fixes the program and the faults, but not the scheduling of goroutines, so use -count to repeat a failure.
func TestRandomProgramsOfProcessAreExactlyOnce(t *testing.T) {
	tier.Long(t)
	tier.Race(t)

	const isAtomic = false
	testRandomPrograms(t, isAtomic)
}

func testRandomPrograms(t *testing.T, isAtomic bool) {
	for i, layout := range []stateLayout{ownState, prefixedState, severalStates, sharedStates, crowdedTotal} {
		for seed := range faketest.Seeds(*programSeeds) {
			t.Run(fmt.Sprintf("%s/%d", layout, seed), func(t *testing.T) {
				metadataBytes := []int64{4096, 640}[seed%2] // the checks of progress need a list with room for all records
				limitedProcessTest(t, metadataBytes, func(t *testing.T, w *kit.Env, _ *metadataLimit) {
					run := newProgramRun(t, w, rand.New(rand.NewPCG(seed, uint64(i))), layout, isAtomic)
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

	scripts    []*recordScript
	produced   int // how many of the scripts are in the inputs
	history    callHistory
	wasRefused bool // the last member ended with a conflict or a refusal
}

func newProgramRun(t *testing.T, w *kit.Env, r *rand.Rand, layout stateLayout, isAtomic bool) *programRun {
	isShared := layout.isShared()
	hasOneState := layout == ownState || layout == prefixedState

	run := &programRun{t: t, w: w, random: r, store: store.Memory(1 << 20)}
	run.runConditions = runConditions{
		hasTwoInputs:   r.IntN(2) == 0,
		hasSkewedTimes: r.IntN(3) > 0,
		hasStore:       r.IntN(3) == 0,
		isUnlisted:     r.IntN(4) == 0,
		losesProgress:  layout == crowdedTotal || (hasOneState && r.IntN(3) == 0),
	}

	needsContains := isShared || (run.losesProgress && layout == prefixedState)
	run.programTraits = programTraits{
		layout:           layout,
		distinctValues:   faketest.Pick[uint32](r, 2, 9973),
		asksContains:     needsContains || r.IntN(4) > 0,
		hasReports:       r.IntN(2) == 0,
		hasBlindWrites:   !run.losesProgress && r.IntN(3) > 0,
		hasSharedBatches: isShared && r.IntN(4) == 0,
		retriesConflicts: isShared && r.IntN(3) > 0,
	}
	if layout == crowdedTotal { // a refusal would end the member before the total has many writers
		run.hasSharedBatches = false
		run.retriesConflicts = true
	}
	if isAtomic {
		run.makeAtomic()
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
	if run.wasRefused {
		run.catchUp(1)
	}
}

// playRound lets one member work on a backlog and on arriving records, and then ends it.
func (run *programRun) playRound() {
	r := run.random
	calls := faketest.Pick(r, 1, 3, unlimitedCalls, unlimitedCalls, unlimitedCalls, unlimitedCalls)
	if followsRemedy := r.IntN(2) == 0; followsRemedy && run.wasRefused {
		calls = 1
	}
	if run.isAtomic && run.layout == crowdedTotal {
		calls = min(calls, 2) // the slow record takes one, so the others do not conflict
	}

	// The slow record may be left over from the previous round.
	var slow slowScript
	if r.IntN(4) > 0 {
		slow.script = run.scripts[max(0, run.produced+r.IntN(scriptsPerRound)-scriptsPerRound/3)]
		slow.point = faketest.Pick(r, beforeReads, beforeBatch, afterBatch, afterBatch)
	}

	if run.layout == crowdedTotal && r.IntN(4) > 0 {
		slow.script = run.scripts[scriptsPerRound/2] // the writers of several rounds overtake the same record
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

	keysAreIndependent := m.calls > 1 && !slices.ContainsFunc(run.scripts, run.mayWaitForTurn)
	if waits := r.IntN(2) == 0; waits && keysAreIndependent {
		run.await(m, "a slow record holds only its own key back", func() bool { return run.haveReturnedBeside(slow.script) })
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

// catchUp runs a member without faults until all records are committed, or the member is refused.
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
		hasReturned := slices.ContainsFunc(calls, func(c pastCall) bool { return c.script == s && c.hasReturned() })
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

type programMember struct {
	*processor
	network    *kit.Network
	traits     programTraits
	calls      int
	slow       slowScript
	failing    failingScript
	hasCrashed atomic.Bool
}

func (m *programMember) hasEnded() bool {
	select {
	case <-m.ended:
		return true
	default:
		return false
	}
}

func (run *programRun) start(calls int, slow slowScript, failing failingScript) *programMember {
	if *programCalls > 0 {
		calls = *programCalls
	}
	if run.isSerial {
		calls = 1
	}
	m := &programMember{network: run.w.NewNetwork(), traits: run.programTraits, calls: calls, slow: slow, failing: failing}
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

	start := startProcessor
	if run.isAtomic {
		start = startAtomic
	}

	run.logf("starting a member with %d calls", calls)
	m.processor = start(run.w, func(module *persistence.Module, r *kgo.Record) error { return run.call(m, module, r) }, opts...)
	return m
}

// call is the function of Process or ProcessAtomically. The history omits what a member does after its crash.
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

	c := &scriptCall{programTraits: m.traits, script: s, number: number, module: module, record: r, pauses: s.pauses}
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

	// Any other error can be a result of the cut.
	run.wasRefused = false
	if err := m.stop(run.t); suggestsOneCall(err) {
		run.checkRefusal(m, err)
	}
	run.logCommits()
}

func (run *programRun) stop(m *programMember) {
	run.logf("stopping")
	run.wasRefused = false
	err := m.stop(run.t)

	// A slow record can outlast RevokeTimeout.
	if err != nil && !isOnlyUnflushed(err) && !m.failing.explains(err) {
		run.checkRefusal(m, err)
	}
	run.logCommits()
}

// isOnlyUnflushed reports whether err is an UnflushedError that is not joined with another failure.
func isOnlyUnflushed(err error) bool {
	unflushed, ok := errors.AsType[*persistence.UnflushedError](err)
	return ok && unflushed.Error() == err.Error()
}

// checkRefusal fails the test unless Process may refuse the program with err.
func (run *programRun) checkRefusal(m *programMember, err error) {
	needsContains := !run.isAtomic && run.layout != ownState && !run.asksContains && !run.addedContains
	if needsContains && strings.Contains(err.Error(), "may already contain the record") {
		run.addedContains = true // follow the error's remedy
		run.wasRefused = true
		return
	}

	isAllowed := !run.isAtomic && run.hasSharedBatches && suggestsOneCall(err)
	if isStateConflict(err) {
		isAllowed = run.layout.isShared() && !run.retriesConflicts
	}

	if !isAllowed || m.calls == 1 {
		run.t.Fatalf("unexpected error of Process with %d calls: %v", m.calls, err)
	}
	run.wasRefused = true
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

var progressMetadata = regexp.MustCompile(`;progress=[^;]*`)

// removeProgress removes the progress field from the last commit.
func (run *programRun) removeProgress() {
	time.Sleep(15 * time.Second) // the session and the open transaction of a crashed member expire

	var offsets kadm.Offsets
	for _, o := range run.committedOffsets().Sorted() {
		o.Metadata = progressMetadata.ReplaceAllString(o.Metadata, "")
		offsets.Add(o)
	}
	require.NoError(run.t, kadm.NewClient(run.w.Admin).CommitAllOffsets(run.w.Ctx, run.w.Group, offsets))
	run.logf("removed the progress field")
}
