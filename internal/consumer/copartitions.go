package consumer

import (
	"maps"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/topics"
)

// Copartitions tracks which partitions of the input topics are assigned to this member. An ownership
// covers one partition number in all inputs: it begins when the last of those partitions is
// assigned, and ends as soon as one is revoked or lost. A number that is assigned for only some
// inputs is not processed.
//
// The zero value is ready for concurrent use.
type Copartitions struct {
	mu sync.Mutex
	// assigned maps partition number and topic to the offset at which kgo starts to consume. The value
	// is offsets.NoPosition until kgo has fetched the committed offset, and may later be positionMoved.
	here map[int32]map[string]int64
}

// positionMoved marks an input that stays assigned after its ownership has ended. kgo keeps
// consuming it, so the next ownership has to seek back.
const readOn int64 = -2

// Add records newly assigned partitions, and returns the partition numbers that are now assigned for
// all inputs.
func (t *Copartitions) Add(inputs []*topics.InputTopic, assigned map[string][]int32) (complete []int32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.here == nil {
		t.here = make(map[int32]map[string]int64)
	}
	for _, in := range inputs {
		for _, id := range assigned[in.Name] {
			if t.here[id] == nil {
				t.here[id] = make(map[string]int64, len(inputs))
			}
			t.here[id][in.Name] = offsets.NoPosition
			if len(t.here[id]) == len(inputs) {
				complete = append(complete, id)
			}
		}
	}
	return complete
}

// Remove records revoked or lost partitions, and returns the partition numbers whose ownerships end
// as a result.
func (t *Copartitions) Remove(inputs []*topics.InputTopic, gone map[string][]int32) (broken []int32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, in := range inputs {
		for _, id := range gone[in.Name] {
			if len(t.here[id]) == len(inputs) {
				broken = append(broken, id)
			}
			if delete(t.here[id], in.Name); len(t.here[id]) == 0 {
				delete(t.here, id)
			}
		}
	}
	for _, id := range broken {
		for topic, at := range t.here[id] {
			if at != offsets.NoPosition {
				t.here[id][topic] = readOn
			}
		}
	}
	return broken
}

// Incomplete returns the sorted partition numbers that are assigned for some of the inputs but not
// for all.
func (t *Copartitions) Incomplete(inputs int) []int32 {
	t.mu.Lock()
	defer t.mu.Unlock()
	var ids []int32
	for _, id := range slices.Sorted(maps.Keys(t.here)) {
		if len(t.here[id]) < inputs {
			ids = append(ids, id)
		}
	}
	return ids
}

// Has reports whether a partition of an input topic is assigned to this member.
func (t *Copartitions) Has(topic string, id int32) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, here := t.here[id][topic]
	return here
}

// RecordFetchedOffsets records the committed offsets that kgo fetched and will start to consume
// from. It replaces a missing offset in byInput with 0. Any number will do, because the partition
// stays paused until the takeover has chosen the real start.
func (t *Copartitions) RecordFetchedOffsets(inputs []*topics.InputTopic, byInput map[string]map[int32]kgo.Offset) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, in := range inputs {
		for id, o := range byInput[in.Name] {
			at := o.EpochOffset().Offset
			if at < 0 {
				at = 0
				byInput[in.Name][id] = kgo.NewOffset().At(at)
			}
			if _, here := t.here[id][in.Name]; here {
				t.here[id][in.Name] = at
			}
		}
	}
}

// ApplyFetchedOffsets passes the offsets recorded so far to the inputs of an ownership.
func (t *Copartitions) ApplyFetchedOffsets(p *Inputs) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, in := range p.All {
		switch at, here := t.here[p.id][in.Topic.Name]; {
		case !here || at == offsets.NoPosition:
		case at == readOn:
			in.SetFetchedOffset(offsets.NoPosition) // forces a seek to the resume position
		default:
			in.SetFetchedOffset(at)
		}
	}
}
