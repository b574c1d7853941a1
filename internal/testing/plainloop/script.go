package plainloop

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file draws the scripts of records and ticks.

type operation string

const (
	opRead       operation = "read"
	opUpdate     operation = "update"
	opOverwrite  operation = "overwrite" // without reading
	opDelete     operation = "delete"    // without reading
	opTake       operation = "read and delete"
	opAddToTotal operation = "add to the total"
	opEnqueue    operation = "fill a queue"
	opScan       operation = "scan"
	opSweep      operation = "sweep"
	opEmit       operation = "emit"
	opEmitCount  operation = "emit the number of swept states"
	opMaySkip    operation = "maybe skip the next step"
	opMayBreak   operation = "maybe end the scan"
	opMayReturn  operation = "maybe return"
	opMayGiveUp  operation = "maybe write a dead letter"
	opPause      operation = "pause"
)

type step struct {
	do     operation
	states [2]string // what the call has read so far chooses one of them
	pause  time.Duration
	prefix string // of a scan, a sweep or a queue
	body   []step // of a scan or a sweep
}

// script is an input record or a tick, and what the function does for it.
type script struct {
	id        int // for a record, the index among all records of the run
	partition int32
	steps     []step
	isTraced  bool // each write of a state also has an output, so that the outputs show all committed calls

	// The remaining fields are zero for a tick.
	input     int
	offset    int64
	key       string        // empty for a record without a key
	skew      time.Duration // how far the producer's clock is ahead
	timestamp int64         // like all times of the model, in milliseconds since 1970
	writtenAt int64         // when the brokers had acknowledged the record; only the test's goroutine uses it
}

// sentAt returns the time of the wall clock at which the producer has stamped a record.
func (s *script) sentAt() int64 { return s.timestamp - s.skew.Milliseconds() }

// tick holds the arguments of Module.OnTick.
type tick struct {
	every time.Duration
	steps []step
}

// lastAt returns the last multiple of the interval that is not after t.
func (k tick) lastAt(t int64) int64 { return t - t%k.every.Milliseconds() }

var recordKeys = []string{"a", "b", "c", "d"}

const (
	totalKey     = "total"
	queuePrefix  = "due/"
	queueLength  = 6                   // each record key has a queue
	scannedState = "the scanned state" // stands for that state in a step
	maxScanDepth = 2
)

// allStates has the keys that a script can write, in order.
var allStates = listStates()

func listStates() []string {
	states := []string{"left", "right", totalKey}
	for _, key := range recordKeys {
		states = append(states, key, key+"/other")
		for i := range queueLength {
			states = append(states, fmt.Sprint(queueOf(key), i))
		}
	}
	slices.Sort(states)
	return states
}

func queueOf(key string) string { return queuePrefix + key + "/" }

func statesWithPrefix(prefix string) []string {
	return slices.DeleteFunc(slices.Clone(allStates), func(state string) bool { return !strings.HasPrefix(state, prefix) })
}

// vocabulary is what random steps are drawn from. A choice that is listed twice is twice as likely.
type vocabulary struct {
	operations []operation
	states     []string
	prefixes   []string
	queue      string
	depth      int // the number of scans around the steps
}

var (
	writeOperations = []operation{opUpdate, opUpdate, opUpdate, opUpdate, opOverwrite, opDelete, opTake}
	sharedPrefixes  = []string{"", "", "a", "b/", "d", queuePrefix, queuePrefix, queueOf("c"), "left", "none"}
)

// randomScript returns the script of a record, without a position.
func (f features) randomScript(r *rand.Rand) *script {
	s := new(script)
	if f.hasNamedStates { // a valueFunction needs no steps
		s.key = faketest.Pick(r, valueKeys...)
		return s
	}

	if r.IntN(8) > 0 {
		s.key = faketest.Pick(r, recordKeys...)
	}

	s.steps = f.vocabularyFor(r, s.key).randomSteps(r, 6)
	if r.IntN(4) > 0 { // shows what the call has read
		s.steps = append(s.steps, step{do: opEmit})
	}
	return s
}

// vocabularyFor returns what a record may use.
func (f features) vocabularyFor(r *rand.Rand, key string) vocabulary {
	v := vocabulary{operations: []operation{opEmit, opEmit, opMaySkip, opMayReturn, opMayGiveUp, opPause, opPause}}
	if key != "" {
		v.states = []string{key, key + "/other"}
		v.prefixes = []string{key + "/", queueOf(key)}
		v.queue = queueOf(key)
	}
	if f.sharesStates {
		v.states = append(v.states, "left", "right", faketest.Pick(r, recordKeys...))
		v.prefixes = sharedPrefixes
		v.queue = queueOf(faketest.Pick(r, recordKeys...))
	}
	if len(v.states) == 0 {
		return v
	}

	v.operations = append(v.operations, opRead, opRead, opRead)
	if f.recordsScan {
		v.operations = append(v.operations, opScan, opScan, opScan)
	}
	if isReadOnly := r.IntN(4) == 0; isReadOnly {
		return v
	}

	v.operations = append(v.operations, writeOperations...)
	if f.recordsScan || len(f.ticks) > 0 {
		v.operations = append(v.operations, opEnqueue, opEnqueue, opEnqueue)
	}
	return v
}

// randomTick returns a tick that can use all states. It may take longer than its interval.
func randomTick(r *rand.Rand) tick {
	k := tick{every: faketest.Pick(r, 500*time.Millisecond, time.Second, 2*time.Second, 2*time.Second, 3*time.Second, 10*time.Second)}
	v := vocabulary{
		operations: []operation{opRead, opScan, opScan, opMaySkip, opMayReturn},
		states:     []string{"a", "b", "c/other", "left", "right"},
		prefixes:   sharedPrefixes,
		queue:      queueOf(faketest.Pick(r, recordKeys...)),
	}

	switch r.IntN(6) {
	case 0: // it writes nothing
		k.steps = v.randomSteps(r, 3)
	case 1, 2:
		v.operations = slices.Concat(v.operations, writeOperations, []operation{opScan, opScan, opEmit, opEmit, opEnqueue})
		k.steps = v.randomSteps(r, 5)
	default:
		body := faketest.Pick(r, nil, []step{{do: opAddToTotal}}, []step{{do: opScan, prefix: queuePrefix}})
		k.steps = []step{{do: opSweep, prefix: faketest.Pick(r, queuePrefix, queuePrefix, "d"), body: body}}
		if r.IntN(3) == 0 { // the tick is then no sweep, and must commit as a whole
			k.steps = append(k.steps, step{do: opEmitCount})
		}
	}

	if r.IntN(3) == 0 {
		pause := step{do: opPause, pause: faketest.Pick(r, 20*time.Millisecond, 300*time.Millisecond, 700*time.Millisecond)}
		k.steps = slices.Insert(k.steps, r.IntN(len(k.steps)+1), pause)
	}
	return k
}

func (v vocabulary) randomSteps(r *rand.Rand, limit int) (steps []step) {
	for range 1 + r.IntN(limit) {
		next := step{do: faketest.Pick(r, v.operations...)}
		switch {
		case next.do == opPause:
			next.pause = faketest.Pick(r, time.Millisecond, 20*time.Millisecond, 300*time.Millisecond)
		case next.do == opEnqueue:
			next.prefix = v.queue
		case next.do == opScan:
			next.prefix = faketest.Pick(r, v.prefixes...)
			next.body = v.forBody().randomSteps(r, 3)
		case len(v.states) > 0:
			next.states = [2]string{faketest.Pick(r, v.states...), faketest.Pick(r, v.states...)}
		}
		steps = append(steps, next)
	}
	return steps
}

// forBody returns the vocabulary for the body of a scan.
func (v vocabulary) forBody() vocabulary {
	v.depth++
	v.states = slices.Concat(v.states, slices.Repeat([]string{scannedState}, len(v.states)))

	// A pause for each state would take too long.
	isLeftOut := func(do operation) bool { return do == opPause || (do == opScan && v.depth == maxScanDepth) }
	v.operations = append(slices.DeleteFunc(slices.Clone(v.operations), isLeftOut), opMayBreak, opMayBreak)
	if slices.Contains(v.operations, opDelete) {
		v.operations = append(v.operations, opDelete, opDelete, opDelete)
	}
	return v
}
