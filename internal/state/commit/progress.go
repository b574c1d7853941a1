package commit

import (
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit/progress"
)

// progressFrom returns what is left of the inherited progress lists when the given positions commit. It returns nil unless an
// atomic loop drives the module.
func (c *Config) progressFrom(positions []offsets.Position) (lists []format.Progress) {
	for input, list := range c.Progress {
		lists = append(lists, progress.Advance(list, positions[input].Offset))
	}
	return lists
}
