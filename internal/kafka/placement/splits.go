package placement

import (
	"fmt"
	"hash/maphash"
	"log/slog"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file finds keys that are in two partitions. A key is reported only if a record with the key has changed the key's state in
// one partition, and another partition has such a record too, or has recovered a state with the key. So a state such as "total",
// which every partition has but no record has as its key, is never reported.
//
// These are the splits that guard.go could not refuse, for example because both partitions have started the state at the same time.

// SplitSample is the number of keys in a sample.
const SplitSample = 256

const (
	splitWarning = "a key has been seen in two partitions, so its state is split and each result covers only some of its records; " +
		"if the service stops because partitions were added, no such result has committed, so follow that error; " +
		"otherwise the producers use different partitioners, or one has changed its partitioner; " +
		"make all producers use one partitioner, copy the input in order to a new topic with that partitioner, and process that topic " +
		"with a new group and snapshot topic, which repeats the outputs; if you send a key to several partitions on purpose, " +
		"set persistence.InputPartitioner(persistence.AnyPartition)"
)

// Splits samples the keys of a member's partitions. It is safe for concurrent use, once the exported fields are set.
type Splits struct {
	Assumed    Func       // user code; a key for which it returns Unknown may be in several partitions
	Partitions func() int // the input's count
	// Describe is set for a job, whose keys must never be in several partitions. It returns the warning, and the key to show.
	Describe func(key []byte) (warning string, shown []byte)

	changed, recovered sightings
	split              atomic.Pointer[string] // the first finding
	hasOwnStates       atomic.Bool
}

// Finding describes the first key that was seen in two partitions, or returns "".
func (s *Splits) Finding() string {
	if split := s.split.Load(); split != nil {
		return *split
	}
	return ""
}

// HasOwnStates reports whether a record has changed or missed the state of its own key, or a recovery has found such a state.
func (s *Splits) HasOwnStates() bool { return s.hasOwnStates.Load() }

func (s *Splits) noteOwnState() {
	if !s.hasOwnStates.Load() { // a store for each record would make the partitions contend
		s.hasOwnStates.Store(true)
	}
}

// Keys passes the keys of one partition to the member's Splits. A nil Keys ignores them.
type Keys struct {
	Splits    *Splits
	Guard     *Guard // nil if no record is to be refused
	Partition int32  // the owner's number, because a waiting event keeps its old one when fencectl repartition moves it
	Log       *slog.Logger

	fits fits
}

var keySeed = maphash.MakeSeed()

// Changed notes that a record has changed the state that has the record's key. It does not retain key.
func (k *Keys) Changed(key []byte) {
	if k != nil {
		noteChange(k, key, maphash.Bytes(keySeed, key))
	}
}

// ChangedString is Changed for a key that is a string.
func (k *Keys) ChangedString(key string) {
	if k != nil {
		noteChange(k, key, maphash.String(keySeed, key))
	}
}

// noteChange runs for every record, so it copies the key only if there is news.
func noteChange[K string | []byte](k *Keys, key K, hash uint64) {
	s := k.Splits
	s.noteOwnState()
	isUnsampled := s.changed.excludes(hash) && (s.recovered.excludes(hash) || s.recovered.find(hash) == nil)
	if isUnsampled || s.split.Load() != nil {
		return
	}

	for _, earlier := range [...]*sighting{s.changed.add(hash, k.Partition), s.recovered.find(hash)} {
		if earlier.isOutside(k.Partition) {
			k.report(append([]byte(nil), key...), earlier)
		}
	}
}

// Recovered notes the states that a recovery has found.
func (k *Keys) Recovered(states *StateSample) {
	if k == nil {
		return
	}

	for _, state := range states {
		if len(state.key) == 0 {
			continue
		}

		if state.hasRecord {
			k.Splits.noteOwnState()
		}
		k.fits.add(k.Splits.Assumed, format.OwnerOf(state.key), int(k.Partition), k.Splits.Partitions())
		k.Splits.recovered.add(state.hash, k.Partition)
		if changed := k.Splits.changed.find(state.hash); changed.isOutside(k.Partition) {
			k.report(state.key, changed)
		}
	}
}

// report warns of the first key that has also been seen in another partition.
func (k *Keys) report(key []byte, seen *sighting) {
	s := k.Splits
	warning, shown := splitWarning, key
	if s.Describe != nil {
		warning, shown = s.Describe(key)
	} else if s.Assumed(key, s.Partitions()) == Unknown {
		return
	}

	other := seen.first
	if other == k.Partition {
		other = seen.second
	}
	partitions := []int32{min(other, k.Partition), max(other, k.Partition)}
	finding := fmt.Sprintf("key %.100q, partitions %v: %s", shown, partitions, warning)
	if s.split.CompareAndSwap(nil, &finding) {
		k.Log.Warn(warning, "key", fmt.Sprintf("%.100s", shown), "partitions", partitions)
	}
}

// sightings has a slot for each remainder of a hash, which keeps the key with the lowest hash. So all partitions sample the same keys,
// however far apart they are read, and slots are rarely written.
type sightings struct {
	slots [SplitSample]atomic.Pointer[sighting]

	// bounds has the complement of a hash that each slot has had, so zero excludes nothing. It spares most records the cache miss
	// of following the slot's pointer.
	bounds [SplitSample]atomic.Uint64
}

// excludes reports whether a key is certain not to be sampled.
func (s *sightings) excludes(hash uint64) bool { return hash > ^s.bounds[hash%SplitSample].Load() }

type sighting struct {
	hash          uint64
	first, second int32 // the key's partitions; equal while it has only one
}

// isOutside reports whether the key has been seen in any other partition. s may be nil.
func (s *sighting) isOutside(partition int32) bool {
	return s != nil && (s.first != partition || s.second != partition)
}

// add returns the key's sighting, or nil if the key is not sampled.
func (s *sightings) add(hash uint64, partition int32) *sighting {
	slot := &s.slots[hash%SplitSample]
	for { // until no other partition has written the slot first
		seen, first := slot.Load(), partition
		switch {
		case seen == nil || hash < seen.hash: // the key takes the slot
		case hash > seen.hash:
			return nil
		case seen.first == partition || seen.first != seen.second:
			return seen
		default:
			first = seen.first
		}

		next := &sighting{hash, first, partition}
		if slot.CompareAndSwap(seen, next) {
			s.bounds[hash%SplitSample].Store(^hash)
			return next
		}
	}
}

func (s *sightings) find(hash uint64) *sighting {
	if seen := s.slots[hash%SplitSample].Load(); seen != nil && seen.hash == hash {
		return seen
	}
	return nil
}

// StateSample samples the keys of one recovery, as sightings does. The zero value is empty.
type StateSample [SplitSample]struct {
	hash      uint64
	key       []byte // empty in a free slot
	hasRecord bool   // a record has written the state, and not only a tick
}

// Add takes the next snapshot. It removes the key unless that has a state of its own.
func (s *StateSample) Add(key, value []byte, source int64, headers []kgo.RecordHeader) {
	hasState := isOwnState(value, headers)
	hash := maphash.Bytes(keySeed, key)
	slot := &s[hash%SplitSample]
	takesSlot := len(slot.key) == 0 || hash < slot.hash
	switch {
	case !hasState && hash == slot.hash:
		slot.key = slot.key[:0]
	case hasState && takesSlot && (!format.HasKeyPrefix(key) || format.IsNamedKey(key)):
		slot.hash, slot.key = hash, append(slot.key[:0], key...)
		slot.hasRecord = source >= 0 || format.LastHeader(headers, format.FlowSources) != nil
	}
}
