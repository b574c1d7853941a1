package placement

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	// ErrPartitioner is in the chain of all errors of Monitor and Verifier.
	ErrPartitioner = errors.New("the assumed partitioner does not locate all keys")
	// ErrNotCopartitioned means that two inputs were identified to have different partitioners, and that a key was
	// seen in different partitions of them. Inputs that share no keys need no common partitioner.
	ErrNotCopartitioned = errors.New("the inputs are not co-partitioned")
)

// Of each input's records in a batch, the first sampleHead are checked, and then one in sampleStride.
const (
	sampleHead   = 32
	sampleStride = 16
)

// Config describes a member's topics.
type Config struct {
	Assumed    Func // user code, which is called concurrently and without a lock
	Inputs     []string
	Snapshots  string     // empty without state
	Partitions func() int // 0: not known yet
	HasQueries bool       // the member is set up to locate keys
	Log        *slog.Logger
}

// Monitor collects a member's evidence about the assumed partitioner, and logs mismatches. Evidence is never
// discarded, since a misplaced key's state stays where it is. It is safe for concurrent use.
type Monitor struct {
	cfg      Config
	disabled atomic.Bool
	report   atomic.Pointer[error]

	watchesMoved atomic.Bool // see WatchMovedKeys
	warnOfMoved  sync.Once

	mu      sync.Mutex
	samples []topicSample // the inputs, then the snapshot topic
}

type topicSample struct {
	Sample
	topic             string
	mismatch          *Mismatch
	evaluatedKeys     int      // the number of misplaced keys from which mismatch was computed
	conflictingInputs []string // the inputs whose sample has one of this input's keys in another partition
}

func NewMonitor(cfg Config) *Monitor {
	m := &Monitor{cfg: cfg}
	for _, topic := range append(slices.Clone(cfg.Inputs), cfg.Snapshots) {
		m.samples = append(m.samples, topicSample{topic: topic})
	}
	return m
}

// Partitions returns the inputs' partition count, or 0 before the module runs.
func (m *Monitor) Partitions() int { return m.cfg.Partitions() }

// PartitionOf returns a key's assumed partition, or Unknown.
func (m *Monitor) PartitionOf(key []byte) int32 {
	n := m.cfg.Partitions()
	if n == 0 || key == nil {
		return Unknown
	}
	return int32(m.cfg.Assumed(key, n))
}

// IgnoreRecords turns off the sampling of input records, for a handler whose state keys differ from the record keys.
func (m *Monitor) IgnoreRecords() { m.disabled.Store(true) }

// WatchMovedKeys makes the monitor warn once of misplaced keys that added partitions explain. Call it if the member may be
// rebuilding or restoring state, which then ends up in the keys' former partitions.
func (m *Monitor) WatchMovedKeys() { m.watchesMoved.Store(true) }

// ObserveRecords checks whether input records are in the partitions that the assumed partitioner gives their
// keys, and updates the result of Mismatch. Of each input, it checks the first sampleHead records of the batch,
// and then one in every sampleStride.
func (m *Monitor) ObserveRecords(records []*kgo.Record) {
	n := m.cfg.Partitions()
	if n < 2 || len(records) == 0 || m.disabled.Load() {
		return
	}

	for input, topic := range m.cfg.Inputs {
		chunk := make([]observation, 0, chunkSize)
		seen := 0
		for _, r := range records {
			if len(m.cfg.Inputs) > 1 && r.Topic != topic {
				continue
			}
			seen++
			if seen > sampleHead && seen%sampleStride != 0 {
				continue
			}
			chunk = append(chunk, observation{r.Key, int(r.Partition), expectedPartition(m.cfg.Assumed, r.Key, n)})
			if len(chunk) == chunkSize {
				m.addObservations(input, chunk, n)
				chunk = chunk[:0]
			}
		}
		m.addObservations(input, chunk, n)
	}
}

// ObserveStates checks whether the assumed partitioner puts keys into the partition that has their state, and
// updates the result of Mismatch. The keys count as a sample of the snapshot topic, which follows the inputs in
// m.samples.
func (m *Monitor) ObserveStates(partition int32, keys iter.Seq[string]) {
	n, snapshots := m.cfg.Partitions(), len(m.cfg.Inputs)
	if n < 2 {
		return
	}

	var buffer []byte // holds the keys of chunk
	chunk := make([]observation, 0, chunkSize)
	for key := range keys {
		buffer = append(buffer, key...)
		copied := buffer[len(buffer)-len(key):]
		chunk = append(chunk, observation{copied, int(partition), expectedPartition(m.cfg.Assumed, copied, n)})
		if len(chunk) == chunkSize {
			m.addObservations(snapshots, chunk, n)
			chunk, buffer = chunk[:0], buffer[:0]
		}
	}
	m.addObservations(snapshots, chunk, n)
}

// observation is a key with the partition in which it was found, and the result of expectedPartition.
type observation struct {
	key                 []byte
	partition, expected int
}

// chunkSize is the number of observations that are recorded at a time. Other partitions must not wait for millions.
const chunkSize = 256

// addObservations adds observations to the sample of one of m.samples, and updates the report.
func (m *Monitor) addObservations(index int, chunk []observation, n int) {
	s, isInput := &m.samples[index], index < len(m.cfg.Inputs)
	changed := false
	m.mu.Lock()
	for _, o := range chunk {
		changed = s.add(o.key, o.partition, o.expected) || changed
		if isInput {
			changed = m.noteConflictingInputs(s, o) || changed
		}
	}
	m.mu.Unlock()

	if changed {
		m.evaluate(s, n)
	}
}

// noteConflictingInputs adds to s.conflictingInputs the other inputs whose samples have the observed key in another
// partition, and reports whether it has added any. The caller holds mu.
func (m *Monitor) noteConflictingInputs(s *topicSample, o observation) (found bool) {
	for i := range m.cfg.Inputs {
		if other := &m.samples[i]; other != s && other.hasElsewhere(o.key, o.partition) && !slices.Contains(s.conflictingInputs, other.topic) {
			s.conflictingInputs = append(s.conflictingInputs, other.topic)
			found = true
		}
	}
	return found
}

// evaluate updates the report after s has changed, and logs it if it is new.
func (m *Monitor) evaluate(s *topicSample, n int) {
	m.mu.Lock()
	evidence := Sample{misplaced: maps.Clone(s.misplaced)}
	m.mu.Unlock()

	mismatch := evidence.Mismatch(m.cfg.Assumed, n)
	haveMoved := mismatch == nil && isBeyondChance(evidence.Misplaced(), n)
	if haveMoved && m.watchesMoved.Load() {
		m.warnOfMoved.Do(func() {
			m.cfg.Log.Warn("the service is reading keys from before partitions were added; if you have rebuilt or restored the state, "+
				"it is in the wrong partitions: restore a newer backup, or copy the events in order to a new topic, partitioned by key, "+
				"and process that topic with a new group and snapshot topic, or under a new job name; this repeats the outputs",
				"topic", s.topic)
		})
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if evidence.Misplaced() >= s.evaluatedKeys { // a concurrent call may have evaluated more keys
		s.mismatch = mismatch
		s.evaluatedKeys = evidence.Misplaced()
	}

	before := m.Mismatch()
	now := worstFinding(m.samples, n)
	m.report.Store(&now)
	switch {
	case now == nil: // there is no finding to log
	case before != nil && before.Error() == now.Error():
		// It has already been logged.
	case errors.Is(now, ErrNotCopartitioned):
		m.cfg.Log.Error("the inputs use different partitioners; joins by key are wrong", "error", now)
	case m.cfg.HasQueries:
		m.cfg.Log.Warn("keys do not match the assumed partitioner; queries must search all partitions", "error", now)
	case fitOnePartitioner(m.samples, n):
		m.cfg.Log.Info("keys do not match the assumed partitioner; if all producers use the same partitioner, this affects only queries", "error", now)
	default:
		m.cfg.Log.Warn("keys do not match the assumed partitioner; if producers place a key differently, its state is split", "error", now)
	}
}

// fitOnePartitioner reports whether the same known partitioner explains all samples that have enough evidence.
func fitOnePartitioner(samples []topicSample, n int) bool {
	var fits *Partitioner
	for _, s := range samples {
		if s.Confirmed(n) { // it fits the assumed partitioner, unlike the topic with the mismatch
			return false
		}
		if s.mismatch == nil {
			continue
		}

		fits = cmp.Or(fits, s.mismatch.Fits)
		if fits == nil || fits != s.mismatch.Fits {
			return false
		}
	}
	return true
}

// worstFinding returns the most serious finding about the placement of keys in n partitions, or nil. samples has
// the samples of the inputs, followed by the sample of the snapshot topic.
//
// The most serious finding is two inputs with different partitioners that were seen to put one key in different
// partitions. Next come different partitioners without such a key, and last any topic that does not fit the
// assumed partitioner.
func worstFinding(samples []topicSample, n int) error {
	inputs := samples[:len(samples)-1]
	var unproven error
	for _, a := range inputs {
		if a.mismatch == nil || a.mismatch.Fits == nil {
			continue
		}
		for _, b := range inputs {
			other := ""
			if b.Confirmed(n) {
				other = "the assumed partitioner"
			} else if b.mismatch != nil && b.mismatch.Fits != nil && b.mismatch.Fits != a.mismatch.Fits {
				other = b.mismatch.Fits.Name
			}
			if other == "" {
				continue
			}
			const remedy = "records with equal keys are not joined; use one partitioner in all producers, and rebuild the state from topics written with it"
			fits := fmt.Sprintf("keys of %s fit %s (%s) and keys of %s fit %s", a.topic, a.mismatch.Fits.Name, a.mismatch.Fits.Clients, b.topic, other)
			if slices.Contains(a.conflictingInputs, b.topic) || slices.Contains(b.conflictingInputs, a.topic) {
				return fmt.Errorf("%w: %w: %s, so %s", ErrPartitioner, ErrNotCopartitioned, fits, remedy)
			}
			unproven = fmt.Errorf("%w: %s; if they share keys, %s; otherwise set persistence.InputPartitioner(persistence.AnyPartition)", ErrPartitioner, fits, remedy)
		}
	}
	if unproven != nil {
		return unproven
	}
	for _, s := range samples {
		if s.mismatch != nil {
			return fmt.Errorf("%w: keys of %s are in other partitions, and %v; check that all producers use the same partitioner, and %s",
				ErrPartitioner, s.topic, s.mismatch, s.mismatch.Remedy())
		}
	}
	return nil
}

// Mismatch returns the evidence of another partitioner, or nil. It does not block.
func (m *Monitor) Mismatch() error {
	if err := m.report.Load(); err != nil {
		return *err
	}
	return nil
}

// status returns an error if any key was misplaced, whatever the cause. Otherwise it reports whether enough keys
// confirm the assumption.
func (m *Monitor) status() (confirmed bool, err error) {
	if err := m.Mismatch(); err != nil {
		return false, err
	}
	n := m.cfg.Partitions()
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.samples {
		if s.Misplaced() > 0 {
			return false, fmt.Errorf("%w: keys of %s are in other partitions, because partitions were added or a producer places them differently", ErrPartitioner, s.topic)
		}
		confirmed = confirmed || s.Confirmed(n)
	}
	return confirmed, nil
}
