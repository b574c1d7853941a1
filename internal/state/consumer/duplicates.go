package consumer

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
)

// Backlogs has what the inputs of one partition need to recognize a replayed dead letter whose original the service reads too.
type Backlogs struct {
	ByTopic map[string]format.Backlog
	Step    string // the group of a job's step; empty for other services
}

// mayDuplicateOriginal reports whether a record in its input's backlog is a copy of an event that the service may also read.
func (b Backlogs) mayDuplicateOriginal(r *kgo.Record) bool {
	if b.Step != "" && format.IsForOtherSteps(r, b.Step) {
		return false
	}

	original := format.LastHeader(r.Headers, format.FlowOriginal)
	if original == nil { // a copy without this header is marked only if it is for a job
		return format.LastHeader(r.Headers, format.StreamRedrive) != nil && b.ByTopic[r.Topic].IsRebuild()
	}

	topic, partition, offset := format.ParseOriginal(original)
	if partition != r.Partition { // the backlog of that partition is not known here
		offset = format.Unknown
	}
	isSameReading := b.ByTopic[topic].RebuiltAt == b.ByTopic[r.Topic].RebuiltAt // an input can be added after a rebuild
	return isSameReading && b.ByTopic[topic].MayContain(offset)
}

// WarnOfDuplicates makes the input warn of replayed dead letters whose originals the service reads too. Call it before the first Poll.
func (in *InputPartition) WarnOfDuplicates(backlogs Backlogs) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.backlogs = backlogs
}

// warnOfDuplicatesLocked logs the replayed dead letters whose originals the service may read too. It skips none, because the
// original may fail again, or compaction may have removed it.
func (in *InputPartition) warnOfDuplicatesLocked(records []*kgo.Record) {
	if len(records) == 0 {
		return
	}

	end := in.mu.backlogs.ByTopic[records[0].Topic].End
	for _, r := range records {
		if r.Offset >= end {
			return
		}
		if !in.mu.backlogs.mayDuplicateOriginal(r) {
			continue
		}
		in.log.WarnContext(repeats.Limited, "the service is reading both a replayed dead letter and its original, so the event may count twice; "+
			"correct the keys of the records with the header "+format.FlowOriginal+" or "+format.StreamRedrive+", or reprocess a copy of the input without those records",
			"input", r.Topic, "offset", r.Offset, "original", string(format.LastHeader(r.Headers, format.FlowOriginal)))
	}
}
