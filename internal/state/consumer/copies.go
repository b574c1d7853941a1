package consumer

import (
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
)

// WatchCopies makes the input warn of replayed dead letters whose originals the service reads too. step is the group of a job's
// step, and empty for other services. Call it before the first Poll.
func (in *InputPartition) WatchCopies(backlog format.Backlog, step string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.backlog = backlog
	in.mu.step = step
}

// warnOfCopiesLocked skips no copy, because the original may fail again, or compaction may have removed it. The caller holds in.mu.
func (in *InputPartition) warnOfCopiesLocked(records []*kgo.Record) {
	for _, r := range records {
		if r.Offset >= in.mu.backlog.End {
			return
		}

		original := format.LastHeader(r.Headers, format.FlowOriginal)
		if original == nil || isForOtherSteps(r, in.mu.step) || !in.mu.backlog.MayInclude(original, r.Topic, r.Partition) {
			continue
		}
		in.log.WarnContext(repeats.Limited, "the service is reading both a replayed dead letter and its original, so the event may count twice; "+
			"correct the keys of the records with the header "+format.FlowOriginal+", or reprocess a copy of the input without those records",
			"input", r.Topic, "offset", r.Offset, "original", string(original))
	}
}

func isForOtherSteps(r *kgo.Record, step string) bool {
	readers := format.LastHeader(r.Headers, format.StreamRedrive)
	return step != "" && readers != nil && !slices.Contains(strings.Split(string(readers), ","), step)
}
