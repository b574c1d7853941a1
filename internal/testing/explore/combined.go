package explore

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// API is the part of the library on which a combined service is written.
type API string

const (
	recoverAPI API = "Module.Recover" // in a handler, or in an atomic loop; see History.Processing
	runAPI     API = "Module.Run"     // with the states in a map
	flowAPI    API = "flow"
	windowAPI  API = "flow/window"
)

const (
	maxInputs = 3
	allInputs = -1 // as Step.Input of a rewind
)

// Counting holds the parameters of the combined service, which counts events by key on any API.
type Counting struct {
	API API
	// ReadOnly is the percentage of each input's events that emit without changing the state. Flows call
	// Key.Unchanged for them.
	ReadOnly [maxInputs]int
	Stream   int           // index of the input that lags, has larger events, and receives a backlog
	Lag      time.Duration // how far its timestamps are behind

	Mode         WriteMode     // of the handlers of recoverAPI, which use Batch.Through if it is InOrder
	RecoverEarly bool          // recoverAPI uses RecoverAtTakeover
	Workers      int           // of a flow
	PersistEvery time.Duration // of a flow; 0: every event
	Advance      time.Duration // between the starts of windows; windowSize makes them tumbling
}

// Steps of combined histories.
const (
	backlog      = "a backlog arrives"
	slowRecovery = "recoveries are slow, and the group rebalances during one"
)

// NewCombined returns the combined history of a seed. Its features are drawn independently of each other and
// of the faults, and its expected results depend only on the events and the operator's actions.
func NewCombined(seed uint64) History {
	r := rand.New(rand.NewPCG(seed, 7))
	h := newCluster(seed, r)
	h.Service, h.Length, h.Pace = combined, seconds(r, 10, 30), max(h.Pace, 300*time.Millisecond)
	h.Keys, h.Outstanding = faketest.Pick(r, 2, 5, 20), faketest.Pick(r, 3, 50, 5000)
	h.Members = h.Members[:min(len(h.Members), 3)]
	h.InitialMembers = min(h.InitialMembers, len(h.Members))
	h.addFaults(r, 3)
	h.addSharing(r)
	h.addConditions(r)
	h.limitCost()
	// Added partitions would move the keys, and the operator's actions are drawn below.
	h.drop(grow, rewind, deleteOffsets)

	h.addCounting(r)
	h.addProcessing()
	h.addCopies(r)
	h.addOperator(r)
	if r.IntN(2) == 0 {
		h.Steps = append(h.Steps, Step{At: h.anyTime(r), Do: slowRecovery, For: seconds(r, 3, 8), Member: r.IntN(h.InitialMembers)})
	}
	if r.IntN(2) == 0 {
		h.addBacklog(r)
	}
	h.Bandwidth = faketest.Pick(r, h.Bandwidth, 20_000, 20_000) // so that transactions commit while a backlog is being fetched
	h.sortSteps()
	return h
}

// limitCost shrinks what takes most of the CPU time: partitions, and long waits of idle members.
func (h *History) limitCost() {
	h.Partitions, h.Session, h.Heartbeat = min(h.Partitions, 3), min(h.Session, 7*time.Second), max(h.Heartbeat, time.Second)
	for i := range h.Steps {
		h.Steps[i].For = min(h.Steps[i].For, 30*time.Second)
	}
}

func (h *History) drop(steps ...string) {
	h.Steps = slices.DeleteFunc(h.Steps, func(s Step) bool { return slices.Contains(steps, s.Do) })
}

func (h *History) addCounting(r *rand.Rand) {
	inputs := 1 + r.IntN(maxInputs)
	h.Program.Inputs = inputs
	if inputs > 1 && h.Protocol == mixed { // would assign the inputs separately
		h.Protocol = "cooperative"
	}

	c := Counting{
		API:          faketest.Pick(r, recoverAPI, runAPI, flowAPI, windowAPI),
		Mode:         h.drawMode(r),
		RecoverEarly: r.IntN(3) == 0,
		Workers:      faketest.Pick(r, 1, 2, 8),
		PersistEvery: faketest.Pick(r, 0, time.Second, 7*time.Second),
		Advance:      faketest.Pick(r, windowSize, windowSize/2),
	}

	c.Stream = r.IntN(inputs)
	if r.IntN(2) == 0 {
		for i := range inputs {
			c.ReadOnly[i] = 30
		}
		if inputs > 1 && r.IntN(3) > 0 { // a stream that is joined with tables
			c.ReadOnly = [maxInputs]int{}
			c.ReadOnly[c.Stream] = 100
		}
	}

	c.Lag = faketest.Pick(r, 0, 2*time.Second, 10*time.Minute, 10*time.Minute)
	h.Counting = c
}

// drawMode returns one of the recoveringModes.
func (h *History) drawMode(r *rand.Rand) WriteMode {
	if r.IntN(2) == 0 {
		return InOrder
	}
	return faketest.Pick(rand.New(rand.NewPCG(h.Seed, 8)), Pool, KeyFlows) // a source of its own keeps the other draws of a seed
}

// addCopies draws the local store and the standbys.
func (h *History) addCopies(r *rand.Rand) {
	if r.IntN(3) > 0 {
		h.Stores.CacheBudget = faketest.Pick[int64](r, 1, 1, 2<<10, 1<<20)
		h.addDisks(r)
	}
	if r.IntN(2) == 0 {
		h.addStandbys(r)
	}
}

// addOperator draws the operator's actions.
func (h *History) addOperator(r *rand.Rand) {
	for _, actions := range [][]string{{rewind}, {rebuild, rebuild, deleteOffsets, deleteInputOffsets}, {purgeRunning, purgeStopped}} {
		if r.IntN(5) < 2 {
			step := Step{At: h.Length/3 + h.anyTime(r)*2/3, Do: faketest.Pick(r, actions...), Input: r.IntN(h.Program.Inputs)}
			if step.Do == rewind && r.IntN(3) > 0 {
				step.Input = allInputs
			}
			h.Steps = append(h.Steps, step)
			h.drop(retention) // a rebuild needs all events
		}
	}
}

// addBacklog adds a burst of events, mostly while their partitions have no owner.
func (h *History) addBacklog(r *rand.Rand) {
	at := h.anyTime(r)
	i := slices.IndexFunc(h.Steps, func(s Step) bool { return s.Do == rewind || s.Do == rebuild || s.Do == slowRecovery })
	switch when := r.IntN(4); {
	case when == 0:
	case when == 1 || i < 0:
		h.Steps = append(h.Steps, Step{At: at, Do: crash, Member: r.IntN(h.InitialMembers)})
	default:
		at = h.Steps[i].At
	}
	h.Steps = append(h.Steps, Step{At: at, Do: backlog, Times: faketest.Pick(r, 20, 60), Input: h.Counting.Stream})
}

// slowRecovery withholds the snapshots for the step's duration. It restarts a member, and makes sure that another
// one runs once a recovery is waiting, so that partitions are revoked before their state is read.
func (s *runner) slowRecovery(step Step) {
	defer s.networks.impose(withoutRecords(s.snapshots))()
	began, slot := time.Now(), s.slots[step.Member]
	if l := s.memberIn(slot); l != nil {
		l.cancel()
	}
	for time.Since(began) < s.Session && !slices.ContainsFunc(s.running(), (*member).isRecovering) {
		time.Sleep(250 * time.Millisecond)
	}
	time.Sleep(2 * s.Pace) // so that events are waiting
	s.start(s.slots[(step.Member+1)%len(s.Members)])
	time.Sleep(step.For)
}

func (s *runner) memberIn(slot *slot) *member {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slot.current()
}

func (l *member) isRecovering() bool {
	return l.module != nil && slices.ContainsFunc(l.module.Health().Partitions, func(p persistence.PartitionHealth) bool {
		return p.Stage == persistence.StageRecovery
	})
}
