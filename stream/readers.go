package stream

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence/stream/internal/admin"
)

// This file decides where a step begins in a source partition for which its group has no offset. Usually the state topic
// has its position. Without one, the definition tells a new partition from one whose progress is lost.

// readerOrigin is what the definition records about a step that reads a source. Only one of the counts is set.
type readerOrigin struct {
	StateTopicID string `json:",omitempty"` // the record holds only for this topic
	Initial      int32  `json:",omitempty"` // the source's partitions when the step was new
	Inherited    int32  `json:",omitempty"` // the partitions that the step had read without storing positions in that topic
}

// sourceTopic returns the first of the user's topics that a step reads, or "" if it reads links.
func (s Step) sourceTopic() string {
	if s.Inputs[0].From != "" {
		return ""
	}
	return s.Inputs[0].Topic
}

// originOf returns the step's record, if it holds for the state topic among ids.
func (d definition) originOf(s Step, ids map[string]string) (readerOrigin, bool) {
	origin, recorded := d.Readers[s.Name]
	id, exists := ids[s.StateTopic]
	return origin, recorded && exists && id == origin.StateTopicID
}

// checkReaders returns the next definition's Readers. It fails if the progress of a source's step is lost.
func (m *Member) checkReaders(ctx context.Context, stored definition, partitions map[string]int32, ids map[string]string) (map[string]readerOrigin, error) {
	readers := make(map[string]readerOrigin)
	maps.Copy(readers, stored.Readers) // a removed source can return
	for _, s := range m.description.Steps {
		if s.sourceTopic() == "" {
			continue
		}
		// A takeover commits an offset before it writes to a link, so the links must be looked at first.
		sent, err := admin.Written(ctx, m.client, existing(ids, s.Links)...)
		if err != nil {
			return nil, err
		}
		committed, err := admin.Committed(ctx, m.client, s.Group)
		if err != nil {
			return nil, err
		}
		origin, recorded := stored.originOf(s, ids)
		if !recorded {
			old, known := stored.Description.step(s.Name)
			origin = readerOrigin{StateTopicID: ids[s.StateTopic]}
			switch {
			case len(committed) > 0:
				origin.Inherited = slices.Max(committed) + 1
			case len(sent) > 0 || known && (len(old.Links) == 0 || !slices.Equal(old.Links, s.Links)):
				origin.Inherited = cmp.Or(partitions[s.StateTopic], partitions[s.sourceTopic()])
			default:
				origin.Initial = partitions[s.sourceTopic()]
			}
		}
		readers[s.Name] = origin
		if s.Kind == kindSource { // the snapshots of other steps record their offsets in every release
			if err := m.checkPositions(ctx, s, origin, committed, len(sent) > 0, partitions); err != nil {
				return nil, err
			}
		}
	}
	return readers, nil
}

// checkPositions fails if a source's step has read a partition that has neither a committed offset nor a position.
func (m *Member) checkPositions(ctx context.Context, s Step, origin readerOrigin, committed []int32, hasSent bool, partitions map[string]int32) error {
	var unknown []string
	lost, count := false, partitions[s.sourceTopic()]
	for p := range count {
		if slices.Contains(committed, p) {
			continue
		}
		var written, positioned bool
		if p < partitions[s.StateTopic] {
			var err error
			if written, positioned, err = admin.EndsWithPosition(ctx, m.client, s.StateTopic, p); err != nil {
				return err
			}
		}
		if !positioned {
			unknown = append(unknown, strconv.Itoa(int(p)))
			lost = lost || written || p < origin.Inherited
		}
	}
	if !lost && (!hasSent || len(unknown) < int(count)) {
		return nil
	}
	return admin.Waitf(propagation, "group %s has lost its offsets, and topic %s cannot replace them, because release 0.4 ran the step last or that topic was lost too; "+
		"events could be skipped or count twice, so set each offset to the first event that was not processed: kafka-consumer-groups.sh --bootstrap-server HOST:PORT "+
		"--reset-offsets --execute --group %[1]s --topic %[3]s:%[4]s --to-datetime TIME (or --to-offset, --to-latest)", s.Group, s.StateTopic, s.sourceTopic(), strings.Join(unknown, ","))
}
