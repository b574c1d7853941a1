package diagnose

import (
	"encoding/json"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

var diagnosedAt = time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)

// readableFacts are of a log that can be read up to 20. The cases change them.
func readableFacts() Facts {
	return Facts{Cluster: kafkaopts.Cluster{Brokers: "kafka:9092"}, Topic: "state", Partition: 3, Now: diagnosedAt, Target: 20, TargetEpoch: 4, EpochEnd: -1,
		Leader: 1, LeaderEpoch: 4, Replicas: []int32{1, 2}, Bounds: wire.Bounds{Span: wire.Span{Start: 5, End: 20}, Stable: 20, Epoch: 4}}
}

// openAt is a transaction that its coordinator knows.
func openAt(offset int64) OpenTransaction {
	return OpenTransaction{ProducerID: 7, ProducerEpoch: 2, CoordinatorEpoch: 1, StartOffset: offset, LastWritten: diagnosedAt.Add(-time.Minute),
		Coordinator: 2, TransactionalID: "migration", State: "Ongoing", Started: diagnosedAt.Add(-time.Minute), Timeout: 5 * time.Minute}
}

// Each rule by itself, and which one counts where several apply.
func TestWhatFollowsFromTheFacts(t *testing.T) {
	held := func(f *Facts, transactions ...OpenTransaction) {
		f.Bounds.Stable, f.Transactions = 10, transactions
	}
	unknownID := openAt(10)
	unknownID.TransactionalID, unknownID.State, unknownID.Coordinator, unknownID.Started, unknownID.Timeout = "", "", -1, time.Time{}, 0
	hanging := unknownID
	hanging.Hanging = true
	decided := openAt(10)
	decided.State = "PrepareCommit"
	late := openAt(10)
	late.Hanging, late.State, late.Started = true, "Empty", time.Time{}
	overdue := openAt(10)
	overdue.Timeout = 10 * time.Second

	for _, c := range []struct {
		name   string
		change func(f *Facts)
		want   Condition
		says   string // all of String
	}{
		{"readable", func(*Facts) {}, Readable, "the log can be read up to 20"},
		{"readable, and the log went on with a transaction above the target", func(f *Facts) { f.Bounds.End, f.Bounds.Stable = 40, 20 }, Readable,
			"the log can be read up to 20"},
		{"no target means the high watermark: readable", func(f *Facts) { f.Target, f.TargetEpoch = -1, -1 }, Readable, "the log can be read up to 20"},
		{"no target means the high watermark: held", func(f *Facts) { f.Target, f.TargetEpoch = -1, -1; held(f, openAt(10)) }, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nTransaction: transactional ID \"migration\", producer ID 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Ongoing, started at 2026-03-01T11:59:00Z, timeout 5m0s, expires in 4m0s\nWait, or check the service that uses this transactional ID. As a last resort, abort the transaction (Kafka 4.1+ tools). This discards its records in all partitions and fences the service's producer, which may stop the service:\n  kafka-transactions.sh --bootstrap-server kafka:9092 forceTerminateTransaction --transactionalId migration"},

		{"open, past its timeout", func(f *Facts) { held(f, overdue) }, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nTransaction: transactional ID \"migration\", producer ID 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Ongoing, started at 2026-03-01T11:59:00Z, timeout 10s, overdue by 50s\nWait, or check the service that uses this transactional ID. As a last resort, abort the transaction (Kafka 4.1+ tools). This discards its records in all partitions and fences the service's producer, which may stop the service:\n  kafka-transactions.sh --bootstrap-server kafka:9092 forceTerminateTransaction --transactionalId migration"},
		{"open, by whom is not known", func(f *Facts) {
			held(f, unknownID)
			f.Notes = []string{"the transactional ids of the open transactions: no answer"}
		}, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nTransaction: producer ID 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z\nIts transactional ID could not be determined\nLookups that failed: the transactional ids of the open transactions: no answer\nDo not abort it: if a coordinator knows it, it ends at its timeout. Without the Describe ACL on all transactional IDs, an active transaction looks like a hanging one. With that ACL, run these read-only commands. The first maps producer IDs to transactional IDs; the second reports a hanging transaction once it is 15 minutes old:\n  kafka-transactions.sh --bootstrap-server kafka:9092 list\n  kafka-transactions.sh --bootstrap-server kafka:9092 find-hanging --topic state --partition 3"},
		{"open, and nothing is known of it", func(f *Facts) { held(f) }, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nIf a coordinator knows the transaction, it is aborted at its timeout. To identify it, run:\n  kafka-transactions.sh --bootstrap-server kafka:9092 describe-producers --topic state --partition 3"},
		{"committed, and the marker is missing", func(f *Facts) { held(f, decided) }, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nTransaction: transactional ID \"migration\", producer ID 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state PrepareCommit\nThe transaction has ended, but its marker is not written yet. Wait, or check the coordinator"},
		{"open, on a cluster with TLS or SASL", func(f *Facts) { f.Cluster.Secured = true; held(f) }, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nIf a coordinator knows the transaction, it is aborted at its timeout. To identify it, run (FILE has the tool's settings for TLS and SASL, such as security.protocol and sasl.jaas.config):\n  kafka-transactions.sh --bootstrap-server kafka:9092 --command-config FILE describe-producers --topic state --partition 3"},
		{"several are open: the first by offset counts", func(f *Facts) { held(f, hanging, openAt(12), openAt(5)) }, TransactionOpen,
			"an open transaction holds the last stable offset at 10\nTransaction: transactional ID \"migration\", producer ID 7, epoch 2, open since offset 5, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Ongoing, started at 2026-03-01T11:59:00Z, timeout 5m0s, expires in 4m0s (and 2 more after it)\nWait, or check the service that uses this transactional ID. As a last resort, abort the transaction (Kafka 4.1+ tools). This discards its records in all partitions and fences the service's producer, which may stop the service:\n  kafka-transactions.sh --bootstrap-server kafka:9092 forceTerminateTransaction --transactionalId migration"},
		{"the first one hangs", func(f *Facts) { held(f, openAt(12), hanging) }, TransactionHanging,
			"an open transaction holds the last stable offset at 10\nTransaction: producer ID 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z (and 1 more after it)\nIt is hanging: no coordinator is tracking it, so it will never time out\nIts outcome is unknown. If it may belong to a service that uses this library, run fencectl resolve for that service first. Otherwise abort the transaction, which discards its records in this partition:\n  kafka-transactions.sh --bootstrap-server kafka:9092 abort --topic state --partition 3 --start-offset 10"},

		{"the first one hangs, and its producer may write again", func(f *Facts) { held(f, late) }, TransactionHanging,
			"an open transaction holds the last stable offset at 10\nTransaction: transactional ID \"migration\", producer ID 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Empty\nIt is hanging: no coordinator is tracking it, so it will never time out\nIts outcome is unknown, so these records may be acknowledged; save them first. Stop the service that uses this transactional ID, or its new writes to this partition will be lost too. Then abort the transaction, which discards its records in this partition:\n  kafka-transactions.sh --bootstrap-server kafka:9092 abort --topic state --partition 3 --start-offset 10"},

		{"cut below the target", func(f *Facts) { f.Bounds.End, f.Bounds.Stable = 15, 15 }, LogTruncated,
			"acknowledged records at offsets 15 to 19 are gone from the log\nLikely causes: an unclean leader election, a lost disk or a recreated topic\nRestart the service. If it fails with SnapshotsTruncated, this group's snapshots were lost; start once with OnMismatch(SnapshotsTruncated, Resume), which replays the affected events and produces their outputs again"},
		{"cut below the target, by a new leader", func(f *Facts) { f.Bounds.End, f.Bounds.Stable, f.LeaderEpoch = 15, 15, 6 }, LogTruncated,
			"acknowledged records at offsets 15 to 19 are gone from the log\nThey were written in leader epoch 4 or earlier; broker 1 is the leader in epoch 6 and does not have them\nLikely causes: an unclean leader election, a lost disk or a recreated topic\nRestart the service. If it fails with SnapshotsTruncated, this group's snapshots were lost; start once with OnMismatch(SnapshotsTruncated, Resume), which replays the affected events and produces their outputs again"},
		{"cut below the target, and grown again", func(f *Facts) { f.LeaderEpoch, f.EpochEnd = 5, 12; f.Bounds.End, f.Bounds.Stable = 90, 90 }, LogTruncated,
			"acknowledged records at offsets 12 to 19 are gone from the log\nThey were written in leader epoch 4 or earlier; broker 1 is the leader in epoch 5 and does not have them\nLikely causes: an unclean leader election, a lost disk or a recreated topic. The log has grown since, so a restart may not detect the loss\nStop all members, delete the group's offset for this input partition, and start once with OnMismatch(OffsetMissing, Rebuild). This deletes the partition's snapshots, reprocesses the input from its log start and produces all outputs again. If the input no longer has all events, restore the snapshots from a backup instead"},
		{"the target's epoch ended at the target", func(f *Facts) { f.LeaderEpoch, f.EpochEnd = 5, 20; f.Bounds.End, f.Bounds.Stable = 90, 90 }, Readable,
			"the log can be read up to 20"},

		{"no leader", func(f *Facts) { f.Leader, f.Leaderless, f.Bounds = -1, true, wire.NoBounds }, LeaderUnreachable,
			"the partition has no leader; its replicas are on brokers [1 2]\nRestart one of those brokers, then check the partition:\n  kafka-topics.sh --bootstrap-server kafka:9092 --describe --topic state"},
		{"no answer", func(f *Facts) { f.Bounds, f.Unreachable = wire.NoBounds, errors.New("i/o timeout") }, LeaderUnreachable,
			"the partition's leader, broker 1, is not responding: i/o timeout\nCheck that the broker is running and that its advertised address is reachable from this host"},
		{"no broker answers", func(f *Facts) {
			f.Leader, f.Bounds, f.Unreachable = -1, wire.NoBounds, errors.New("no broker answers: i/o timeout")
		}, LeaderUnreachable,
			"cannot look up the partition's leader: no broker answers: i/o timeout\nCheck that the brokers are running and reachable from this host"},
		{"nothing known", func(f *Facts) {
			f.Leader, f.Bounds, f.Notes = -1, wire.NoBounds, []string{"the partition's leader: no broker", "more"}
		}, ConditionUnknown,
			"cannot read the log's start and end offsets\nLookups that failed: the partition's leader: no broker; more"},

		// What comes first where several apply.
		{"a truncated log with an open transaction is truncated", func(f *Facts) { held(f, openAt(10)); f.Bounds.End = 15 }, LogTruncated, ""},
		{"a truncated log whose transaction hangs is truncated", func(f *Facts) { held(f, hanging); f.LeaderEpoch, f.EpochEnd = 5, 12 }, LogTruncated, ""},
		{"a log that was seen truncated is that, even if its leader is gone", func(f *Facts) { f.Leaderless, f.Bounds.End = true, 15 }, LogTruncated, ""},
		{"a log that was seen truncated is that, even if its leader does not answer", func(f *Facts) {
			f.Bounds, f.Unreachable, f.EpochEnd = wire.NoBounds, errors.New("i/o timeout"), 12
		}, LogTruncated, ""},
		{"no leader is worse than a held log", func(f *Facts) { held(f, openAt(10)); f.Leaderless = true }, LeaderUnreachable, ""},
		{"no answer is worse than a held log", func(f *Facts) { held(f, openAt(10)); f.Unreachable = errors.New("i/o timeout") }, LeaderUnreachable, ""},
		{"unknown bounds are unknown, whatever is open", func(f *Facts) { held(f, hanging); f.Bounds = wire.NoBounds }, ConditionUnknown, ""},
		{"a log that can be read is that, whatever is open above the target", func(f *Facts) { f.Transactions = []OpenTransaction{hanging} }, Readable, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := readableFacts()
			c.change(&f)
			d := Explain(f)
			require.Equal(t, c.want, d.Condition, "%v", d)
			if c.says != "" {
				require.Equal(t, c.says, d.String())
			}
			if d.Condition == LogTruncated {
				require.GreaterOrEqual(t, d.LostFrom, int64(0))
				require.Less(t, d.LostFrom, d.Target)
			} else {
				require.EqualValues(t, -1, d.LostFrom)
			}
			require.True(t, slices.IsSortedFunc(d.Transactions, func(a, b OpenTransaction) int { return int(a.StartOffset - b.StartOffset) }))
		})
	}
}

func TestADiagnosisHoldsTheNumbersItWasMadeFrom(t *testing.T) {
	f := readableFacts()
	f.Bounds.Stable, f.Transactions, f.Notes = 10, []OpenTransaction{openAt(10)}, []string{"a note"}
	d := Explain(f)
	require.Equal(t, Diagnosis{Condition: TransactionOpen, Topic: "state", Partition: 3, Target: 20, TargetEpoch: 4,
		LogStart: 5, LastStableOffset: 10, HighWatermark: 20, Leader: 1, LeaderEpoch: 4, LostFrom: -1,
		Transactions: []OpenTransaction{OpenTransaction(openAt(10))}, Notes: []string{"a note"},
		Finding: d.Finding, Advice: d.Advice, Commands: d.Commands}, d)

	text, err := json.Marshal(d)
	require.NoError(t, err)
	var fields map[string]any
	require.NoError(t, json.Unmarshal(text, &fields))
	require.Equal(t, "transaction open", fields["condition"])
	require.EqualValues(t, 10, fields["last_stable_offset"])
	require.Equal(t, "migration", fields["transactions"].([]any)[0].(map[string]any)["transactional_id"])
}

func TestATransactionExpiresOnlyWhereItsTimesAreKnown(t *testing.T) {
	open := openAt(10)
	require.Equal(t, diagnosedAt.Add(4*time.Minute), OpenTransaction(open).Expires())
	open.Timeout = 0
	require.Zero(t, OpenTransaction(open).Expires())
	open = openAt(10)
	open.Started = time.Time{}
	require.Zero(t, OpenTransaction(open).Expires())
}

func TestConditionsHaveNames(t *testing.T) {
	names := make(map[string]bool)
	for c := ConditionUnknown; c <= LeaderUnreachable; c++ {
		names[c.String()] = true
	}
	require.Len(t, names, len(conditionNames))
	require.Equal(t, "Condition(6)", Condition(6).String())
	require.Equal(t, "Condition(-1)", Condition(-1).String())
}
