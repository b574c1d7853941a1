package commit

import (
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/producer"
)

// blame finds the writes that can never be made, by what was said of their records, and of the
// topics that these are for.
func (rs *outgoing) blame(errs []error) map[*Write]error {
	said, gone := make(map[int64]*producer.RecordError), make(map[string]error)
	for _, err := range errs {
		if r, ok := errors.AsType[*producer.RecordError](err); ok {
			said[r.Record.Offset] = r
		} else if t, ok := errors.AsType[*producer.TopicError](err); ok {
			gone[t.Topic] = err
		}
	}
	if len(said)+len(gone) == 0 {
		return nil
	}
	blamed, refused := make(map[*Write]error), make(map[*Write][]RefusedRecord)
	at := int64(0)
	look := func(w *Write, snapshot, output int, topic string, key []byte) {
		if s := said[at]; s != nil {
			refused[w] = append(refused[w], RefusedRecord{snapshot, output, topic, key, s.Size, s.Limit, asTooLarge(s.Err)})
		} else if err := gone[topic]; err != nil && blamed[w] == nil {
			blamed[w] = fmt.Errorf("%v: %w", stageProduce, err)
		}
		at++
	}
	for _, w := range rs.batch {
		for i := range w.Snapshots.Len() {
			look(w, i, -1, rs.g.SnapshotTopic, w.Snapshots.At(i).Key)
		}
		for i, o := range w.Outputs {
			look(w, -1, i, o.Topic, o.Key)
		}
	}
	for w, records := range refused {
		blamed[w] = rs.g.Hooks.RefusedError(records)
	}
	return blamed
}

// asTooLarge names a broker's own refusal as this library does.
func asTooLarge(err error) error {
	if isTooLarge(err) && !errors.Is(err, errdefs.ErrRecordTooLarge) {
		return fmt.Errorf("%w: %w", errdefs.ErrRecordTooLarge, err)
	}
	return err
}

func isTooLarge(err error) bool {
	return errdefs.IsAny(err, kerr.MessageTooLarge, kerr.RecordListTooLarge)
}
