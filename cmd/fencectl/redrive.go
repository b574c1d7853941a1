package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive"
)

var redriveCommand = command{
	name:    "redrive",
	summary: "replay dead letters to their original topics",
	description: `Replays the dead letters written by flow.DeadLetters or Module.DeadLetter, up to the
current end of the dead-letter topic (DLQ). Each record returns to its original topic
and partition with its key, value, headers and timestamp; the dead-letter headers are
removed. Records and progress are committed in one transaction, so each record is
replayed exactly once even if the command is killed or repeated. A record that fails again
is left for the next run. After a timeout or interrupt, run the command again to resume.

The original record stays in its topic. The copy gets the header flow.original, by which
a new or rebuilt service skips the copy if it reads the original. If the original then
fails again, its new dead letter is replayed. The service cannot verify the original, and
so processes both records and logs a warning, if:
  - the dead letter had no original offset, or the copy is in another partition;
  - the input is a mirror with other offsets, or compaction has removed the original;
  - the service is a sink, or a loop whose offsets were reset without a rebuild.

If a rebuild came first and has retried the event, the command withholds the old dead
letter, unless you pass --allow-duplicates. It does the same after an offset reset of a
loop, or of a Stateless service. If the loop may have skipped the event after the
reset, the report says so, and you must check the state. The command cannot detect the
rebuild or reset if:
  - the event came from a link or a rekeyed topic, or its replay goes to a job's output;
  - the dead letter is not a job's, and another service reads the target topic;
  - the group's offsets have since been reset again, or have expired;
  - the offsets were deleted, and the partition has no snapshots;
  - the offsets of a handler under Module.Run were reset without a rebuild.

Progress is stored as the offsets of a consumer group, and also advances past dead
letters that --match skips. To revisit skipped dead letters, use another --group, which
starts at the earliest dead letter. So does a group whose offsets have expired. Neither
repeats an earlier replay; see "Duplicates". If two runs use the same group concurrently,
the second fences the first, which exits with an error.

All dead letters are validated before any are replayed. Nothing is written, and the exit
status is 1, if a dead letter has missing or malformed headers, if its target topic or
partition does not exist, or if it is older than the target's retention. --dry-run
validates and lists the dead letters without changing anything. Use --skip-malformed to
skip dead letters with bad headers, and --now to replay records that are too old.

If partitions were added to the target, use --partitioner to send records to their
keys' current partitions. Without it, nothing is written if the target's latest records
show that keys have moved, or if a service's state may have moved to a new partition.

Every other consumer of the original topic would receive a replayed event a second time.
The command therefore writes nothing if several services that use this library have
offsets for the topic. Similarly, a job's record is withheld if a flow, loop or sink would
also receive it. --allow-duplicates disables both checks. For consumers that use other
libraries, and for readers of a compacted topic, the command only prints a note.

A loop or flow can take the replay through a separate topic instead:
  1. Create a topic with the same number of partitions as the original topic.
  2. Add the new topic as an input of the service that failed, and wait until the service
     is ready.
  3. Run the command with --to and the name of the new topic.
  4. Once the service has processed the new topic, remove that input, because a quiet
     input keeps windows open. See docs/guides/changes.md#adding-or-removing-an-input.

An oversized dead letter only references its original record, which is then read from
the original topic. If that record no longer exists, or the target rejects a record as
too large or too old, the command reports the record, replays the other records, and
exits with status 1.
Dead letters of timers, ticks and a join's pairs have no record to replay and are skipped.

A replayed record has a new offset, so the service processes it after any newer records
of its key. It keeps its timestamp, which retention is based on, unless --now is given.
An event from a topic of flow.Rekey returns to that topic and keeps its event time, even
with --now. Like any replayed event, it is late if its window has closed meanwhile.

Duplicates:

The command replays a record once to a target topic, or once to each step or output of a
job. Any further dead letters count as duplicates, even with --allow-duplicates. A record
can have several, for example after an offset reset. They have the same original topic,
partition, offset, timestamp, key and value. A replayed record that fails again has a new
offset, so it is not a duplicate.

To find earlier replays, the command reads the whole dead-letter topic, and JOB.redrive
or the target topic from the time of the oldest pending event on. That does not count
toward the default --timeout, as long as it makes progress. If a record has several dead
letters, the command first waits for any open transactions in the topics that it searches.
If --timeout expires meanwhile, the error names the transaction's partition and offset.

An earlier run may have replayed a record if the progress has passed another of its dead
letters that --match selects, or if the group has no offsets and the dead letter is over
a day old. Without --allow-duplicates, such a record is withheld if its copy may have been
deleted or compacted, or if a service that reads the target has a copy in another input.
It is also withheld if the ACLs deny reading one of these topics. A group without offsets
withholds a job's records if their receipts in JOB.redrive may have been deleted. The
command also withholds a replayed record that has failed again if the service's
offsets have since been reset or have expired, because only they show whether a rebuild
has skipped the copy.

The command does not recognize a copy that lacks the header flow.original, or one that
--now has made of a dead letter without an original offset. Neither does it find a copy
in another --to topic, for which no service that the command can see has offsets.

Compacted topics:

In a compacted topic, a replayed record becomes the current value of its key. To avoid
overwriting newer data, the command first reads the target topic, keeping its keys in
memory. It withholds a record if the key has since been updated or deleted, or has a
record in another partition. If a key is updated during the replay, the transaction is
aborted and retried without that key's record; only read_uncommitted consumers see the
aborted copy. Withheld records are reported, progress advances past them, and the exit
status is 1. --overwrite disables these checks. Use --dry-run to decide whether you need
it before the first real run.

Jobs:

Records from JOB.dead-letters and JOB.late are delivered only to the steps and outputs
that missed them. They go either through the topic JOB.redrive, which is created if
needed, or through their original topic with a header that makes all other steps skip
them. A record that takes both routes appears twice in the command's totals.

JOB.redrive also records what was replayed, so a later run creates no duplicates, even
with another group or after the offsets have expired. Bounded jobs and --to are not
supported. A source that uses LogAppendTime requires --now.

Without --overwrite, a job's record is withheld in these cases, even if its key has not
been updated:
  - It goes to a compacted output, directly or through lookups and joins.
  - It would return to a compacted source. Compaction would keep only the copy, so a
    stream that has not read the original yet would miss the record. (Tables do read the
    copy.)
  - It comes from a compacted source and goes to a Fold downstream of By or lookups. The
    Fold could receive it after a newer value.
  - It goes through a join to a Latest or to the table of an AsOf.

With --now and without --overwrite, a source's event is also withheld from a Latest and
from the table of an AsOf, because the current time would make it the newest row.

These records are reported instead of replayed:
  - a record that contains neither an event nor a result;
  - a record for a step or output that no longer exists;
  - a row of a table;
  - a late event that some of its hopping or sliding windows have already counted.

After the replay, the command watches a running job for up to 20 seconds. A record that
is late or fails again is counted as failed instead of replayed, and the exit status is
1. An event that misses only some of its windows is counted as replayed, with a note.
If the job is stopped, or the outcome is still unknown after that time, the record is
counted as replayed but unconfirmed, which does not affect the exit status. For a flow,
"replayed" means only that the record was written.

ACLs:
  dead-letter topic                     Read, Describe
  group                                 Read
  transactional IDs PREFIX-snapshot-*   Write, Describe
  target topics                         Write, Describe; DescribeConfigs to check
                                        compaction, retention and size; Read to check
                                        partitioning, to find earlier replays, and if
                                        they may be compacted
  other groups that read the targets    Describe; a group without it is not noticed
  topics of referenced records          Read
  for a job                             Read on JOB.definition, Describe on its
                                        groups; Create, Read, Write on JOB.redrive;
                                        DescribeConfigs on its topics; Read on
                                        compacted sources; to confirm records, Read on
                                        its sources and internal topics`,
	required: []string{"topic"},
	optional: []string{"original-topic", "to", "partitioner", "now", "overwrite", "allow-duplicates", "match", "max", "skip-malformed", "dry-run", "key-format", "group", "prefix"},
	usages: map[string]string{
		"group":       "the redrive's own consumer group, not the service's (default TOPIC-redrive)",
		"prefix":      "the redrive's own TransactionalIDPrefix, not the service's (default GROUP)",
		"partitioner": "partition by key with murmur2 (Java, franz-go), fnv1a (Sarama) or crc32 (librdkafka), or force the original partition with original (default: the original partition, after checking that keys have not moved)",
	},
	readsHistory: true,
	run:          runRedrive,
}

type replayedRow struct {
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	Replayed  int    `json:"replayed"`
}

type failedRow struct {
	Failed            bool   `json:"failed"`
	Partition         int32  `json:"partition"`
	Offset            int64  `json:"offset"`
	OriginalTopic     string `json:"original_topic"`
	OriginalPartition int32  `json:"original_partition"`
	OriginalOffset    int64  `json:"original_offset"`
	Why               string `json:"why"`
}

// redriveTotal is the last row of the output. With DryRun, the counts are predictions.
type redriveTotal struct {
	Total     bool   `json:"total"`
	DryRun    bool   `json:"dry_run"`
	Group     string `json:"group"`
	Replayed  int    `json:"replayed"`
	Skipped   int    `json:"passed_over"`
	Malformed int    `json:"malformed"`
	Failed    int    `json:"failed"`

	Duplicates  int `json:"duplicates,omitempty"`  // further dead letters of replayed records
	Unconfirmed int `json:"unconfirmed,omitempty"` // those of Replayed that a job may still refuse
}

type deadLetterRow struct {
	Partition         int32     `json:"partition"`
	Offset            int64     `json:"offset"`
	Key               string    `json:"key"`
	OriginalTopic     string    `json:"original_topic"`
	OriginalPartition int32     `json:"original_partition"`
	OriginalOffset    int64     `json:"original_offset"`
	OriginalTime      time.Time `json:"original_time"`
	To                string    `json:"to"`
	Attempts          int       `json:"attempts"` // 0 if unknown
	Why               string    `json:"why"`
}

func runRedrive(ctx context.Context, s *session) error {
	s.group = cmp.Or(s.group, s.redrive.Topic+"-redrive")
	s.prefix = cmp.Or(s.prefix, s.group)
	if s.redrive.TargetTopic == s.redrive.Topic {
		return &cli.UsageError{Err: fmt.Errorf("--to %q: must differ from the dead-letter topic", s.redrive.TargetTopic)}
	}
	t, partitions, err := s.selectPartitions(ctx, s.redrive.Topic)
	if err != nil {
		return err
	}
	cfg := s.redrive
	cfg.Group, cfg.Prefix, cfg.Partitioner = s.group, s.prefix, s.partitioner
	cfg.OnIndexed = s.restartTimeout
	if s.dryRun {
		cfg.OnPlanned = func(l redrive.DeadLetter, to redrive.TopicPartition) { printDeadLetter(s, l, to) }
		s.out.header("PARTITION", "OFFSET", "KEY", "ORIGINAL TOPIC", "PARTITION", "OFFSET", "TIME", "TO", "ATTEMPTS", "WHY")
	}
	plan, err := redrive.NewPlan(ctx, s.client, cfg, t, partitions)
	if err != nil {
		return err
	}
	if len(plan.Problems) > 0 {
		return reportBlockedRedrive(s, plan.Problems)
	}
	if s.dryRun {
		if plan.HasJob() {
			s.note("a dry run cannot tell whether the job would find a record late, or fail again")
		}
		return printTally(s, plan.Tally, "would be replayed")
	}
	// The progress must pass a duplicate, which is recognized only while the record's other dead letter is retained.
	if plan.Tally.TotalReplayed() == 0 && plan.Tally.Duplicates == 0 {
		s.note("nothing to replay; the group's offsets are unchanged")
		return printTally(s, plan.Tally, "replayed")
	}
	tally, err := plan.Replay(ctx, s.conn.ClientOptions(s.timeout), s.stderr)
	plan.Confirm(ctx, &tally, s.hasMembers)

	s.out.header("TOPIC", "PARTITION", "REPLAYED")
	for _, to := range slices.SortedFunc(maps.Keys(tally.Replayed), compareTopicPartitions) {
		s.out.row(replayedRow{to.Topic, to.Partition, tally.Replayed[to]}, to.Topic, to.Partition, tally.Replayed[to])
	}
	tallyErr := printTally(s, tally, "replayed")
	if err != nil {
		return fmt.Errorf("replay incomplete: %w; run the command again to resume", err)
	}
	return tallyErr
}

func compareTopicPartitions(a, b redrive.TopicPartition) int {
	return cmp.Or(strings.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
}

func printTally(s *session, t redrive.Tally, verb string) error {
	for _, failure := range t.Failures {
		f := failedRow{Failed: true, Partition: failure.Partition, Offset: failure.Offset, OriginalTopic: failure.Original.Topic,
			OriginalPartition: failure.Original.Partition, OriginalOffset: failure.OriginalOffset, Why: failure.Err.Error()}
		if f.OriginalOffset < 0 {
			s.out.line(f, "dead letter %d of partition %d: %s", f.Offset, f.Partition, f.Why)
			continue
		}
		s.out.line(f, "record %d of partition %d of %s, dead letter %d of partition %d: %s", f.OriginalOffset, f.OriginalPartition, f.OriginalTopic, f.Offset, f.Partition, f.Why)
	}
	row := redriveTotal{Total: true, DryRun: s.dryRun, Group: s.group, Replayed: t.TotalReplayed(), Skipped: t.Skipped, Malformed: t.Malformed, Failed: len(t.Failures)}
	row.Duplicates = t.Duplicates
	row.Unconfirmed = t.Unconfirmed
	text := fmt.Sprintf("%d %s, %d skipped, %d malformed, %d failed", row.Replayed, verb, row.Skipped, row.Malformed, row.Failed)
	if row.Duplicates > 0 {
		text += fmt.Sprintf("; %d duplicates left out", row.Duplicates)
	}
	if row.Unconfirmed > 0 {
		text += fmt.Sprintf("; %d of the replayed records unconfirmed", row.Unconfirmed)
	}
	s.out.line(row, "%s", text)
	if row.Failed > 0 {
		return errProblemFound
	}
	return nil
}

// printDeadLetter prints a row for --dry-run. The table shows only the first line of the exception
// message, since a stack trace may follow.
func printDeadLetter(s *session, l redrive.DeadLetter, to redrive.TopicPartition) {
	row := deadLetterRow{Partition: l.Partition, Offset: l.Offset, Key: s.keyFormat.format(l.Key), OriginalTopic: l.Original.Topic, OriginalPartition: l.Original.Partition,
		OriginalOffset: l.OriginalOffset, OriginalTime: l.OriginalTime, To: to.Topic, Attempts: l.Attempts, Why: l.ExceptionMessage}
	attempts := "-"
	if l.Attempts > 0 {
		attempts = strconv.Itoa(l.Attempts)
	}
	firstLine, _, _ := strings.Cut(l.ExceptionMessage, "\n")
	why := wholeText(formatText([]byte(firstLine)))
	s.out.row(row, row.Partition, row.Offset, row.Key, row.OriginalTopic, row.OriginalPartition, row.OriginalOffset, cli.FormatTime(l.OriginalTime), row.To, attempts, why)
}

func reportBlockedRedrive(s *session, problems []error) error {
	const maxShown = 10
	for _, err := range problems[:min(maxShown, len(problems))] {
		s.note("%v", err)
	}
	if len(problems) > maxShown {
		s.note("and %d more", len(problems)-maxShown)
	}
	s.note("nothing was replayed")
	return errProblemFound
}
