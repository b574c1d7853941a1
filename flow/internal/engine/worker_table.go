package engine

import (
	"encoding/binary"
	"slices"

	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/waiting"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/jobstep"
)

// maxSearchedEvents limits the waiting events among which isSupersededRow looks for a newer row.
const maxSearchedEvents = 1000

// isSupersededRow reports whether the event of a call, which is behind its partition, is a row of a job's table that
// will follow a newer row of its key. The fold would find it late too, but it must not wait until then, because
// release 0.4 would apply it after a takeover. The caller holds w.mu.
func (w *worker) isSupersededRow(c *call) (bool, error) {
	t := c.task
	if !slices.Contains(w.spec.Step.SortedTables, t.event.Topic) {
		return false, nil
	}
	editor := entries.Edit(c.key, c.scope.collections, w.scope.store)
	for stored := editor.Range(jobstep.RowCollection, "", ""); ; {
		row, ok, err := stored.Next()
		if err != nil {
			return false, err
		}
		if !ok {
			break
		}
		if at, _ := binary.Varint(row.Value); at > t.ownTime() {
			return true, nil
		}
	}
	earlier, err := waiting.Before(editor, c.key, waiting.Event{Record: t.event, Time: t.eventTime}, w.tieRanks[t.source.input], t.ownTime(), maxSearchedEvents)
	for _, r := range earlier {
		times, _ := format.ParseRekeyed(format.RekeyedHeader(r))
		if r.Topic == t.event.Topic && times.EventTime > t.ownTime() {
			return true, err
		}
	}
	return false, err
}
