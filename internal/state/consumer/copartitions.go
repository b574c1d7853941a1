package consumer

import (
	"maps"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/topics"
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
	assigned map[int32]map[string]int64
}

// positionMoved marks an input that stays assigned after its ownership has ended. kgo keeps
// consuming it, so the next ownership has to seek back.
const positionMoved int64 = -2

// Add records newly assigned partitions, and returns the partition numbers that are now assigned for
// all inputs.
func (c *Copartitions) Add(inputs []*topics.InputTopic, assigned map[string][]int32) (complete []int32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.assigned == nil {
		c.assigned = make(map[int32]map[string]int64)
	}
	for _, in := range inputs {
		for _, id := range assigned[in.Name] {
			if c.assigned[id] == nil {
				c.assigned[id] = make(map[string]int64, len(inputs))
			}
			c.assigned[id][in.Name] = offsets.NoPosition
			if len(c.assigned[id]) == len(inputs) {
				complete = append(complete, id)
			}
		}
	}
	return complete
}

// Remove records revoked or lost partitions, and returns the partition numbers whose ownerships end
// as a result.
func (c *Copartitions) Remove(inputs []*topics.InputTopic, removed map[string][]int32) (ended []int32) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, in := range inputs {
		for _, id := range removed[in.Name] {
			if len(c.assigned[id]) == len(inputs) {
				ended = append(ended, id)
			}
			delete(c.assigned[id], in.Name)
			if len(c.assigned[id]) == 0 {
				delete(c.assigned, id)
			}
		}
	}

	// kgo keeps consuming the inputs that stay assigned, so the next ownership has to seek back.
	for _, id := range ended {
		for topic, offset := range c.assigned[id] {
			if offset != offsets.NoPosition {
				c.assigned[id][topic] = positionMoved
			}
		}
	}
	return ended
}

// Incomplete returns the sorted partition numbers that are assigned for some of the inputs but not
// for all.
func (c *Copartitions) Incomplete(inputs int) []int32 {
	c.mu.Lock()
	defer c.mu.Unlock()
	var ids []int32
	for _, id := range slices.Sorted(maps.Keys(c.assigned)) {
		if len(c.assigned[id]) < inputs {
			ids = append(ids, id)
		}
	}
	return ids
}

// Has reports whether a partition of an input topic is assigned to this member.
func (c *Copartitions) Has(topic string, id int32) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.assigned[id][topic]
	return ok
}

// RecordFetchedOffsets records the committed offsets that kgo fetched and will start to consume
// from. It replaces a missing offset in byInput with 0. Any number will do, because the partition
// stays paused until the takeover has chosen the real start.
//
// It also adds the partitions whose offset kgo has failed to fetch, which kgo would not consume until it rejoins the group.
// The takeover fetches the offset too, and decides whether such an error ends Run.
func (c *Copartitions) RecordFetchedOffsets(inputs []*topics.InputTopic, byInput map[string]map[int32]kgo.Offset) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.addUnfetchedLocked(byInput)
	for _, in := range inputs {
		for id, o := range byInput[in.Name] {
			offset := o.EpochOffset().Offset
			if offset < 0 {
				offset = 0
				byInput[in.Name][id] = kgo.NewOffset().At(offset)
			}
			if _, ok := c.assigned[id][in.Name]; ok {
				c.assigned[id][in.Name] = offset
			}
		}
	}
}

// addUnfetchedLocked adds offset 0 for each assigned partition that neither byInput nor an earlier fetch has. kgo fetches all
// such partitions together, so no later fetch would bring them.
func (c *Copartitions) addUnfetchedLocked(byInput map[string]map[int32]kgo.Offset) {
	for id, byTopic := range c.assigned {
		for topic, offset := range byTopic {
			_, isFetched := byInput[topic][id]
			if isFetched || offset != offsets.NoPosition {
				continue
			}

			if byInput[topic] == nil {
				byInput[topic] = make(map[int32]kgo.Offset)
			}
			byInput[topic][id] = kgo.NewOffset().At(0)
		}
	}
}

// ApplyFetchedOffsets passes the offsets recorded so far to the inputs of an ownership.
func (c *Copartitions) ApplyFetchedOffsets(ins *Inputs) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, in := range ins.All {
		switch offset, ok := c.assigned[ins.id][in.Topic.Name]; {
		case !ok || offset == offsets.NoPosition: // the input is no longer assigned, or kgo has not fetched its offset yet
		case offset == positionMoved:
			in.SetFetchedOffset(offsets.NoPosition) // forces a seek to the resume position
		default:
			in.SetFetchedOffset(offset)
		}
	}
}
