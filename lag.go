package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/group"
	"github.com/kafkafence/persistence/internal/wire"
)

// Lag is how far the input of an assigned partition is ahead of what is done, in offsets. Markers
// of transactions take offsets too; those that were read count as done.
type Lag struct {
	Topic     string // input
	Partition int32  // with several inputs there is a Lag for each
	Start     int64  // of the log
	Done      int64  // the next event that is not done, as far as the partition is served; else what the group has committed, or -1
	Stable    int64  // the last stable offset: what comes from there on waits for an open transaction
	End       int64  // the high watermark
}

// Behind is how many offsets are not done, those of Open included. It comes down to 0.
func (l Lag) Behind() int64 { return l.End - min(max(l.Done, l.Start), l.End) }

// Open is how many offsets wait for an open transaction of the input's producers.
func (l Lag) Open() int64 { return l.End - l.Stable }

// Lag asks the brokers, in a few requests for all assigned partitions, and returns them in order. It
// blocks until they have answered or ctx ends. An error is about the partitions that are missing.
func (m *Module) Lag(ctx context.Context) ([]Lag, error) {
	var all []Lag
	var faults []error
	var mu sync.Mutex
	var asking sync.WaitGroup
	ask := func(in *consumer.InputPartition, owned bool) {
		asking.Go(func() {
			l, err := lagOf(ctx, in, owned)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				faults = append(faults, fmt.Errorf("persistence: the lag of %v: %w", in, err))
			} else {
				all = append(all, l)
			}
		})
	}
	handled := make(map[int32]bool)
	m.assigned.Each(func(a *group.Assignment[*Partition]) {
		handled[a.Handle.id] = true
		for _, in := range a.Handle.inputs.All {
			ask(in, a.Handle.isOwned())
		}
	})
	inputs := m.topics.Inputs()
	for _, id := range m.here.Waiting(len(inputs)) { // until another input's is assigned here, too
		for _, topic := range inputs {
			if !handled[id] && m.here.Has(topic.Name, id) {
				ask(consumer.NewInputPartition(topic, id, nil, nil), false)
			}
		}
	}
	asking.Wait()
	slices.SortFunc(all, func(a, b Lag) int {
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Topic, b.Topic))
	})
	return all, errors.Join(faults...)
}

func lagOf(ctx context.Context, in *consumer.InputPartition, owned bool) (Lag, error) {
	done := in.Offsets.Committable().Offset // first: it may be at the end
	if !owned {
		last, err := in.Topic.Committed.Latest(ctx, in.ID)
		if err != nil {
			return Lag{}, err
		}
		done = last.Offset
	}
	b, err := wire.ReadBounds(ctx, in.Topic.List, in.Topic.Name, in.ID)
	if err != nil {
		return Lag{}, err
	}
	end := max(b.End, b.Stable) // which are asked for at the same time, while the log grows
	return Lag{Topic: in.Topic.Name, Partition: in.ID, Start: b.Start, Done: done, Stable: b.Stable, End: end}, nil
}
