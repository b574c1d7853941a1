package consumer

import (
	"hash/maphash"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
)

// This file keeps a service from processing both an event and the copy that fencectl redrive has made of it.
//
// The invariant: in one reading of the inputs, an event either takes effect once, or has a dead letter that fencectl redrive will replay.
//
// For example, offset 5 fails, and its copy at offset 9 succeeds. A rebuild retries offset 5, and so skips offset 9. If offset 5 fails
// again, fencectl redrive finds the copy, but also sees from the committed format.Backlog that the copy was skipped.

// Backlogs has what the inputs of one partition need to skip a copy whose original the service reads too.
type Backlogs struct {
	ByTopic map[string]format.Backlog
	Step    string // the group of a job's step; empty for other services

	// Read visits the partition of an input from an offset on, while visit returns true. It blocks, and retries transient errors.
	Read func(topic string, from int64, visit func(*kgo.Record) bool) error
	// HasExpired reports whether only retention can have removed an offset. It blocks, and reports false in doubt.
	HasExpired func(topic string, offset int64) bool
	// OnSkip is called with a copy's backlog before the offset can pass the copy.
	OnSkip func(format.Backlog)
}

// SkipDuplicates makes the input drop the copies whose originals the service reads too. Call it before the first Poll.
func (in *InputPartition) SkipDuplicates(backlogs Backlogs) { in.backlogs.Store(&backlogs) }

// findDuplicates returns the offsets of the fetched records to skip. It blocks while it reads their originals.
func (in *InputPartition) findDuplicates(records []*kgo.Record) (duplicates map[int64]bool, _ error) {
	b := in.backlogs.Load()
	if b == nil {
		return nil, nil
	}

	backlog := b.ByTopic[in.Topic.Name]
	originals := originalCache{read: b.Read}
	for _, r := range records {
		if r.Offset >= backlog.End {
			break
		}
		topic, offset, mayBeRead := b.originalOf(r)
		if !mayBeRead {
			continue
		}

		followsOriginal := topic != r.Topic || offset < r.Offset // a mirror can have other offsets
		if !followsOriginal || !backlog.SkipsCopy(r.Offset, b.ByTopic[topic], offset) {
			in.warnOfDuplicate(r)
			continue
		}

		digest, exists, err := originals.digestAt(topic, offset)
		switch {
		case err != nil:
			return nil, err
		case exists && digest != digestOf(r): // the offset has another record
			in.warnOfDuplicate(r)
		case !exists && !b.HasExpired(topic, offset): // compaction may have come before this reading, or after it
			in.warnOfDuplicate(r)
		default: // an expired original was still there when this reading began
			if duplicates == nil {
				duplicates = make(map[int64]bool)
				b.OnSkip(backlog)
			}
			duplicates[r.Offset] = true
		}
	}
	return duplicates, nil
}

// originalOf reports whether r is a copy of an event that the service may also read. The offset can be format.Unknown.
func (b *Backlogs) originalOf(r *kgo.Record) (topic string, offset int64, mayBeRead bool) {
	if b.Step != "" && format.IsForOtherSteps(r, b.Step) {
		return "", 0, false
	}

	original := format.LastHeader(r.Headers, format.FlowOriginal)
	if original == nil { // a copy without this header is marked only if it is for a job
		return r.Topic, format.Unknown, format.LastHeader(r.Headers, format.StreamRedrive) != nil && b.ByTopic[r.Topic].IsRebuild()
	}

	topic, partition, offset := format.ParseOriginal(original)
	if partition != r.Partition { // the backlog of that partition is not known here
		offset = format.Unknown
	}
	isSameReading := b.ByTopic[topic].Began() == b.ByTopic[r.Topic].Began() // an input can be added later
	return topic, offset, isSameReading && b.ByTopic[topic].MayContain(offset)
}

// warnOfDuplicate logs a copy that is processed, because skipping it could lose the event.
func (in *InputPartition) warnOfDuplicate(r *kgo.Record) {
	in.log.WarnContext(repeats.Limited, "cannot tell whether the service processes both a replayed dead letter and its original, so the event may count twice; "+
		"check the state of the record's key", "input", r.Topic, "offset", r.Offset, "original", string(format.LastHeader(r.Headers, format.FlowOriginal)))
}

// cachedOffsets is how many offsets an originalCache reads at once, because failures come in bursts.
const cachedOffsets = 256

// originalCache has the digests of the records in one range of offsets.
type originalCache struct {
	read    func(topic string, from int64, visit func(*kgo.Record) bool) error
	topic   string
	from    int64
	digests map[int64]uint64
}

func (c *originalCache) digestAt(topic string, offset int64) (digest uint64, exists bool, err error) {
	if topic != c.topic || offset < c.from || offset >= c.from+cachedOffsets {
		c.topic, c.from, c.digests = topic, offset, make(map[int64]uint64)
		err = c.read(topic, offset, func(r *kgo.Record) bool {
			c.digests[r.Offset] = digestOf(r)
			return r.Offset+1 < offset+cachedOffsets
		})
	}
	digest, exists = c.digests[offset]
	return digest, exists, err
}

var digestSeed = maphash.MakeSeed()

// digestOf covers what a copy shares with its original. The timestamp can differ.
func digestOf(r *kgo.Record) uint64 {
	return maphash.Comparable(digestSeed, [2]string{string(r.Key), string(r.Value)})
}
