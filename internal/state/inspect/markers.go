package inspect

import (
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// MarkersTakeNoOffset reports whether the snapshot log proves that this cluster's transaction markers occupy no
// offset. An inspection or a takeover stores the result in facts.MarkersTakeNoOffset. The log's last offset is
// read only if the other facts call for that.
//
// A log that ends with a record of a committed transaction is the proof. In Apache Kafka that cannot happen: a
// transaction counts as committed only once its marker follows it.
func MarkersTakeNoOffset(ctx context.Context, cl *kgo.Client, snapshots wire.Topic, facts reconcile.Facts) (bool, error) {
	if !facts.NeedsMarkerCheck() {
		return false, nil
	}

	const oneBatch = 1 // a broker returns the first batch even if it exceeds the limit
	end := facts.Snapshots.End
	batch, err := cursor.New(cl, snapshots, facts.Partition, oneBatch).Fetch(ctx, end-1)
	if errors.Is(err, cursor.ErrEmptyResponse) {
		return false, nil // the last offset has no record, and retries would hide a truncation
	}
	if err != nil {
		return false, fmt.Errorf("reading the last offset of the snapshot log: %w", err)
	}

	hasGrown := batch.HighWatermark != end // a delayed marker may have arrived
	hasOpenTransaction := batch.LastStableOffset < end
	if hasGrown || hasOpenTransaction || len(batch.Records) == 0 {
		return false, nil
	}
	return batch.Records[0].Attrs.IsTransactional(), nil
}
