package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafkatool"
	"github.com/kafkafence/persistence/internal/wire"
)

var doctorCommand = command{
	name:    "doctor",
	summary: "check that the brokers, topics and ACLs meet a service's requirements",
	about: `Checks a service's requirements and prints one line per check: the status (ok, warn or
FAIL), the finding and the remedy. FAIL means that the service would not start or would
fail later. warn means that it would run, but risks data loss or delays, or that the
check could not be made. Use the service's credentials, so that its ACLs are checked.

The exit status is 1 if any check fails, and 3 if the checks did not finish in time.`,
	needs: []string{"group", "input", "snapshots", "prefix"},
	takes: []string{"transaction-timeout", "outputs", "dead-letters", "partitioner"},
	usages: map[string]string{
		"partition": "check only this snapshot partition for readability (default all)",
	},
	run: doctor,
}

// finding is the result of one check.
type finding struct {
	Check  string `json:"check"`
	Status status `json:"status"`
	Found  string `json:"found"`
	Do     string `json:"do,omitempty"`
}

type status string

const (
	ok   status = "ok"
	warn status = "warn"
	fail status = "FAIL"
)

// checker runs doctor's checks and prints their findings.
type exam struct {
	*session
	cut    func() error // returns non-nil once the command has timed out or was interrupted
	failed bool
}

// report prints a finding, formatted from format and args. The remedy is omitted if the status is
// ok.
func (e *exam) tell(check string, s status, do, found string, args ...any) {
	if e.cut() != nil {
		return // a canceled request says nothing about the cluster
	}
	e.failed = e.failed || s == fail
	f := finding{Check: check, Status: s, Found: fmt.Sprintf(found, args...)}
	if s != ok {
		f.Do = do
	}
	text := fmt.Sprintf("%-4s  %s: %s", f.Status, f.Check, f.Found)
	if f.Do != "" {
		text += ". " + f.Do
	}
	e.out.line(f, "%s", text)
}

// expect reports a finding with status ok if passed is true, and with the given severity otherwise.
func (e *exam) judge(check string, holds bool, otherwise status, do, found string, args ...any) {
	if holds {
		otherwise = ok
	}
	e.tell(check, otherwise, do, found, args...)
}

func doctor(ctx context.Context, s *session) error {
	if s.repartition.partitioner == cameFrom {
		return &usageError{fmt.Errorf("--partitioner %s: only redrive accepts it; use murmur2, crc32 or fnv1a", cameFrom)}
	}
	e := &exam{session: s, cut: func() error { return context.Cause(ctx) }}
	if err := e.brokers(ctx); err != nil {
		return err
	}
	partitions := e.topics(ctx)
	if partitions > 0 && int(e.partition) >= partitions {
		return &usageError{fmt.Errorf("--partition %d: the topic has only partitions 0 to %d", e.partition, partitions-1)}
	}
	e.partitioner(ctx)
	e.outputTopics(ctx)
	e.access(ctx)
	e.prefixOwner(ctx, partitions)
	e.snapshotLog(ctx, partitions)
	e.hangingTransactions(ctx)
	if err := e.cut(); err != nil {
		return fmt.Errorf("not everything was checked: %w", err)
	}
	if e.failed {
		return errWrong
	}
	return nil
}

// checkBrokers checks that the brokers support generation fencing (KIP-447), and checks their
// transaction settings.
func (e *exam) brokers(ctx context.Context) error {
	versions, err := e.adm.ApiVersions(ctx)
	if err != nil {
		return fmt.Errorf("fetching the brokers' API versions: %w", err)
	}
	for _, b := range versions.Sorted() {
		name := fmt.Sprintf("broker %d", b.NodeID)
		if b.Err != nil {
			e.tell(name, warn, "Check that the broker is running", "ApiVersions request failed: %v", b.Err)
			continue
		}
		commit, _ := b.KeyMaxVersion(28) // TxnOffsetCommit
		fetch, _ := b.KeyMaxVersion(9)   // OffsetFetch
		e.judge(name, commit >= 3 && fetch >= 7, fail, "Apache Kafka 2.5 or newer is required: older coordinators do not check the generation in a transaction",
			"%s, TxnOffsetCommit up to version %d, OffsetFetch up to %d", b.VersionGuess(), commit, fetch)
	}
	if v, err := wire.TransactionVersion(ctx, e.cl); err != nil {
		e.tell("transaction.version", warn, "Run doctor again", "cannot check: %v", err)
	} else {
		e.judge("transaction.version", v >= 2, warn, "With version 2 the brokers reject late transactional requests, which the library must otherwise work around. On Kafka 4.0 or newer, enable it with kafka-features.sh upgrade", "%d", v)
	}
	e.maxTimeout(ctx)
	return nil
}

func (e *exam) maxTimeout(ctx context.Context) {
	const name = "transaction.max.timeout.ms"
	least, err := wire.MaxTransactionTimeout(ctx, e.cl)
	switch {
	case least > 0:
		e.judge(name, e.transactionTimeout <= least, fail, "Lower TransactionTimeout, or raise transaction.max.timeout.ms on the brokers", "%v, and the service asks for %v", least, e.transactionTimeout)
	case err != nil:
		e.tell(name, warn, "Allow DescribeConfigs on the cluster, or check that the value is at least "+e.transactionTimeout.String(), "cannot check: %v", err)
	default:
		e.tell(name, warn, "Check that the value is at least "+e.transactionTimeout.String(), "not reported by the brokers")
	}
}

// checkTopics checks the input and snapshot topics. It returns the partition count of the snapshot
// topic, or else of the input, or 0 if neither can be described.
func (e *exam) topics(ctx context.Context) int {
	input, inputErr := e.topic(ctx, e.input)
	if inputErr != nil {
		e.tell("input topic", fail, "Create it, or allow Describe on it", "%v", inputErr)
	}
	state, err := e.topic(ctx, e.snapshots)
	if err != nil {
		e.tell("snapshot topic", fail, "Create it with as many partitions as the input and cleanup.policy=compact, or let the service do so (CreateSnapshotTopic); or allow Describe on it", "%v", err)
		return len(input.Partitions)
	}
	if inputErr == nil {
		i, n := len(input.Partitions), len(state.Partitions)
		do := fmt.Sprintf("If partitions were added to %s, move the state with fencectl repartition (try --dry-run first). "+
			"Do not add partitions to %s yourself: keys would restart with empty state. If there is no state yet, use a snapshot topic with %d partitions", e.input, e.snapshots, i)
		if i < n {
			do = fmt.Sprintf("Use a snapshot topic with %d partitions", i)
		}
		e.judge("partitions", i == n, fail, "The input and snapshot topics must be co-partitioned. "+do, "%s has %d, %s has %d", e.input, i, e.snapshots, n)
		e.held(ctx)
	}
	replicas := state.Partitions.NumReplicas()
	e.judge("replication", replicas >= 3, warn, "Three replicas survive the loss of one broker while another is being restarted", "%s has %d replicas", e.snapshots, replicas)
	e.configs(ctx, replicas)
	return len(state.Partitions)
}

// checkUnfinishedRepartition fails if fencectl repartition still holds any partition.
func (e *exam) held(ctx context.Context) {
	committed, err := e.adm.FetchOffsetsForTopics(ctx, e.group, e.input)
	if err != nil {
		return // the group does not exist, or checkGroupACLs reports the error
	}
	n := 0
	committed.Each(func(o kadm.OffsetResponse) {
		if _, held := format.HeldFrom(o.Metadata); held {
			n++
		}
	})
	if n > 0 {
		e.tell("repartition", fail, "Run fencectl repartition again to resume it", "%d partitions are held by an unfinished repartition", n)
	}
}

func (e *exam) configs(ctx context.Context, replicas int) {
	settings, err := e.topicSettings(ctx, e.snapshots)
	if err != nil {
		e.tell("snapshot topic's settings", warn, "Allow DescribeConfigs on "+e.snapshots+"; its cleanup.policy must be compact", "cannot check: %v", err)
		return
	}
	_, brokers, err := wire.Describe(ctx, e.cl, e.snapshots, 0)
	if err != nil {
		e.tell("snapshot topic's settings", warn, "Run doctor again", "cannot check: %v", err)
		return
	}
	cluster := kafkatool.Of(e.cl, brokers)
	alter := func(setting string) string {
		return cluster.Settings() + ": " + cluster.Command("configs", "--alter", "--entity-type", "topics", "--entity-name", e.snapshots, "--add-config", setting)
	}
	e.judge("cleanup.policy", settings["cleanup.policy"] == "compact", fail, "With delete, the state of keys that do not change is lost"+alter("cleanup.policy=compact"), "%s", settings["cleanup.policy"])
	insync, _ := strconv.Atoi(settings["min.insync.replicas"])
	more := "With 1, an acknowledged snapshot can be lost with one disk"
	if replicas >= 3 {
		more += alter("min.insync.replicas=2")
	} else { // a minimum of 2 blocks writes with one replica, or with two when a broker is down
		more += ": set 2 when the topic has three replicas, not before, or writes could be rejected"
	}
	e.judge("min.insync.replicas", insync >= 2, warn, more, "%s", settings["min.insync.replicas"])
	unclean := settings["unclean.leader.election.enable"]
	e.judge("unclean.leader.election.enable", unclean != "true", warn, "A replica that lacks acknowledged snapshots may become leader"+alter("unclean.leader.election.enable=false"), "%s", orDash(unclean))
	e.tell("max.message.bytes", ok, "", "%s: larger snapshots are rejected", orDash(settings["max.message.bytes"]))
}

// checkPrefix warns about transactional IDs that have the service's prefix but are not the
// service's.
func (e *exam) prefixOwner(ctx context.Context, partitions int) {
	known, err := e.ofPrefix(ctx)
	if err != nil {
		e.tell("prefix", warn, "Allow Describe on TransactionalId "+e.prefix+"-*", "cannot check for other users of the prefix: %v", err)
		return
	}
	var strangers []string
	own := 0
	for _, d := range known.Sorted() {
		if at, ok := format.ParseTransactionalID(e.prefix, d.TxnID); ok && (partitions == 0 || int(at) < partitions) {
			own++
		} else {
			strangers = append(strangers, d.TxnID)
		}
	}
	e.judge("prefix", len(strangers) == 0, warn, "The other IDs may belong to another service: give each service its own prefix", "%d transactional IDs of the service, others that begin with %s-: %d %s",
		own, e.prefix, len(strangers), strings.Join(strangers, " "))
}

// checkSnapshotsReadable reports conditions that would stall recovery, such as open or hanging
// transactions.
func (e *exam) snapshotLog(ctx context.Context, partitions int) {
	if partitions == 0 {
		return
	}
	sound := fmt.Sprintf("all %d partitions can be read to their ends", partitions)
	var only []int32
	if e.partition >= 0 {
		sound, only = fmt.Sprintf("partition %d can be read to its end", e.partition), []int32{e.partition}
	}
	diagnoses, err := persistence.Diagnose(ctx, e.cl, e.snapshots, only...)
	if err != nil {
		e.tell("snapshots", warn, "Run doctor again", "cannot check readability: %v", err)
		return
	}
	readable := 0
	for _, d := range diagnoses {
		name := fmt.Sprintf("snapshots, partition %d", d.Partition)
		switch d.Condition {
		case persistence.Readable:
			readable++
		case persistence.TransactionOpen, persistence.ConditionUnknown:
			e.tell(name, warn, "", "%v", d)
		default:
			e.tell(name, fail, "", "%v", d)
		}
	}
	if readable == len(diagnoses) {
		e.tell("snapshots", ok, "", "%s", sound)
	}
}
