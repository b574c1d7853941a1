package call

import (
	"encoding/binary"
	"slices"

	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/waiting"
	"github.com/kafkafence/persistence/internal/format"
)

func (s *Spec) linkOrderTime(t *Task) int64 {
	if s.Time.OnlyDelayedLinks() == nil {
		return t.OrderTime
	}
	return max(t.OrderTime-t.Waited, t.EventTime())
}

// readEventTime returns the event time of an event that has waited in its key's state. Only the ordering time was stored, which can
// be later, so the event time is extracted from the record again. If Spec.Timestamp fails, the attempt is aborted.
func (s *Scope) readEventTime() int64 {
	t, spec := s.task, s.env.Spec
	if t.FromLink {
		times, _ := format.ParseRekeyed(format.RekeyedHeader(t.Event)) // it was valid on arrival
		return times.EventTime
	}
	if spec.HasArrivalTime { // Spec.Timestamp would read this member's clock
		return t.OrderTime
	}
	if spec.Timestamp == nil { // another producer has written to a link
		return t.Event.Timestamp.UnixMilli()
	}

	at, decoded, err := spec.extractTime(t.Event)
	if err != nil {
		s.Abort(err)
	}
	t.Decoded = decoded // saves the fold from decoding the event again
	return at.UnixMilli()
}

// maxSearchedEvents limits the waiting events among which isSuperseded looks for a newer one.
const maxSearchedEvents = 1000

// isSuperseded reports whether a delayed event is late after all, because
// its key has a newer version of the row; see Spec.NewestWins. The fold would find the event late too,
// but the event must not be stored until then, because release 0.4 would apply it after a takeover.
func (c *Call) isSuperseded() (bool, error) {
	t, versions := c.Task, c.env.Spec.NewestWins
	if !slices.Contains(versions.Inputs, t.Event.Topic) {
		return false, nil
	}

	editor := entries.Edit(c.Key, c.scope.collections, c.env.Stored)

	// The newer event may have been folded already.
	folded := editor.Range(versions.Collection, "", "")
	for {
		row, ok, err := folded.Next()
		if err != nil {
			return false, err
		}
		if !ok {
			break
		}
		if at, _ := binary.Varint(row.Value); at > t.EventTime() {
			return true, nil
		}
	}

	// Or it may still be waiting, to be folded before this one.
	event := waiting.Event{Record: t.Event, Time: t.OrderTime}
	foldedSooner, err := waiting.Before(editor, c.Key, event, c.env.TieRanks[t.Source.Input], t.EventTime(), maxSearchedEvents)
	for _, r := range foldedSooner {
		times, _ := format.ParseRekeyed(format.RekeyedHeader(r))
		if r.Topic == t.Event.Topic && times.EventTime > t.EventTime() {
			return true, err
		}
	}
	return false, err
}
