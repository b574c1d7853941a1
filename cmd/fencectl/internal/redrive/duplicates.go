package redrive

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file keeps a record from being replayed twice, because it has several dead letters, or because the group's progress has expired.
//
// The invariant: for all of a record's retained dead letters, each reading of a target topic, or of an addressee in a job, gets one copy.
// A letter counts as a duplicate only if the record's copy is committed, or if the same transaction attempts that copy. A rebuild is a
// new reading: it skips the earlier copies, so those do not count for a record that has failed in the rebuild.
//
// The group's progress is no evidence of a copy, because it also passes letters that were skipped or withheld. The evidence is the
// copy itself, or a job's receipt. If that may be missing, a letter is withheld and reported in two cases: the progress has passed another
// letter of the record that the filters select, or the progress may have expired. A letter that the filters reject may belong to another
// service.
//
// Equal events without an original offset can be different records, so each of their copies accounts for one letter.

// errDuplicate is the reason to leave out a letter whose record was replayed before. It is not a failure.
var errDuplicate = errors.New("the record was replayed before")

// content has the digests of a record's key and value.
type content struct {
	key, value digest
	isOmitted  bool // a job's oversized letter, which matches any content
}

func contentOf(r *kgo.Record) content { return content{key: digestOf(r.Key), value: digestOf(r.Value)} }

// recordID identifies an original record. A recreated topic reuses positions, so the timestamp and the content are part of it.
// The headers are not, because relays and tracing hooks change the headers of each dead letter.
type recordID struct {
	position
	timestamp   int64
	orderInPack string
	content     content
}

// replayID is a record together with one addressee of its copy.
type replayID struct {
	recordID
	addressee string
}

type replaySet map[replayID]bool

func (s replaySet) add(record recordID, addressees ...string) {
	for _, addressee := range addressees {
		s[replayID{record, addressee}] = true
	}
}

// letterRef is what the index keeps of a dead letter.
type letterRef struct {
	partition         int32
	offset, timestamp int64 // the letter's offset, and the original's timestamp
	writtenAt         int64 // the letter's timestamp
	isPending         bool  // it is in a partition of the run, and the progress had not passed it
	isSelected        bool  // it passes the filters
}

// duplicateIndex knows the records of the pending dead letters, and which of those records were replayed.
type duplicateIndex struct {
	cfg     *Config
	client  *cluster.Client
	topics  *topicCache
	targets *targetSet

	// These are constant once build has returned.
	letters     map[position][]letterRef // the letters of each original position that has a pending letter
	jobLetters  map[string]recordID      // the record of each job's letter in letters, by DeadLetter.id
	ends        map[int32]int64          // the offset after the last indexed pending letter of each partition
	hadProgress map[int32]bool           // the partitions for which the group had an offset
	oldest      int64                    // the lowest timestamp of the indexed letters and their originals

	// unlocated has the number of copies of each event without an offset, less its letters that are passed or planned. Replay ignores it.
	unlocated map[recordID]int

	takenOver chan struct{} // closed once Replay has fenced the earlier runs in all partitions

	// mu lets one transaction at a time replay records that have several letters. It guards the fields below during Replay.
	// NewPlan runs in one goroutine, and does not lock it.
	mu       sync.Mutex
	progress map[int32]int64          // letters below these offsets may have been replayed without an entry in replayed
	replayed replaySet                // the committed replays of this run
	receipts map[replayID]int64       // the timestamp of the newest receipt of each replay
	copies   map[position][]foundCopy // the copies that the searches have found, by original position
	searches map[string]*search       // by topic
}

func newDuplicateIndex(cfg *Config, client *cluster.Client, topics *topicCache, targets *targetSet) *duplicateIndex {
	return &duplicateIndex{
		cfg:         cfg,
		client:      client,
		topics:      topics,
		targets:     targets,
		letters:     make(map[position][]letterRef),
		jobLetters:  make(map[string]recordID),
		ends:        make(map[int32]int64),
		hadProgress: make(map[int32]bool),
		oldest:      math.MaxInt64,
		unlocated:   make(map[recordID]int),
		receipts:    make(map[replayID]int64),
		takenOver:   make(chan struct{}),
		progress:    make(map[int32]int64),
		replayed:    make(replaySet),
		copies:      make(map[position][]foundCopy),
		searches:    make(map[string]*search),
	}
}

// build reads the dead-letter topic. partitions are those of the run. It keeps only the positions of pending letters, so replayed
// letters need no memory.
func (x *duplicateIndex) build(ctx context.Context, topic kadm.TopicDetail, committed kadm.OffsetResponses, partitions []int32) error {
	for id, o := range committed[x.cfg.Topic] {
		x.progress[id] = max(o.At, 0)
		x.hadProgress[id] = o.At >= 0
	}

	for _, id := range partitions {
		err := x.client.ReadCommittedFrom(ctx, topic, id, x.progress[id], func(r *kgo.Record) (more bool) {
			x.ends[id] = r.Offset + 1
			x.add(r, true)
			return true
		})
		if err != nil {
			return err
		}
	}

	for id := range int32(len(topic.Partitions)) {
		isInRun := slices.Contains(partitions, id)
		isFullyRead := isInRun && x.progress[id] == 0
		if isFullyRead || len(x.ends) == 0 {
			continue
		}

		err := x.client.ReadCommittedFrom(ctx, topic, id, 0, func(r *kgo.Record) (more bool) {
			if isInRun && r.Offset >= x.progress[id] {
				return false
			}
			x.add(r, false)
			return true
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// add indexes a letter. All pending letters of the run must come before the other letters.
func (x *duplicateIndex) add(r *kgo.Record, isPending bool) {
	if x.cfg.OnIndexed != nil {
		x.cfg.OnIndexed()
	}

	l, err := parseDeadLetter(r)
	if err != nil || l.OriginalTime.IsZero() || l.isLateEvent() { // firstLateRecords covers the late events
		return
	}
	at := l.originalPosition()
	if !isPending && x.letters[at] == nil {
		if l.OriginalOffset < 0 {
			x.unlocated[l.recordID()]--
		}
		return
	}

	x.oldest = min(x.oldest, l.Timestamp.UnixMilli(), l.OriginalTime.UnixMilli())
	if l.OriginalOffset < 0 {
		return
	}
	x.letters[at] = append(x.letters[at], letterRef{l.Partition, l.Offset, l.OriginalTime.UnixMilli(), l.Timestamp.UnixMilli(), isPending, x.cfg.selects(l)})
	if l.isFromJob() {
		record := l.recordID()
		if l.omits(omittedValue) {
			record.content = content{isOmitted: true}
		}
		x.jobLetters[l.id()] = record
	}
}

// isRepeated reports whether another letter has the original position of l.
func (x *duplicateIndex) isRepeated(l DeadLetter) bool {
	return len(x.letters[l.originalPosition()]) > 1
}

// lastFailure returns the timestamp of the newest selected letter of l's record, in Unix milliseconds.
func (x *duplicateIndex) lastFailure(l DeadLetter) int64 {
	last := l.Timestamp.UnixMilli()
	for _, other := range x.letters[l.originalPosition()] {
		if other.isSelected && other.timestamp == l.OriginalTime.UnixMilli() {
			last = max(last, other.writtenAt)
		}
	}
	return last
}

// note adds the replay of l to a set, if another letter can repeat it.
func (x *duplicateIndex) note(l DeadLetter, set replaySet) {
	switch {
	case !x.isRepeated(l):
	case l.isFromJob():
		set.add(l.recordID(), l.addressees()...)
	default:
		set.add(l.recordID(), wholeLetter)
	}
}

// hasPassedAnother reports whether the progress has passed another selected letter of l's record.
func (x *duplicateIndex) hasPassedAnother(l DeadLetter) bool {
	return slices.ContainsFunc(x.letters[l.originalPosition()], func(other letterRef) bool {
		isSameLetter := other.partition == l.Partition && other.offset == l.Offset
		isSameRecord := other.timestamp == l.OriginalTime.UnixMilli()
		return !isSameLetter && isSameRecord && other.isSelected && other.offset < x.progress[other.partition]
	})
}

// minOffsetRetention is the lowest default that offsets.retention.minutes has had.
const minOffsetRetention = 24 * time.Hour

// mayBeForgotten reports whether the group may have replayed l, and its offsets may have expired since.
func (x *duplicateIndex) mayBeForgotten(l DeadLetter) bool {
	return !x.hadProgress[l.Partition] && time.Since(l.Timestamp) > minOffsetRetention
}

// withoutReplayed returns a result of lettersToWrite without the addressees that have had its record, or else the reason to leave it
// out. uncommitted has the replays that precede l in the plan or in its transaction. read is how to look for earlier replays.
func (x *duplicateIndex) withoutReplayed(ctx context.Context, l DeadLetter, uncommitted replaySet, read partitionReader) (_ DeadLetter, reason, err error) {
	if !x.isRepeated(l) {
		return l, nil, nil
	}

	record := l.recordID()
	omitted := record
	omitted.content = content{isOmitted: true}
	isUncertain := false
	hasHad := func(addressee string) bool {
		id, omittedID := replayID{record, addressee}, replayID{omitted, addressee}
		replayedAt, failedAt := max(x.receipts[id], x.receipts[omittedID]), l.Timestamp.UnixMilli()
		switch {
		case uncommitted[id], x.replayed[id]:
			return true
		case replayedAt == 0, x.topics.isLostInRebuild(l, addressee, replayedAt, failedAt):
			return false
		case replayedAt < failedAt && x.topics.backlogOf(l, addressee) == format.Backlog{}:
			isUncertain = true
			return false
		}
		return true
	}

	if !l.isFromJob() {
		if hasHad(wholeLetter) {
			return l, errDuplicate, nil
		}
		reason, err = x.checkEarlierCopies(ctx, l, read)
		return l, reason, err
	}

	if reason, err = x.checkReceipts(ctx, l, read); err != nil {
		return l, nil, err
	}
	l.outputsAndLinks = slices.DeleteFunc(slices.Clone(l.outputsAndLinks), hasHad)
	l.stepGroups = slices.DeleteFunc(slices.Clone(l.stepGroups), hasHad)
	if !l.hasAddressees() {
		reason = errDuplicate
	} else if isUncertain {
		reason = x.mayBeReplayed(unknownRereading)
	}
	return l, reason, nil
}

// setProgressLocked notes that the letters of a partition below an offset may have been replayed since the last search.
func (x *duplicateIndex) setProgressLocked(partition int32, offset int64) {
	x.progress[partition] = offset
	for _, s := range x.searches {
		s.isCurrent = false
	}
}

// The rest of this file looks for the copies and receipts that earlier runs have written for the records in a duplicateIndex.

// partitionReader reads committed records. The plan must not wait for an open transaction, because only Replay aborts the transaction
// of a killed run. Replay must wait, because a committed copy can follow an open transaction.
type partitionReader func(ctx context.Context, t kadm.TopicDetail, partition int32, from int64, visit func(*kgo.Record) (more bool)) error

// search is how far a topic has been read.
type search struct {
	starts, next map[int32]int64 // the log start offset and the first unread offset of each partition
	isCurrent    bool            // it covers the replays of all letters below duplicateIndex.progress
	isDenied     bool
}

// foundCopy is a record with the header format.FlowOriginal.
type foundCopy struct {
	position
	timestamp int64
	content   content
}

// search adds the new copies and receipts in a topic to the index. It reads all partitions, because a run can use any partitioner.
func (x *duplicateIndex) search(ctx context.Context, topic string, read partitionReader) (*search, error) {
	if x.searches[topic] == nil {
		x.searches[topic] = &search{starts: make(map[int32]int64), next: make(map[int32]int64)}
	}
	s := x.searches[topic]
	if s.isCurrent {
		return s, nil
	}

	t, err := x.client.Topic(kadm.WithAuthorizedOps(ctx), topic) // bypasses the cache
	for id := int32(0); err == nil && int(id) < len(t.Partitions); id++ {
		err = x.searchPartition(ctx, s, t, id, read)
		if err == nil {
			s.starts[id], _, err = x.client.OffsetRange(ctx, topic, id)
		}
	}

	s.isDenied = errdefs.IsDenied(err)
	if err != nil && !s.isDenied && !errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil, fmt.Errorf("looking for earlier replays: %w", err)
	}
	s.isCurrent = true
	return s, nil
}

// clockTolerance is how far the clock of an earlier run may have been behind those of the services and producers.
const clockTolerance = time.Hour

// searchPartition leaves out the records that are older than all letters and originals, because a copy has the time of its original
// or of its replay.
func (x *duplicateIndex) searchPartition(ctx context.Context, s *search, t kadm.TopicDetail, id int32, read partitionReader) error {
	if since := x.oldest - clockTolerance.Milliseconds(); s.next[id] == 0 && since > 0 {
		first, err := wire.ListOffset(ctx, x.client.Kafka, t.Topic, id, since, false)
		if err != nil || first < 0 {
			return err
		}
		s.next[id] = first
	}

	return read(ctx, t, id, s.next[id], func(r *kgo.Record) (more bool) {
		x.addEvidence(r)
		s.next[id] = r.Offset + 1
		return true
	})
}

func (x *duplicateIndex) addEvidence(r *kgo.Record) {
	if x.cfg.OnIndexed != nil {
		x.cfg.OnIndexed()
	}

	record, isReceipt := x.jobLetters[string(format.LastHeader(r.Headers, format.StreamLetter))]
	if isReceipt {
		for _, addressee := range parseAddress(r).addressees() {
			x.receipts[replayID{record, addressee}] = r.Timestamp.UnixMilli()
		}
	}

	topic, partition, offset := format.ParseOriginal(format.LastHeader(r.Headers, format.FlowOriginal))
	original := position{TopicPartition{topic, partition}, offset}
	if x.letters[original] != nil {
		at := position{TopicPartition{r.Topic, r.Partition}, r.Offset}
		x.copies[original] = append(x.copies[original], foundCopy{at, r.Timestamp.UnixMilli(), contentOf(r)})
	} else if topic != "" && offset == format.Unknown {
		x.unlocated[recordID{position: original, timestamp: r.Timestamp.UnixMilli(), content: contentOf(r)}]++
	}
}

// checkReceipts indexes the receipts of l's job. It returns the reason to withhold l, or nil.
func (x *duplicateIndex) checkReceipts(ctx context.Context, l DeadLetter, read partitionReader) (reason, err error) {
	topic := format.RedriveTopic(l.job)
	s, err := x.search(ctx, topic, read)
	if err != nil {
		return nil, err
	}

	if x.hasPassedAnother(l) && (s.isDenied || s.starts[0] > 0) {
		return x.mayBeReplayed("the oldest records of topic %s are deleted or may not be read", topic), nil
	}
	return nil, nil
}

// checkEarlierCopies returns the reason to leave out a letter that no job has written, or nil.
func (x *duplicateIndex) checkEarlierCopies(ctx context.Context, l DeadLetter, read partitionReader) (reason, err error) {
	topic := x.cfg.topicFor(l)
	s, err := x.search(ctx, topic, read)
	if err != nil {
		return nil, err
	}
	readers, err := x.topics.readersOf(ctx, topic)
	if err != nil {
		return nil, err
	}

	isCopied, mayBeCopied := x.findCopy(l, topic, readers)
	if l.OriginalOffset < 0 {
		isCopied = x.unlocated[l.recordID()] > 0
		x.unlocated[l.recordID()]--
	}
	if isCopied && x.mayHaveSkippedCopies(l, readers) {
		return x.mayBeReplayed(unknownRereading), nil
	}
	if isCopied {
		return errDuplicate, nil
	}
	if !x.hasPassedAnother(l) && !x.mayBeForgotten(l) { // with these filters, the group has replayed no letter of the record
		return nil, nil
	}

	// A copy follows its original, so it outlasts the original in that partition. There, the compactionGuard finds a replaced copy too.
	to := x.cfg.destination(l, x.targets.targetOf(l))
	firstPossible, isGuarded := int64(0), false
	if to == l.Original {
		firstPossible, isGuarded = l.OriginalOffset+1, !x.cfg.Overwrite
	}
	mayBeCompacted, err := x.topics.mayBeCompacted(ctx, topic)
	switch {
	case err != nil:
		return nil, err
	case mayBeCopied:
		return x.mayBeReplayed("topic %s has a copy with another timestamp", topic), nil
	case s.isDenied:
		return x.mayBeReplayed("topic %s may not be read", topic), nil
	case s.starts[to.Partition] > firstPossible:
		return x.mayBeReplayed("the oldest records of topic %s are deleted", topic), nil
	case mayBeCompacted && !isGuarded:
		return x.mayBeReplayed("topic %s may be compacted", topic), nil
	}
	return x.checkOtherInputs(ctx, l, readers, read)
}

const unknownRereading = "the service has read the record again, but its offsets no longer show whether it has skipped the copy"

// mayHaveSkippedCopies reports whether l's record has failed more often than it was copied, in a reading that no commit describes any more.
// With several services, each may have failed once.
func (x *duplicateIndex) mayHaveSkippedCopies(l DeadLetter, readers []reader) bool {
	services := slices.DeleteFunc(slices.Clone(readers), func(r reader) bool { return !r.isService })
	if l.Attempts == 0 || len(services) > 1 {
		return false
	}

	at := l.originalPosition()
	isDescribed := len(services) == 1 && services[0].backlogAt(l.Original).MayContain(l.OriginalOffset)
	return !isDescribed && len(x.letters[at]) > max(len(x.copies[at]), 1)
}

// checkOtherInputs returns the reason to withhold l if a run with another target has replayed it to a service that reads this target.
// The letter is no certain duplicate, because it may be that of another service.
func (x *duplicateIndex) checkOtherInputs(ctx context.Context, l DeadLetter, readers []reader, read partitionReader) (reason, err error) {
	for _, r := range readers {
		if !r.isService {
			continue
		}
		for _, input := range slices.Sorted(maps.Keys(r.committed)) {
			s, err := x.search(ctx, input, read)
			if err != nil {
				return nil, err
			}
			if s.isDenied {
				return x.mayBeReplayed("topic %s, an input of group %s, may not be read", input, r.group), nil
			}
			if _, mayBeCopied := x.findCopy(l, input, readers); mayBeCopied {
				return x.mayBeReplayed("group %s has a copy in another input, topic %s", r.group, input), nil
			}
		}
	}
	return nil, nil
}

// findCopy reports whether a searched topic certainly has a copy of l's record, and whether it possibly has one. It ignores a copy
// that one of the readers has skipped in a reading in which the record has failed.
func (x *duplicateIndex) findCopy(l DeadLetter, topic string, readers []reader) (isCopied, mayBeCopied bool) {
	record := l.recordID()

	// --now and LogAppendTime replace a copy's timestamp, which matters only if a recreated topic has had several records at the position.
	isPositionReused := slices.ContainsFunc(x.letters[record.position], func(other letterRef) bool { return other.timestamp != record.timestamp })
	for _, c := range x.copies[record.position] {
		isSkipped := slices.ContainsFunc(readers, func(r reader) bool {
			backlog := r.backlogAt(c.TopicPartition)
			hasFailed := x.lastFailure(l) >= backlog.Began() || (l.Attempts == 0 && x.cfg.AllowDuplicates) // see checkRebuilt
			wasProcessed := c.Partition != l.Original.Partition ||
				slices.ContainsFunc(x.letters[c.position], func(own letterRef) bool { return own.writtenAt >= backlog.Began() })
			return backlog.SkipsCopy(c.offset, r.backlogAt(l.Original), l.OriginalOffset) && hasFailed && !wasProcessed
		})
		if c.Topic == topic && c.content == record.content && !isSkipped {
			mayBeCopied = true
			isCopied = isCopied || c.timestamp == record.timestamp || !isPositionReused
		}
	}
	return isCopied, mayBeCopied
}

// mayBeReplayed returns the reason to withhold a letter whose record may have a copy, or nil with Config.AllowDuplicates.
func (x *duplicateIndex) mayBeReplayed(format string, args ...any) error {
	if x.cfg.AllowDuplicates {
		return nil
	}
	return fmt.Errorf("an earlier run may have replayed the record, and %s; if the event is still missing, pass --allow-duplicates; "+
		"if the progress has passed this dead letter, also pass an unused --group and --match, and check with --dry-run that no other record matches",
		fmt.Sprintf(format, args...))
}
