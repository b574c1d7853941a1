package persistence

import (
	"encoding/json"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/kafkatool"
	"github.com/kafkafence/persistence/internal/wire"
)

var diagnosedAt = time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)

// readableFacts are of a log that can be read up to 20. The cases change them.
func readableFacts() diagnose.Facts {
	return diagnose.Facts{Cluster: kafkatool.Cluster{Brokers: "kafka:9092"}, Topic: "state", Partition: 3, Now: diagnosedAt, Target: 20, TargetEpoch: 4, EpochEnd: -1,
		Leader: 1, LeaderEpoch: 4, Replicas: []int32{1, 2}, Bounds: wire.Bounds{Span: wire.Span{Start: 5, End: 20}, Stable: 20, Epoch: 4}}
}

// openAt is a transaction that its coordinator knows.
func openAt(offset int64) diagnose.OpenTransaction {
	return diagnose.OpenTransaction{ProducerID: 7, ProducerEpoch: 2, CoordinatorEpoch: 1, StartOffset: offset, LastWritten: diagnosedAt.Add(-time.Minute),
		Coordinator: 2, TransactionalID: "migration", State: "Ongoing", Started: diagnosedAt.Add(-time.Minute), Timeout: 5 * time.Minute}
}

// Each rule by itself, and which one counts where several apply.
func TestWhatFollowsFromTheFacts(t *testing.T) {
	held := func(f *diagnose.Facts, transactions ...diagnose.OpenTransaction) {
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
		change func(f *diagnose.Facts)
		want   Condition
		says   string // all of String
	}{
		{"readable", func(*diagnose.Facts) {}, Readable, "the log can be read up to 20"},
		{"readable, and the log went on with a transaction above the target", func(f *diagnose.Facts) { f.Bounds.End, f.Bounds.Stable = 40, 20 }, Readable,
			"the log can be read up to 20"},
		{"no target means the high watermark: readable", func(f *diagnose.Facts) { f.Target, f.TargetEpoch = -1, -1 }, Readable, "the log can be read up to 20"},
		{"no target means the high watermark: held", func(f *diagnose.Facts) { f.Target, f.TargetEpoch = -1, -1; held(f, openAt(10)) }, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10: transactional id "migration", producer id 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Ongoing, started at 2026-03-01T11:59:00Z, timeout 5m0s: it ends by itself in 4m0s. Wait, or see to the service that has this transactional id. As a last resort abort it (tools of Kafka 4.1 and newer): what it has written, everywhere, is never read, and the service loses its producer and may stop: kafka-transactions.sh --bootstrap-server kafka:9092 forceTerminateTransaction --transactionalId migration`},

		{"open, past its timeout", func(f *diagnose.Facts) { held(f, overdue) }, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10: transactional id "migration", producer id 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Ongoing, started at 2026-03-01T11:59:00Z, timeout 10s: overdue by 50s. Wait, or see to the service that has this transactional id. As a last resort abort it (tools of Kafka 4.1 and newer): what it has written, everywhere, is never read, and the service loses its producer and may stop: kafka-transactions.sh --bootstrap-server kafka:9092 forceTerminateTransaction --transactionalId migration`},
		{"open, by whom is not known", func(f *diagnose.Facts) {
			held(f, unknownID)
			f.Notes = []string{"the transactional ids of the open transactions: no answer"}
		}, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10: producer id 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z. Whose it is could not be seen (not known: the transactional ids of the open transactions: no answer). Leave it alone: it ends by itself at its timeout, if a coordinator knows it. Only who may describe all transactional ids can find out: to others the living look as if they were nobody's. The first command lists whose each producer id is, the second names the transaction if it is nobody's, once it is 15 minutes old; both change nothing: kafka-transactions.sh --bootstrap-server kafka:9092 list; kafka-transactions.sh --bootstrap-server kafka:9092 find-hanging --topic state --partition 3`},
		{"open, and nothing is known of it", func(f *diagnose.Facts) { held(f) }, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10. It ends by itself at its timeout, if a coordinator knows it. Look it up: kafka-transactions.sh --bootstrap-server kafka:9092 describe-producers --topic state --partition 3`},
		{"committed, and the marker is missing", func(f *diagnose.Facts) { held(f, decided) }, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10: transactional id "migration", producer id 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state PrepareCommit. It is over, and its coordinator is about to say so here. Wait, or see to the coordinator`},
		{"open, on a cluster with TLS or SASL", func(f *diagnose.Facts) { f.Cluster.Secured = true; held(f) }, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10. It ends by itself at its timeout, if a coordinator knows it. Look it up (FILE has the tool's settings for TLS and SASL, such as security.protocol and sasl.jaas.config): kafka-transactions.sh --bootstrap-server kafka:9092 --command-config FILE describe-producers --topic state --partition 3`},
		{"several are open: the first by offset counts", func(f *diagnose.Facts) { held(f, hanging, openAt(12), openAt(5)) }, TransactionOpen,
			`a transaction is open and holds the last stable offset at 10: transactional id "migration", producer id 7, epoch 2, open since offset 5, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Ongoing, started at 2026-03-01T11:59:00Z, timeout 5m0s: it ends by itself in 4m0s (and 2 more behind it). Wait, or see to the service that has this transactional id. As a last resort abort it (tools of Kafka 4.1 and newer): what it has written, everywhere, is never read, and the service loses its producer and may stop: kafka-transactions.sh --bootstrap-server kafka:9092 forceTerminateTransaction --transactionalId migration`},
		{"the first one hangs", func(f *diagnose.Facts) { held(f, openAt(12), hanging) }, TransactionHanging,
			`a transaction is open and holds the last stable offset at 10: producer id 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z (and 1 more behind it). No coordinator has it under way, so that nothing will end it. Abort it, by which its records here are never read: kafka-transactions.sh --bootstrap-server kafka:9092 abort --topic state --partition 3 --start-offset 10`},

		{"the first one hangs, and its producer may write again", func(f *diagnose.Facts) { held(f, late) }, TransactionHanging,
			`a transaction is open and holds the last stable offset at 10: transactional id "migration", producer id 7, epoch 2, open since offset 10, last written at 2026-03-01T11:59:00Z, coordinator broker 2, state Empty. No coordinator has it under way, so that nothing will end it. Stop the service that has this transactional id, since what it writes here meanwhile would be lost too. Then abort it, by which its records here are never read: kafka-transactions.sh --bootstrap-server kafka:9092 abort --topic state --partition 3 --start-offset 10`},

		{"cut below the target", func(f *diagnose.Facts) { f.Bounds.End, f.Bounds.Stable = 15, 15 }, LogTruncated,
			`acknowledged records at offsets 15 to 19 are gone from the log. An unclean leader election, a lost disk or a recreated topic does this. Start again, which is refused if snapshots of this group are among them (SnapshotsTruncated), and then once with OnMismatch(SnapshotsTruncated, Resume): it replays the events whose snapshots are gone, and their outputs go out again`},
		{"cut below the target, by a new leader", func(f *diagnose.Facts) { f.Bounds.End, f.Bounds.Stable, f.LeaderEpoch = 15, 15, 6 }, LogTruncated,
			`acknowledged records at offsets 15 to 19 are gone from the log: they were written under leader epoch 4 at the latest, and broker 1 leads with epoch 6, without them. An unclean leader election, a lost disk or a recreated topic does this. Start again, which is refused if snapshots of this group are among them (SnapshotsTruncated), and then once with OnMismatch(SnapshotsTruncated, Resume): it replays the events whose snapshots are gone, and their outputs go out again`},
		{"cut below the target, and grown again", func(f *diagnose.Facts) { f.LeaderEpoch, f.EpochEnd = 5, 12; f.Bounds.End, f.Bounds.Stable = 90, 90 }, LogTruncated,
			`acknowledged records at offsets 12 to 19 are gone from the log: they were written under leader epoch 4 at the latest, and broker 1 leads with epoch 5, without them. An unclean leader election, a lost disk or a recreated topic does this. The log has gone on since, so that a start may not notice what is missing. Stop all members, delete the group's offset for this partition of the input, and start once with OnMismatch(OffsetMissing, Rebuild): it deletes the partition's snapshots and begins with the first event that the input has, so that all outputs go out again. If the input has lost events, take the snapshots from a backup instead`},
		{"the target's epoch ended at the target", func(f *diagnose.Facts) { f.LeaderEpoch, f.EpochEnd = 5, 20; f.Bounds.End, f.Bounds.Stable = 90, 90 }, Readable,
			"the log can be read up to 20"},

		{"no leader", func(f *diagnose.Facts) { f.Leader, f.Leaderless, f.Bounds = -1, true, wire.NoBounds }, LeaderUnreachable,
			`the partition has no leader; its replicas are on brokers [1 2]. Bring one of them back: kafka-topics.sh --bootstrap-server kafka:9092 --describe --topic state`},
		{"no answer", func(f *diagnose.Facts) { f.Bounds, f.Unreachable = wire.NoBounds, errors.New("i/o timeout") }, LeaderUnreachable,
			`the partition's leader, broker 1, does not answer: i/o timeout. See whether the broker runs, and whether this machine reaches its advertised address`},
		{"no broker answers", func(f *diagnose.Facts) {
			f.Leader, f.Bounds, f.Unreachable = -1, wire.NoBounds, errors.New("no broker answers: i/o timeout")
		}, LeaderUnreachable,
			`the partition's leader cannot be found out: no broker answers: i/o timeout. See whether the brokers run, and whether this machine reaches them`},
		{"nothing known", func(f *diagnose.Facts) {
			f.Leader, f.Bounds, f.Notes = -1, wire.NoBounds, []string{"the partition's leader: no broker", "more"}
		}, ConditionUnknown,
			`the log's bounds cannot be read (not known: the partition's leader: no broker; more)`},

		// What comes first where several apply.
		{"a truncated log with an open transaction is truncated", func(f *diagnose.Facts) { held(f, openAt(10)); f.Bounds.End = 15 }, LogTruncated, ""},
		{"a truncated log whose transaction hangs is truncated", func(f *diagnose.Facts) { held(f, hanging); f.LeaderEpoch, f.EpochEnd = 5, 12 }, LogTruncated, ""},
		{"a log that was seen truncated is that, even if its leader is gone", func(f *diagnose.Facts) { f.Leaderless, f.Bounds.End = true, 15 }, LogTruncated, ""},
		{"a log that was seen truncated is that, even if its leader does not answer", func(f *diagnose.Facts) {
			f.Bounds, f.Unreachable, f.EpochEnd = wire.NoBounds, errors.New("i/o timeout"), 12
		}, LogTruncated, ""},
		{"no leader is worse than a held log", func(f *diagnose.Facts) { held(f, openAt(10)); f.Leaderless = true }, LeaderUnreachable, ""},
		{"no answer is worse than a held log", func(f *diagnose.Facts) { held(f, openAt(10)); f.Unreachable = errors.New("i/o timeout") }, LeaderUnreachable, ""},
		{"unknown bounds are unknown, whatever is open", func(f *diagnose.Facts) { held(f, hanging); f.Bounds = wire.NoBounds }, ConditionUnknown, ""},
		{"a log that can be read is that, whatever is open above the target", func(f *diagnose.Facts) { f.Transactions = []diagnose.OpenTransaction{hanging} }, Readable, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := readableFacts()
			c.change(&f)
			d := conclude(f)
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
	f.Bounds.Stable, f.Transactions, f.Notes = 10, []diagnose.OpenTransaction{openAt(10)}, []string{"a note"}
	d := conclude(f)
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
	require.Len(t, names, len(conditions))
	require.Equal(t, "Condition(6)", Condition(6).String())
	require.Equal(t, "Condition(-1)", Condition(-1).String())
}
