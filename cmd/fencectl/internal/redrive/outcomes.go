package redrive

import (
	"crypto/sha256"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/keystate/waiting"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/format"
)

// This file derives from a job's topics what has become of the replayed records. It does no I/O.
//
// The outcome cannot be predicted, because it depends on the job's code and state. A record is taken once all of its readers have
// committed past it or marked it as processed in their ledgers, none has stored it for later, and no late record or dead letter
// names it as its original. The exception is the late record of an event that has counted in some of its windows.

type position struct {
	TopicPartition
	offset int64
}

func positionOf(r *kgo.Record) position {
	return position{TopicPartition{r.Topic, r.Partition}, r.Offset}
}

// replay is a record that this run has written.
type replay struct {
	to      TopicPartition
	failure Failure     // its Err is nil unless the job has refused the record
	reads   []groupRead // empty until the record is found in its topic
}

// groupRead says that a group has to process a replayed record, or an event that the job has made of it.
type groupRead struct {
	group string
	position
}

type stateEntry struct {
	TopicPartition
	key string
}

// outcomes follows the replays for one job.
type outcomes struct {
	job           definition.Description
	replays       []*replay
	unlocated     map[digest][]*replay // by fingerprint, until their offsets are known
	byPosition    map[position]*replay
	waitingEvents map[stateEntry]*replay         // those that wait for their event time
	ledgers       map[TopicPartition]ledger.Link // the newest for each partition of a link

	missedResults int      // new late records and dead letters of results, which do not name the event that has caused them
	partlyCounted []string // a note for each step that has taken a replay in only some of its windows
}

func (o *outcomes) redriveReaderGroup() string { return o.job.Job + "." + format.RedriveReader }

// fingerprint recognizes a record in its topic, because Partition.Apply does not return offsets.
func fingerprint(r *kgo.Record) digest {
	return sha256.Sum256(fmt.Appendf(nil, "%s %d %x %x %x", r.Topic, r.Partition, r.Key, r.Value, r.Headers))
}

// expect adds the committed record r, which replays l.
func (o *outcomes) expect(l DeadLetter, r *kgo.Record) {
	added := &replay{to: TopicPartition{r.Topic, r.Partition}, failure: failureOf(l, nil)}
	id := fingerprint(r)
	o.replays = append(o.replays, added)
	o.unlocated[id] = append(o.unlocated[id], added)
}

// observeInput finds the replay that a new record stems from, and notes which groups must process the record. The records of the
// redrive topic must come before those of sources and links.
func (o *outcomes) observeInput(r *kgo.Record) {
	redriveTopic := TopicPartition{Topic: format.RedriveTopic(o.job.Job)}
	groups := string(format.LastHeader(r.Headers, format.StreamRedrive))
	if r.Topic == redriveTopic.Topic {
		groups = o.redriveReaderGroup()
	}
	if groups == "" {
		return
	}

	var cause *replay
	if id := fingerprint(r); len(o.unlocated[id]) > 0 {
		cause = o.unlocated[id][0]
		o.unlocated[id] = o.unlocated[id][1:]
	} else { // the job may have passed it on from the redrive topic
		offset := format.RedrivenOffset(format.LastHeader(r.Headers, format.FlowOrder))
		cause = o.byPosition[position{redriveTopic, offset}]
	}
	if cause == nil {
		return
	}

	o.byPosition[positionOf(r)] = cause
	for group := range strings.SplitSeq(groups, ",") {
		cause.reads = append(cause.reads, groupRead{group, positionOf(r)})
	}
}

func (o *outcomes) observeState(r *kgo.Record) {
	if format.IsLedger(r.Key) {
		stored, _ := ledger.Parse(r.Value) // a damaged one confirms nothing
		for topic, link := range stored {
			o.ledgers[TopicPartition{topic, r.Partition}] = link
		}
		return
	}

	entry := stateEntry{TopicPartition{r.Topic, r.Partition}, string(r.Key)}
	delete(o.waitingEvents, entry)
	if string(format.LastHeader(r.Headers, format.FlowCodec)) != format.WaitingTag {
		return
	}

	source := waiting.SourceRecordOf(r.Value)
	if cause := o.byPosition[position{TopicPartition{source.Topic, source.Partition}, source.Offset}]; cause != nil {
		o.waitingEvents[entry] = cause
	}
}

func (o *outcomes) observeLetter(r *kgo.Record) {
	l, err := parseDeadLetter(r)
	if err != nil {
		return
	}
	if l.OriginalOffset < 0 {
		o.missedResults++
	}
	cause := o.byPosition[position{l.Original, l.OriginalOffset}]
	if cause == nil {
		return
	}

	if l.hasCounted() { // an operator who took it for a failure would send the event again
		o.partlyCounted = append(o.partlyCounted, describePartlyCounted(cause.failure, l))
		return
	}

	outcome := "has failed"
	if r.Topic == o.job.LateTopic {
		outcome = "is late"
	}
	cause.failure.Err = fmt.Errorf("its replay %s in %s, and is now record %d of partition %d of %s",
		outcome, format.LastHeader(r.Headers, format.StreamStep), r.Offset, r.Partition, r.Topic)
}

// describePartlyCounted says which windows the replay of a dead letter has missed, according to the replay's late record.
func describePartlyCounted(replayed Failure, late DeadLetter) string {
	missed := "the windows that were dropped" // updating windows give no range
	var first, last int64
	if _, err := fmt.Sscanf(string(format.LastHeader(late.Headers, format.StreamMissedWindows)), "%d,%d", &first, &last); err == nil {
		missed = fmt.Sprintf("the windows that end from %s to %s", cli.FormatTime(time.UnixMilli(first)), cli.FormatTime(time.UnixMilli(last)))
	}
	return fmt.Sprintf("the replay of dead letter %d of partition %d has counted in %s, except in %s",
		replayed.Offset, replayed.Partition, format.LastHeader(late.Headers, format.StreamStep), missed)
}

// countUnconfirmed counts the replays that are neither taken nor refused. committed is by group, and must be older than the records seen.
func (o *outcomes) countUnconfirmed(committed map[string]kadm.OffsetResponses) (unread, stored int) {
	isStored := make(map[*replay]bool)
	for _, r := range o.waitingEvents {
		isStored[r] = true
	}

	for _, r := range o.replays {
		switch {
		case r.failure.Err != nil: // refused
		case isStored[r]:
			stored++
		case !o.isProcessed(r, committed):
			unread++
		}
	}
	return unread, stored
}

// isProcessed reports whether each group has processed r, according to its ledger or its committed offset.
func (o *outcomes) isProcessed(r *replay, committed map[string]kadm.OffsetResponses) bool {
	if committed == nil { // the ledgers may be ahead of the letters that were seen
		return false
	}

	for _, read := range r.reads {
		isProcessed := o.ledgers[read.TopicPartition].IsSettled(read.offset, 0) // a replay is never in a pack
		if !isProcessed && committed[read.group][read.Topic][read.Partition].At <= read.offset {
			return false
		}
	}
	return len(r.reads) > 0
}

// areForwarded reports whether the reader of the redrive topic has committed past all replays there.
func (o *outcomes) areForwarded(committed kadm.OffsetResponses) bool {
	topic := format.RedriveTopic(o.job.Job)
	for at := range o.byPosition {
		if at.Topic == topic && at.offset >= committed[topic][0].At {
			return false
		}
	}
	return true
}
