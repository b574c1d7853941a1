// Package redrive replays records from a dead-letter topic to their original topics, exactly once.
//
// NewPlan finds the records that were replayed before, and validates the dead letters before anything is written.
// It fixes the last offset to replay in each partition. Dead letters that arrive later, such as replayed records that
// fail again, are left for the next run, so a redrive always terminates.
//
// Plan.Replay commits the replayed records and the group's offset in the same fenced transaction. After a crash,
// each dead letter is either replayed and below the committed offset, or neither.
//
// The plan may start from a stale offset, because the last transaction of a killed run can still commit. Replay
// starts at the offset that it finds after the takeover, so it does not repeat those records.
package redrive

import (
	"strings"
)

// Config selects the dead letters and controls how they are replayed.
type Config struct {
	Topic  string // the dead-letter topic
	Group  string // the redrive's own consumer group, which stores its progress
	Prefix string // the redrive's own TransactionalIDPrefix

	Match         string // select only exception messages that contain this text
	OriginalTopic string // if set, select only records from this topic
	MaxRecords    int    // maximum number of records to replay; 0 means no limit
	SkipMalformed bool   // skip invalid dead letters, which otherwise block the redrive

	TargetTopic    string // empty means each record's original topic
	UseCurrentTime bool   // replace the original timestamps
	Overwrite      bool   // replay records even if they can replace or hide newer records

	// AllowDuplicates replays events even if other services, or a rebuilt service, would process them twice, or if an earlier
	// replay cannot be ruled out. A record that is known to have been replayed is still left out.
	AllowDuplicates bool

	// Partitioner is a key of partitioner.ByName, or partitioner.Original. If it is empty, records keep their original
	// partitions, and the plan checks that their keys still belong there.
	Partitioner string

	// OnIndexed, if set, is called for each record that is read in the search for duplicates.
	OnIndexed func()
	// OnPlanned, if set, is called by NewPlan for each dead letter that it plans to replay.
	OnPlanned func(l DeadLetter, to TopicPartition)
}

// selects reports whether the dead letter has a record to replay and passes the filters. A job's letter without such a
// record is selected too, so that it is reported.
func (c *Config) selects(l DeadLetter) bool {
	hasRecord := !l.OriginalTime.IsZero()
	return (l.isFromJob() || hasRecord) && strings.Contains(l.ExceptionMessage, c.Match) && (c.OriginalTopic == "" || c.OriginalTopic == l.Original.Topic)
}
