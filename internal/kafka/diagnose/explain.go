package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Explain derives the cause and the remedy from the facts. It does no I/O. If several conditions apply, the first
// case of the switch wins.
func Explain(f Facts) Diagnosis {
	d := Diagnosis{
		Topic: f.Topic, Partition: f.Partition, Target: f.Target, TargetEpoch: f.TargetEpoch,
		LogStart: f.Bounds.Start, LastStableOffset: f.Bounds.Stable, HighWatermark: f.Bounds.End,
		Leader: f.Leader, LeaderEpoch: f.LeaderEpoch, LostFrom: -1, Transactions: slices.Clone(f.Transactions), Notes: f.Notes,
	}
	slices.SortFunc(d.Transactions, func(a, b OpenTransaction) int { return int(a.StartOffset - b.StartOffset) })
	if d.Target < 0 {
		d.Target = f.Bounds.End
	}
	logEndsEarly := f.Bounds.End >= 0 && f.Bounds.End < d.Target
	epochEndsEarly := f.EpochEnd >= 0 && f.EpochEnd < d.Target
	switch {
	case logEndsEarly, epochEndsEarly:
		d.explainTruncation(f)
	case f.Leaderless:
		d.Condition = LeaderUnreachable
		d.Finding = fmt.Sprintf("the partition has no leader; its replicas are on brokers %v", f.Replicas)
		d.Advice = "Restart one of those brokers, then check the partition"
		d.Commands = []string{f.Cluster.Command("topics", "--describe", "--topic", f.Topic)}
	case f.Unreachable != nil && f.Leader < 0:
		d.Condition = LeaderUnreachable
		d.Finding = fmt.Sprintf("cannot look up the partition's leader: %v", f.Unreachable)
		d.Advice = "Check that the brokers are running and reachable from this host"
	case f.Unreachable != nil:
		d.Condition = LeaderUnreachable
		d.Finding = fmt.Sprintf("the partition's leader, broker %d, is not responding: %v", f.Leader, f.Unreachable)
		d.Advice = "Check that the broker is running and that its advertised address is reachable from this host"
	case f.Bounds.End < 0:
		d.Condition = ConditionUnknown
		d.Finding = "cannot read the log's start and end offsets"
	case f.Bounds.Stable >= d.Target:
		d.Condition = Readable
		d.Finding = fmt.Sprintf("the log can be read up to %d", d.Target)
	default:
		d.explainOpenTransaction(f)
	}
	if len(d.Commands) > 0 && strings.HasPrefix(d.Commands[0], "kafka-") {
		d.Advice += f.Cluster.Settings()
	}
	return d
}

// ExplainStall is Explain for facts that were collected after a read has stalled. That the partition is readable now explains nothing.
func ExplainStall(f Facts) Diagnosis {
	d := Explain(f)
	if d.Condition == Readable {
		d.Condition = ConditionUnknown
		d.Finding += " now; " + cmp.Or(f.Throttling, "the cause of the stall is unknown")
	}
	return d
}

func (d *Diagnosis) explainTruncation(f Facts) {
	d.Condition = LogTruncated
	d.LostFrom = f.Bounds.End
	if f.EpochEnd >= 0 && (d.LostFrom < 0 || f.EpochEnd < d.LostFrom) {
		d.LostFrom = f.EpochEnd
	}
	d.Finding = fmt.Sprintf("acknowledged records at offsets %d to %d are gone from the log", d.LostFrom, d.Target-1)
	if f.TargetEpoch >= 0 && f.LeaderEpoch > f.TargetEpoch {
		d.Finding += fmt.Sprintf("\nThey were written in leader epoch %d or earlier; broker %d is the leader in epoch %d and does not have them", f.TargetEpoch, f.Leader, f.LeaderEpoch)
	}
	d.Finding += "\nLikely causes: an unclean leader election, a lost disk or a recreated topic"
	if f.Bounds.End >= 0 && f.Bounds.End < d.Target {
		d.Advice = "Restart the service. If it fails with SnapshotsTruncated, this group's snapshots were lost; start once with OnMismatch(SnapshotsTruncated, Resume), " +
			"which replays the affected events and produces their outputs again"
		return
	}
	d.Finding += ". The log has grown since, so a restart may not detect the loss"
	d.Advice = "Stop all members, delete the group's offset for this input partition, and start once with OnMismatch(OffsetMissing, Rebuild). " +
		"This deletes the partition's snapshots, reprocesses the input from its log start and produces all outputs again. If the input no longer has all events, restore the snapshots from a backup instead"
}

// explainOpenTransaction fills in the explanation of a log whose last stable offset is below the
// target.
func (d *Diagnosis) explainOpenTransaction(f Facts) {
	d.Condition = TransactionOpen
	d.Finding = fmt.Sprintf("an open transaction holds the last stable offset at %d", f.Bounds.Stable)
	partitionArgs := []string{"--topic", f.Topic, "--partition", strconv.Itoa(int(f.Partition))}
	addCommand := func(name string, args ...string) {
		d.Commands = append(d.Commands, f.Cluster.Command("transactions", slices.Concat([]string{name}, args)...))
	}
	if len(d.Transactions) == 0 {
		d.Advice = "If a coordinator knows the transaction, it is aborted at its timeout. To identify it, run"
		addCommand("describe-producers", partitionArgs...)
		return
	}
	first := d.Transactions[0]
	d.Finding += "\nTransaction: " + first.describe(f.Now)
	if n := len(d.Transactions) - 1; n > 0 {
		d.Finding += fmt.Sprintf(" (and %d more after it)", n)
	}
	prefix, isLibraryID := PrefixOf(first.TransactionalID)
	switch {
	case first.Hanging && isLibraryID:
		d.Condition = TransactionHanging
		d.Finding += "\nIt is hanging: its coordinator ended it without writing a marker to this partition"
		d.Advice = "Do not abort it: it may be committed in other partitions. Complete it in all of them, with administrator credentials"
		d.Commands = []string{ResolveCommand(prefix)}
	case first.Hanging:
		d.Condition = TransactionHanging
		d.Finding += "\nIt is hanging: no coordinator is tracking it, so it will never time out"
		d.Advice = "Its outcome is unknown. If it may belong to a service that uses this library, run fencectl resolve for that service first. " +
			"Otherwise abort the transaction, which discards its records in this partition"
		if first.TransactionalID != "" {
			d.Advice = "Stop the service that uses this transactional ID, or its new writes to this partition will be lost too. Then abort the transaction, which discards its records in this partition"
		}
		if first.State == "CompleteCommit" {
			d.Advice = "Its producer's last transaction was committed, so these records may be acknowledged; save them first. " + d.Advice
		} else if first.TransactionalID != "" {
			d.Advice = "Its outcome is unknown, so these records may be acknowledged; save them first. " + d.Advice
		}
		addCommand("abort", append(partitionArgs, "--start-offset", strconv.FormatInt(first.StartOffset, 10))...)
	case first.AwaitsMarkers():
		d.Advice = "The transaction has ended, but its marker is not written yet. Wait, or check the coordinator"
	case first.TransactionalID != "":
		d.Advice = "Wait, or check the service that uses this transactional ID. As a last resort, abort the transaction (Kafka 4.1+ tools). " +
			"This discards its records in all partitions and fences the service's producer, which may stop the service"
		addCommand("forceTerminateTransaction", "--transactionalId", first.TransactionalID)
	default:
		d.Finding += "\nIts transactional ID could not be determined"
		d.Advice = "Do not abort it: if a coordinator knows it, it ends at its timeout. Without the Describe ACL on all transactional IDs, an active transaction looks like a hanging one. " +
			"With that ACL, run these read-only commands. The first maps producer IDs to transactional IDs; the second reports a hanging transaction once it is 15 minutes old"
		addCommand("list")
		addCommand("find-hanging", partitionArgs...)
	}
}

// Expires returns when the coordinator will abort the transaction for exceeding its timeout. It
// returns the zero time if that is unknown, or if the transaction has ended and only its markers are
// missing.
func (t OpenTransaction) Expires() time.Time {
	if t.Started.IsZero() || t.Timeout <= 0 || t.AwaitsMarkers() {
		return time.Time{}
	}
	return t.Started.Add(t.Timeout)
}

// AwaitsMarkers reports whether the transaction is committed or aborted, but its markers are not all
// written yet.
func (t OpenTransaction) AwaitsMarkers() bool {
	return t.State == "PrepareCommit" || t.State == "PrepareAbort"
}

func (t OpenTransaction) describe(now time.Time) string {
	var b strings.Builder
	if t.TransactionalID != "" {
		fmt.Fprintf(&b, "transactional ID %q, ", t.TransactionalID)
	}
	fmt.Fprintf(&b, "producer ID %d, epoch %d, open since offset %d, last written at %s",
		t.ProducerID, t.ProducerEpoch, t.StartOffset, t.LastWritten.UTC().Format(time.RFC3339))
	if t.Coordinator >= 0 {
		fmt.Fprintf(&b, ", coordinator broker %d, state %s", t.Coordinator, t.State)
	}
	if expires := t.Expires(); !expires.IsZero() {
		fmt.Fprintf(&b, ", started at %s, timeout %v", t.Started.UTC().Format(time.RFC3339), t.Timeout)
		if left := expires.Sub(now).Round(time.Second); left > 0 {
			fmt.Fprintf(&b, ", expires in %v", left)
		} else {
			fmt.Fprintf(&b, ", overdue by %v", -left)
		}
	}
	return b.String()
}
