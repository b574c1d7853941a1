package consumer

import (
	"maps"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/topics"
)

// Copartitions knows which partitions of the inputs the group has assigned here. An ownership has the same number of
// all inputs: it begins when the last of them is assigned, and ends when the first is taken away. In between,
// what is here waits.
type Copartitions struct {
	mu   sync.Mutex
	here map[int32]map[string]int64 // by number and topic: where kgo starts to consume; noPosition: not known
}

// readOn marks an input that stays assigned after its ownership has ended. kgo reads on meanwhile, so the next
// ownership has to move it back.
const readOn int64 = -2

// Add notes what was assigned, and returns the numbers that are complete by it.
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

// Remove notes what was taken away, and returns the numbers that were complete until then.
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

// Incomplete are the numbers that are here of some inputs and not of all.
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

// Has reports whether a partition of an input is here.
func (t *Copartitions) Has(topic string, id int32) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, here := t.here[id][topic]
	return here
}

// RecordFetchedOffsets notes where kgo starts to consume. The takeover decides; a missing offset only needs to be some
// number, as the partition is paused.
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

// ApplyFetchedOffsets tells an ownership's inputs where kgo starts, as far as it is known.
func (t *Copartitions) ApplyFetchedOffsets(p *Inputs) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, in := range p.All {
		switch at, here := t.here[p.id][in.Topic.Name]; {
		case !here || at == offsets.NoPosition:
		case at == readOn:
			in.SetFetchedOffset(offsets.NoPosition) // so it is moved to where the ownership begins
		default:
			in.SetFetchedOffset(at)
		}
	}
}
