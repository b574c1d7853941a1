package redrive

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file keeps a record that has several dead letters, as after an offset reset, from being replayed more than once.
//
// The invariant: a target topic, or an addressee in a job, gets a record at most once for all of its retained dead letters. A letter
// counts as a duplicate only if the record's copy is committed, or if the same transaction attempts that copy.
//
// The group's progress is no evidence of a copy, because it also passes letters that were skipped or withheld. The evidence is the
// copy itself, or a job's receipt. If the progress has passed another letter of the record that the filters select, and the evidence
// may be missing, the letter is withheld and reported. A letter that the filters reject may belong to another service.
//
// A letter without an original offset is never a duplicate, because equal events can be different records.

// errDuplicate is the reason to leave out a letter whose record was replayed for another letter. It is not a failure.
var errDuplicate = errors.New("another dead letter of the record was replayed")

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

func (l DeadLetter) originalPosition() position { return position{l.Original, l.OriginalOffset} }

func (l DeadLetter) recordID() recordID {
	return recordID{l.originalPosition(), l.OriginalTime.UnixMilli(), l.orderInPack(), contentOf(l.Record)}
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
	isPending         bool  // it is in a partition of the run, and the progress had not passed it
	isSelected        bool  // it passes the filters
}

// duplicateIndex knows the original positions that a pending dead letter shares with another dead letter.
type duplicateIndex struct {
	letters    map[position][]letterRef // constant once it is built, like jobLetters and ends
	jobLetters map[string]recordID      // the record of each job's letter in letters, by DeadLetter.id
	ends       map[int32]int64          // the offset after the last indexed pending letter of each partition
	takenOver  chan struct{}            // closed once Replay has fenced the earlier runs in all partitions

	mu       sync.Mutex      // lets one transaction at a time replay records that have several letters
	progress map[int32]int64 // letters below these offsets may have been replayed without an entry in replayed
	replayed replaySet       // the committed replays of this run, and those that receipts show
	copies   map[position][]foundCopy
	searches map[string]*search // by topic
}

// indexDuplicates reads the dead-letter topic. It keeps only the positions of pending letters, so replayed letters need no memory.
func (p *Plan) indexDuplicates(ctx context.Context, committed kadm.OffsetResponses, partitions []int32) error {
	x := &duplicateIndex{letters: make(map[position][]letterRef), jobLetters: make(map[string]recordID), ends: make(map[int32]int64),
		takenOver: make(chan struct{}), progress: make(map[int32]int64), replayed: make(replaySet),
		copies: make(map[position][]foundCopy), searches: make(map[string]*search)}
	p.duplicates = x
	for id, o := range committed[p.cfg.Topic] {
		x.progress[id] = max(o.At, 0)
	}

	for _, id := range partitions {
		err := p.client.ReadCommittedFrom(ctx, p.topic, id, x.progress[id], func(r *kgo.Record) (more bool) {
			x.ends[id] = r.Offset + 1
			x.add(r, &p.cfg, true)
			return true
		})
		if err != nil {
			return err
		}
	}

	for id := range int32(len(p.topic.Partitions)) {
		isInRun := slices.Contains(partitions, id)
		isFullyRead := isInRun && x.progress[id] == 0
		if isFullyRead || len(x.letters) == 0 {
			continue
		}

		err := p.client.ReadCommittedFrom(ctx, p.topic, id, 0, func(r *kgo.Record) (more bool) {
			if isInRun && r.Offset >= x.progress[id] {
				return false
			}
			x.add(r, &p.cfg, false)
			return true
		})
		if err != nil {
			return err
		}
	}

	for at, letters := range x.letters {
		if len(letters) == 1 {
			delete(x.letters, at)
		}
	}
	for id, record := range x.jobLetters {
		if x.letters[record.position] == nil {
			delete(x.jobLetters, id)
		}
	}
	return nil
}

// add indexes a letter. All pending letters of the run must come before the other letters.
func (x *duplicateIndex) add(r *kgo.Record, cfg *Config, isPending bool) {
	l, err := parseDeadLetter(r)
	if err != nil || l.OriginalOffset < 0 || l.isLateEvent() { // firstLateRecords covers the late events
		return
	}
	at := l.originalPosition()
	if !isPending && x.letters[at] == nil {
		return
	}

	x.letters[at] = append(x.letters[at], letterRef{l.Partition, l.Offset, l.OriginalTime.UnixMilli(), isPending, cfg.selects(l)})
	if l.isFromJob() {
		record := l.recordID()
		if l.omits(omittedValue) {
			record.content = content{isOmitted: true}
		}
		x.jobLetters[l.id()] = record
	}
}

// isRepeated reports whether another letter has the original position of l.
func (x *duplicateIndex) isRepeated(l DeadLetter) bool { return x.letters[l.originalPosition()] != nil }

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

// otherLetters reports whether the progress has passed another selected letter of l's record, and whether this run ignores
// another letter for any reason.
func (x *duplicateIndex) otherLetters(l DeadLetter) (isPassed, isIgnored bool) {
	for _, other := range x.letters[l.originalPosition()] {
		isSameLetter := other.partition == l.Partition && other.offset == l.Offset
		if isSameLetter || other.timestamp != l.OriginalTime.UnixMilli() {
			continue
		}
		isPassed = isPassed || (other.isSelected && other.offset < x.progress[other.partition])
		isIgnored = isIgnored || isPassed || !other.isPending || !other.isSelected
	}
	return isPassed, isIgnored
}

// withoutReplayed returns a result of lettersToWrite without the addressees that have had its record, or else the reason to leave it
// out. uncommitted has the replays that precede l in the plan or in its transaction. read is how to look for earlier replays.
func (p *Plan) withoutReplayed(ctx context.Context, l DeadLetter, uncommitted replaySet, read partitionReader) (_ DeadLetter, reason, err error) {
	x := p.duplicates
	if !x.isRepeated(l) {
		return l, nil, nil
	}

	record := l.recordID()
	omitted := record
	omitted.content = content{isOmitted: true}
	hasHad := func(addressee string) bool {
		return uncommitted[replayID{record, addressee}] || x.replayed[replayID{record, addressee}] || x.replayed[replayID{omitted, addressee}]
	}

	if !l.isFromJob() {
		if hasHad(wholeLetter) {
			return l, errDuplicate, nil
		}
		reason, err = p.checkEarlierCopies(ctx, l, read)
		return l, reason, err
	}

	if reason, err = p.checkReceipts(ctx, l, read); err != nil {
		return l, nil, err
	}
	l.outputsAndLinks = slices.DeleteFunc(slices.Clone(l.outputsAndLinks), hasHad)
	l.stepGroups = slices.DeleteFunc(slices.Clone(l.stepGroups), hasHad)
	if !l.hasAddressees() {
		reason = errDuplicate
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

// noteTakeover records the progress that a partition has once earlier runs are fenced.
func (r *replayer) noteTakeover(partition int32, progress int64) {
	x := r.plan.duplicates
	x.mu.Lock()
	defer x.mu.Unlock()

	x.setProgressLocked(partition, progress)
	delete(r.notTakenOver, partition)
	if len(r.notTakenOver) == 0 && !wait.IsClosed(x.takenOver) {
		close(x.takenOver)
	}
}

// commitDistinct passes the letters that repeat no replay to commit, which returns those that it has replayed. The other letters
// are counted in tally. through is the last dead letter of the transaction.
func (r *replayer) commitDistinct(ctx context.Context, through *kgo.Record, letters []DeadLetter, tally *Tally,
	commit func([]DeadLetter) ([]DeadLetter, error)) ([]DeadLetter, error) {
	x := r.plan.duplicates
	if !slices.ContainsFunc(letters, x.isRepeated) {
		return commit(letters)
	}

	// An earlier run can still replay the record from a partition that this run has not taken over.
	select {
	case <-x.takenOver:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	x.mu.Lock()
	defer x.mu.Unlock()

	var distinct []DeadLetter
	uncommitted := make(replaySet)
	for _, l := range letters {
		l, reason, err := r.plan.withoutReplayed(ctx, l, uncommitted, r.plan.client.ReadStable)
		switch {
		case err != nil:
			return nil, err
		case reason != nil:
			tally.addLeftOut(l, reason)
		default:
			x.note(l, uncommitted)
			distinct = append(distinct, l)
		}
	}

	sent, err := commit(distinct)
	if err != nil { // the transaction may have committed nevertheless
		x.setProgressLocked(through.Partition, through.Offset+1)
		return nil, err
	}
	for _, l := range sent {
		x.note(l, x.replayed)
	}
	return sent, nil
}
