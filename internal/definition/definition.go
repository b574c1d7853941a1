// Package definition holds what a job stores about itself as plain data, and the decisions that follow from it. It does no I/O.
//
// [Definition.Evolve] decides whether a new version may continue from what is stored, and [Description.OutdatedBy] whether
// two versions may run side by side. The names, order and tags of the fields are part of the stored format.
package definition

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
)

func TopicOf(job string) string { return job + ".definition" }

// Definition is what the topic JOB.definition holds; docs/internals/format.md specifies the record. Parse returns the stored definition.
// Evolve derives the next one, and package deploy adds what only the cluster shows: TopicIDs, Partitions, Readers and Switching.
// It has no lock, because each start and each check reads its own copy.
type Definition struct {
	Format      Format      // that of the job's links and state; Format1 only until the job has switched
	Revision    int         // counts the changes of the definition; 0 if nothing is stored
	Description Description // the steps of the last deploy, whose encodings also cover what earlier deploys have written
	Removed     []string    `json:",omitempty"` // the steps whose names cannot be used again

	// TopicIDs has the links and state topics, which existed before their steps first ran. An ID is empty if the brokers have none.
	TopicIDs map[string]string `json:",omitempty"`
	// Partitions has the partition count of each step, by name. That of a step that reads links never changes. For a revision without
	// this field, Parse takes it from the revision before.
	Partitions map[string]int32 `json:",omitempty"`
	// Readers has the steps that read a source, by name. For a step without an entry, see InferReaderStart.
	Readers map[string]ReaderStart `json:",omitempty"`
	// AddedInputs has the links that deploys have added to existing steps, each with its last Input.Values. A link keeps its entry, also in
	// TopicIDs, when it is removed again.
	AddedInputs map[string]*Encoding `json:",omitempty"`

	// Backfills has the steps that have to apply a deploy to their stored rows, by name. Those deploys are numbered up to LastBackfill.
	Backfills    map[string]Backfill `json:",omitempty"`
	LastBackfill int                 `json:",omitempty"`

	// Postpones says that backfills may store pending results. Each deploy that starts a backfill sets it. A backfill that
	// has begun without it also ends without pending results.
	Postpones bool `json:",omitempty"`

	// The member that has started last has declared the next two fields. A revision may lack them.

	// RowEncodings has, by link or output, the encoding of the rows that a dropped field would be missing from, such as those after a
	// MapTable. Unlike Input.Values, it forgets a dropped field, so that a deploy notices the field's return.
	RowEncodings map[string]*Encoding `json:",omitempty"`
	// RowsMapTables has, by link from Table.Rows to a Latest, the number of MapTable operations before Table.Rows.
	RowsMapTables map[string]int `json:",omitempty"`

	// LostFields has, by link, a field that the rows have gained after the receiver had stored some without it.
	LostFields map[string]string `json:",omitempty"`

	// UncheckedRows has the links whose topic's rows lack an earlier field, or have gained a field and have not been decoded again since.
	UncheckedRows map[string]bool `json:",omitempty"`

	// Switching says that members with Format1 may still own partitions, so no member may run with Format2 yet.
	Switching bool `json:",omitempty"`
}

// storedDefinition is the value of a definition's record.
type storedDefinition struct {
	Definition
	JobFormat Format `json:",omitempty"` // replaces Definition.Format if that is formatWithBackfills or higher
}

func (d Definition) Encode() []byte {
	stored := storedDefinition{Definition: d}
	if d.LastBackfill > 0 {
		stored.Format = formatWithBackfills
		stored.JobFormat = d.Format
	}
	if len(d.AddedInputs) > 0 {
		stored.Format = formatWithAddedInputs
		stored.JobFormat = d.Format
	}
	if slices.ContainsFunc(d.Description.Steps, func(s Step) bool { return len(s.ComputedOutputs) > 0 }) {
		stored.Format = formatWithComputedOutputs
		stored.JobFormat = d.Format
	}

	data, _ := json.Marshal(stored) // all of its types can be encoded
	return data
}

// ErrDamaged marks the error for a record that is not a definition of the job.
var ErrDamaged = errors.New("not a definition of this job")

// Parse returns the current definition. A record counts only if it has the next revision, so of two members that
// change the same revision, the first wins. With [ErrDamaged], Parse also returns the definition before the damaged record.
func Parse(job string, records []*kgo.Record) (Definition, error) {
	var current Definition
	for _, r := range records {
		var stored storedDefinition
		err := json.Unmarshal(r.Value, &stored) // sets Format even if another field has a new type
		d := stored.Definition
		if d.Format >= formatWithBackfills {
			d.Format = stored.JobFormat
		}
		describesJob := d.Description.Job == job && len(d.Description.Steps) > 0

		switch {
		case stored.Format > formatWithComputedOutputs:
			return Definition{}, fmt.Errorf("topic %s has a definition in format %d, but this release reads up to format %d; upgrade the library",
				TopicOf(job), stored.Format, formatWithComputedOutputs)
		case err != nil || d.Format < Format1 || d.Format > Format2 || !describesJob:
			return current, fmt.Errorf("offset %d of topic %s is %w; delete the topic, and start the unchanged "+
				"job once with Config.RestoreDefinition", r.Offset, TopicOf(job), ErrDamaged)
		case d.Revision == current.Revision+1:
			d.markRevisions(current) // a revision may lack those marks
			if d.Partitions == nil {
				d.Partitions = current.Partitions
			}
			current = d
		}
	}
	return current, nil
}

// PartitionCounts returns the recorded partition count of each step, by name. A definition without Partitions has a count only for a
// step that reads a source, namely the count of its first run.
func (d Definition) PartitionCounts() map[string]int32 {
	counts := make(map[string]int32)
	for step, start := range d.Readers {
		counts[step] = cmp.Or(start.Initial, start.Inherited)
	}
	maps.Copy(counts, d.Partitions)
	return counts
}

// WasAdded reports whether a deploy has added a link to an existing step. The step may have lost the link since.
func (d Definition) WasAdded(link string) bool {
	_, found := d.AddedInputs[link]
	return found
}

// ReaderStart is what the definition records about a step that reads a source. Only one of the counts is set.
type ReaderStart struct {
	StateTopicID string `json:",omitempty"` // the record holds only for this topic
	Initial      int32  `json:",omitempty"` // the source's partitions when the step was new
	Inherited    int32  `json:",omitempty"` // the partitions that the step had read without storing positions in that topic

	// FeedbackEnds has the end offset of each partition of the step's feedback topics, from before the job began to feed them back.
	FeedbackEnds map[string][]int64 `json:",omitempty"`
}

// LatestStart returns the offset from which a partition may have records that the job has fed back. It returns false for other topics.
func (o ReaderStart) LatestStart(topic string, partition int32) (offset int64, isFeedback bool) {
	ends, isFeedback := o.FeedbackEnds[topic]
	if int(partition) >= len(ends) {
		return 0, isFeedback // the partition was added later
	}
	return ends[partition], true
}

// ReaderStartOf returns the step's record, if it holds for the state topic among ids.
func (d Definition) ReaderStartOf(s Step, ids map[string]string) (ReaderStart, bool) {
	start, recorded := d.Readers[s.Name]
	id, exists := ids[s.StateTopic]
	return start, recorded && exists && id == start.StateTopicID
}

// InferReaderStart works out how many source partitions a step may already have read (Inherited), or else starts
// with (Initial), when the definition does not record this. committed lists the partitions for which the
// step's group has offsets, hasSent says whether its links have had records, and partitions has the count of
// each topic.
func (d Definition) InferReaderStart(s Step, committed []int32, hasSent bool, partitions map[string]int32) ReaderStart {
	// Empty links show that a known step has read nothing only if it had the same ones before.
	old, known := d.Description.Step(s.Name)
	hadSameLinks := len(old.Links) > 0 && slices.Equal(old.Links, s.Links)
	mayHaveRead := hasSent || (known && !hadSameLinks)

	switch {
	case len(committed) > 0:
		// Partitions are only ever added, so the step also had all those below the highest with an offset.
		return ReaderStart{Inherited: slices.Max(committed) + 1}
	case mayHaveRead:
		return ReaderStart{Inherited: cmp.Or(partitions[s.StateTopic], partitions[s.SourceTopic()])}
	default:
		return ReaderStart{Initial: partitions[s.SourceTopic()]}
	}
}
