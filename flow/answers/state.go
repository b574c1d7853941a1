package answers

import (
	"context"
	"errors"
	"iter"
	"net/http"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
)

var errStateHasNoPages = &statusError{status: http.StatusInternalServerError,
	error: errors.New("the keys of a named state cannot be listed; query one key, or emit the values to a topic")}

// namedState is a persistence.State without its type.
type namedState interface {
	Module() *persistence.Module
	QueryIn(ctx context.Context, p *persistence.Partition, key string) (value any, found bool, source int64, err error)
}

// stateQueries implements flowQueries for a named state. Like a flow's states, its values are in the partitions of their record keys.
type stateQueries struct {
	state   namedState
	handler *handler
	encoder
}

func (h *handler) useState(state namedState) {
	h.flow = stateQueries{state: state, handler: h, encoder: h.flow}
	h.module = state.Module()
	h.servesState = true
}

func (q stateQueries) get(ctx context.Context, key string) (answer, error) {
	placement := sealed.Open(q.state.Module()).Placement()
	id := placement.PartitionOf([]byte(key))
	if isRunning := placement.Partitions() > 0; isRunning && (id < 0 || placement.Mismatch() != nil) {
		return answer{}, errors.Join(flow.ErrElsewhere, persistence.ErrPartitioner)
	}

	p, err := q.state.Module().Partition(id)
	if err != nil {
		return answer{}, flow.ErrElsewhere
	}
	return q.getIn(ctx, p, key)
}

func (q stateQueries) getIn(ctx context.Context, p *persistence.Partition, key string) (answer, error) {
	value, found, source, err := q.state.QueryIn(ctx, p, key)
	if errors.Is(err, persistence.ErrNotOwned) {
		err = loopError(err)
	}
	return answer{Key: key, State: value, Exists: found, Partition: p.ID(), Offset: max(source+1, 0)}, err
}

func (q stateQueries) find(ctx context.Context, key string) (a answer, searched []int32, err error) {
	for _, p := range q.handler.ownedPartitions() {
		if a, err = q.getIn(ctx, p, key); a.Exists || err != nil {
			return a, searched, err
		}
		searched = append(searched, p.ID())
	}
	return a, searched, nil
}

// statesAfter is called only for its list of partitions. A partition that get has not reached is not being served.
func (stateQueries) statesAfter(context.Context, string, string, int) (iter.Seq2[answer, error], []int32) {
	return nil, nil
}
