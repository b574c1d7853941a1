package kit

import (
	"context"

	"github.com/kafkafence/persistence"
)

// RecoverStates returns the newest snapshot of each key of a partition, without the deleted keys.
func RecoverStates(ctx context.Context, p *persistence.Partition) (map[string]persistence.Snapshot, error) {
	states := make(map[string]persistence.Snapshot)
	keep := func(s persistence.Snapshot) error {
		if s.Value == nil {
			delete(states, string(s.Key))
		} else {
			states[string(s.Key)] = s
		}
		return nil
	}
	_, err := p.Recover(ctx, keep, func() { clear(states) })
	return states, err
}
