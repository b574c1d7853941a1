package answers

import (
	"context"
	"iter"

	"github.com/kafkafence/persistence/internal/engine/served"
)

// Table is a job's table whose values have type S. Only stream.TableReader implements this interface.
type Table[S any] interface{ served.Of[S] }

// tableQueries implements flowQueries for a table. Members exchange its keys in their stored form, which also orders the pages.
type tableQueries struct {
	table *served.Table
	encoder
}

func (q tableQueries) get(ctx context.Context, key string) (answer, error) {
	return q.table.Get(ctx, key)
}

func (q tableQueries) find(ctx context.Context, key string) (answer, []int32, error) {
	return q.table.Find(ctx, key)
}

func (q tableQueries) statesAfter(ctx context.Context, prefix, key string, n int) (iter.Seq2[answer, error], []int32) {
	return q.table.After(ctx, prefix, key, n)
}
