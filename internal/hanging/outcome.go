package hanging

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// decision is a commit or an abort in the coordinator's log.
type decision struct {
	outcome    Outcome
	partitions []Partition
	decided    time.Time
	keptEpoch  bool // the producer could go on with the same epoch: transaction.version is below 2
}

// history collects the decisions that can apply to one producer's parts.
type history struct {
	parts   []Part
	ongoing *kmsg.TxnMetadataValue // the previous entry, if it was an open transaction
	// The last two decisions about transactions with each part's epoch and partition, newest first.
	decisions map[Partition][2]*decision
}

func newHistory(parts []Part) *history {
	return &history{parts: parts, decisions: make(map[Partition][2]*decision)}
}

// add takes the next log entry of the transactional ID. The records' epoch is that of the Ongoing
// entry, because the Prepare entry may have a bumped one.
func (h *history) add(v *kmsg.TxnMetadataValue) {
	ongoing := h.ongoing
	h.ongoing = nil
	d := &decision{outcome: Commit, decided: time.UnixMilli(v.LastUpdateTimestamp)}
	switch v.State {
	case kmsg.TransactionStatePrepareCommit:
	case kmsg.TransactionStatePrepareAbort:
		d.outcome = Abort
	case kmsg.TransactionStateOngoing:
		h.ongoing = v
		return
	default:
		return
	}
	if ongoing == nil {
		return
	}
	d.keptEpoch = v.ProducerEpoch == ongoing.ProducerEpoch
	for _, t := range v.Topics {
		for _, id := range t.Partitions {
			d.partitions = append(d.partitions, Partition{t.Topic, id})
		}
	}
	for _, p := range h.parts {
		if p.producer == ongoing.ProducerID && p.epoch == ongoing.ProducerEpoch && slices.Contains(d.partitions, p.Partition) {
			h.decisions[p.Partition] = [2]*decision{d, h.decisions[p.Partition][0]}
		}
	}
}

// clockSkew is the assumed limit on the difference between two brokers' clocks.
const clockSkew = 100 * time.Millisecond

// outcome decides which marker a part needs. From transaction.version 2 on, an epoch has only one
// decision. Below that, the last decision applies, with two exceptions.
func (h *history) outcome(p Part) Outcome {
	last, previous := h.decisions[p.Partition][0], h.decisions[p.Partition][1]
	offsets := p.Topic == OffsetsTopic // whose timestamps are set by the broker
	switch {
	case last == nil:
		return Unknown
	case offsets && len(h.parts) == 1 && last.keptEpoch && p.lastWritten.After(last.decided.Add(clockSkew)):
		// A TxnOffsetCommit arrived after its transaction had ended, and belongs to none.
		return Abort
	case last.outcome == Commit || previous == nil || previous.outcome == Abort:
		return last.outcome
	}
	// The aborted transaction may have added the partition without writing to it. The records
	// then belong to the commit before it.
	switch {
	case !offsets:
		return Unknown
	case !p.lastWritten.After(previous.decided):
		return Commit
	}
	return Abort
}

// partitions lists the partitions of all transactions that the parts can belong to.
func (h *history) partitions() (all []Partition) {
	for _, pair := range h.decisions {
		for _, d := range pair {
			if d != nil {
				all = append(all, d.partitions...)
			}
		}
	}
	return distinct(all)
}

func distinct(partitions []Partition) []Partition {
	return slices.Compact(slices.SortedFunc(slices.Values(partitions), Partition.compare))
}
