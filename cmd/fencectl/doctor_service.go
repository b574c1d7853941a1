package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file has doctor's checks of a service, in the order in which checkService runs them. checkJob uses most of them too.

func (e *checker) checkService(ctx context.Context, survey *cluster.Survey) error {
	all := slices.Concat(e.inputs(), e.outputTopics(), []string{e.snapshots})
	available, err := e.checkAvailability(ctx, survey, requirements{topics: all, services: []*settings{e.settings}})
	if !available {
		return err
	}

	if err := e.checkBrokers(ctx, survey); err != nil {
		return err
	}
	partitions := e.checkTopics(ctx)
	if partitions > 0 && int(e.partition) >= partitions {
		return &cli.UsageError{Err: fmt.Errorf("--partition %d: the topic has only partitions 0 to %d", e.partition, partitions-1)}
	}
	e.checkPartitioner(ctx)
	e.checkSplitKeys(ctx)
	e.checkInputReplication(ctx)
	e.checkOutputTopics(ctx)
	e.checkACLs(ctx)
	e.checkPrefix(ctx, partitions)
	e.checkSnapshotsReadable(ctx, partitions)
	if !e.checkOwnTransactions(ctx) {
		e.checkOutputsReadable(ctx)
		e.checkOffsetsStable(ctx)
	}

	if e.probe {
		return e.reportProbeError(e.checkFence(ctx))
	}
	return nil
}

// checkTopics checks the input and snapshot topics. It returns the partition count of the snapshot
// topic, or else of the input, or 0 if neither can be described.
func (e *checker) checkTopics(ctx context.Context) int {
	input, inputErr := e.client.Topic(ctx, e.input)
	if inputErr != nil {
		e.report("input topic", statusFail, "Create it, or allow Describe on it", "%v", inputErr)
	}
	for _, name := range e.otherInputs {
		if other, err := e.client.Topic(ctx, name); err != nil {
			e.report("input topic", statusFail, "Create it, or allow Describe on it", "%v", err)
		} else if inputErr == nil {
			e.expect("partitions", len(other.Partitions) == len(input.Partitions), statusFail, "All inputs must have the same number of partitions",
				"%s has %d, %s has %d", e.input, len(input.Partitions), name, len(other.Partitions))
		}
	}
	snapshots, err := e.client.Topic(ctx, e.snapshots)
	if err != nil {
		e.report("snapshot topic", statusFail, "Create it with as many partitions as the input and cleanup.policy=compact, or let the service do so (CreateSnapshotTopic); or allow Describe on it", "%v", err)
		return len(input.Partitions)
	}
	if inputErr == nil {
		inputCount, snapshotCount := len(input.Partitions), len(snapshots.Partitions)
		remedy := fmt.Sprintf("If partitions were added to %s, move the state with fencectl repartition (try --dry-run first). "+
			"Do not add partitions to %s yourself: keys would restart with empty state. If there is no state yet, use a snapshot topic with %d partitions", e.input, e.snapshots, inputCount)
		if inputCount < snapshotCount {
			remedy = fmt.Sprintf("Use a snapshot topic with %d partitions", inputCount)
		}
		e.expect("partitions", inputCount == snapshotCount, statusFail, "The input and snapshot topics must be co-partitioned. "+remedy, "%s has %d, %s has %d", e.input, inputCount, e.snapshots, snapshotCount)
		e.checkLocks(ctx)
	}
	e.checkSnapshotConfig(ctx, snapshots.Partitions.NumReplicas())
	return len(snapshots.Partitions)
}

// checkLocks fails if fencectl repartition or copy-state still locks any partition.
func (e *checker) checkLocks(ctx context.Context) {
	committed, err := e.client.Admin.FetchOffsetsForTopics(ctx, e.group, e.input)
	if err != nil {
		e.reportOffsetLookup("repartition", err)
		return
	}
	var moving, copying int
	committed.Each(func(o kadm.OffsetResponse) {
		if _, locked := format.ParseRepartitionLock(o.Metadata); locked {
			moving++
		}
		if meta, _ := format.ParseMetadata(o.Metadata); meta.IsCopyLock() {
			copying++
		}
	})
	if copying > 0 {
		e.report("copy-state", statusFail, "Run fencectl copy-state again to resume it", "%d partitions are held by an unfinished copy", copying)
	}
	if moving > 0 {
		e.report("repartition", statusFail, "Run fencectl repartition again to resume it", "%d partitions are held by an unfinished repartition", moving)
	}
}

func (e *checker) checkSnapshotConfig(ctx context.Context, replicas int) {
	e.expect("replication", replicas >= 3, statusWarn, "Three replicas survive the loss of one broker while another is being restarted", "%s has %d replicas", e.snapshots, replicas)
	settings, err := e.client.TopicConfig(ctx, e.snapshots)
	if err != nil {
		e.report("snapshot topic's settings", statusWarn, "Allow DescribeConfigs on "+e.snapshots+"; its cleanup.policy must be compact", "cannot check: %v", err)
		return
	}
	_, brokers, err := wire.Describe(ctx, e.client.Kafka, e.snapshots, 0)
	if err != nil {
		e.report("snapshot topic's settings", statusWarn, "Run doctor again", "cannot check: %v", err)
		return
	}
	alter := func(setting string) string {
		return alterCommand(kafkaopts.NewCluster(e.client.Kafka, brokers), e.snapshots, setting)
	}
	e.expect("cleanup.policy", settings["cleanup.policy"] == "compact", statusFail, "With delete, the state of keys that do not change is lost"+alter("cleanup.policy=compact"), "%s", settings["cleanup.policy"])
	insync, _ := strconv.Atoi(settings["min.insync.replicas"])
	remedy := "With 1, an acknowledged snapshot can be lost with one disk"
	if replicas >= 3 {
		remedy += alter("min.insync.replicas=2")
	} else { // a minimum of 2 blocks writes with one replica, or with two when a broker is down
		remedy += ": set 2 when the topic has three replicas, not before, or writes could be rejected"
	}
	e.expect("min.insync.replicas", insync >= 2, statusWarn, remedy, "%s", settings["min.insync.replicas"])
	e.checkSpareReplica(e.snapshots, replicas, settings)
	if bytes, _ := strconv.ParseInt(settings["segment.bytes"], 10, 64); bytes > newtopic.SegmentBytes {
		if ms, _ := strconv.ParseInt(settings["segment.ms"], 10, 64); ms > newtopic.SegmentMillis {
			e.report("segments", statusWarn, "The newest segment is never compacted, so large ones slow every restore"+alter(fmt.Sprint("segment.ms=", newtopic.SegmentMillis)), "segment.bytes %d, segment.ms %d", bytes, ms)
		}
	}
	unclean := settings["unclean.leader.election.enable"]
	e.expect("unclean.leader.election.enable", unclean != "true", statusWarn, "A replica that lacks acknowledged snapshots may become leader"+alter("unclean.leader.election.enable=false"), "%s", orDash(unclean))
	if retention, ok := newtopic.ParseTombstoneRetention(settings["delete.retention.ms"]); ok {
		least := newtopic.MinTombstoneRetention.Milliseconds()
		e.expect("delete.retention.ms", retention.Milliseconds() >= least, statusWarn, "Local copies and views that were stopped for half of that time may have to be restored in full. Keep tombstones for at least 7 days"+
			alter(fmt.Sprint("delete.retention.ms=", least)), "%s", settings["delete.retention.ms"])
	}
	e.report("max.message.bytes", statusOK, "", "%s: larger snapshots are rejected", orDash(settings["max.message.bytes"]))
}

// alterCommand returns the end of a remedy: the command that changes a topic's setting.
func alterCommand(tool kafkaopts.Cluster, topic, setting string) string {
	return tool.Settings() + ": " + tool.Command("configs", "--alter", "--entity-type", "topics", "--entity-name", topic, "--add-config", setting)
}

// checkPartitioner checks the keys of each input's latest records against --partitioner, as a
// running service does.
func (e *checker) checkPartitioner(ctx context.Context) {
	const check = "partitioner"
	primary, err := e.client.Topic(ctx, e.input)
	n := len(primary.Partitions)
	if err != nil || n < 2 {
		return // checkTopics reports the error, and one partition fits any partitioner
	}

	name := cmp.Or(e.partitioner, partitioner.Default)
	inputs := e.allInputs(ctx)
	assumed := func(key []byte, n int) int { return int(partitioner.ByName[name](key, n)) }
	monitor := placement.NewMonitor(placement.Config{
		Assumed:    assumed,
		Inputs:     inputs,
		Partitions: func() int { return n },
		Log:        slog.New(slog.DiscardHandler),
	})

	sampled, misplaced := 0, 0
	for _, input := range inputs {
		partitions, err := e.newestKeys(ctx, input)
		if err != nil {
			e.report(check, statusWarn, "Check that "+input+" exists and that Read is allowed on it", "cannot check: %v", err)
			return
		}
		if len(partitions) != n && slices.Contains(e.otherInputs, input) {
			return // checkTopics reports the different partition counts
		}

		for id, keys := range partitions {
			delete(keys, "")
			for key := range keys {
				monitor.ObserveRecords([]*kgo.Record{{Topic: input, Partition: int32(id), Key: []byte(key)}})
				sampled++
				if assumed([]byte(key), n) != id {
					misplaced++
				}
			}
		}
	}

	switch err := monitor.Mismatch(); {
	case errors.Is(err, placement.ErrNotCopartitioned):
		e.report(check, statusFail, "", "assuming %s: %v", name, err)
	case err != nil:
		e.report(check, statusWarn, "If the service has that option, pass --partitioner. This does not apply to a flow with Spec.Key", "assuming %s: %v", name, err)
	case misplaced > 0:
		e.report(check, statusOK, "", "%d of %d sampled keys do not fit %s: too few to tell why, or written before partitions were added", misplaced, sampled, name)
	default:
		e.report(check, statusOK, "", "%d sampled keys, and none contradicts %s", sampled, name)
	}
}

// newestKeys returns the keys of a topic's latest records, indexed by partition.
func (e *checker) newestKeys(ctx context.Context, topic string) ([]map[string]bool, error) {
	t, err := e.client.Topic(ctx, topic)
	if err != nil {
		return nil, err
	}
	return placement.NewTail(e.client.Kafka, wire.Topic{Name: topic, ID: t.ID}, len(t.Partitions)).Read(ctx)
}

// allInputs returns --input and the other input topics named in its commit metadata.
func (e *checker) allInputs(ctx context.Context) []string {
	inputs := e.inputs()
	committed, err := e.client.Admin.FetchOffsetsForTopics(ctx, e.group, e.input)
	e.reportOffsetLookup("partitioner", err)
	committed.Each(func(o kadm.OffsetResponse) {
		meta, _ := format.ParseMetadata(o.Metadata)
		for _, name := range append(meta.Secondary, meta.Primary) {
			if name != "" && !slices.Contains(inputs, name) {
				inputs = append(inputs, name)
			}
		}
	})
	return inputs
}

// checkInputReplication checks the replication of the inputs. checkTopics reports those that cannot be described,
// and checkOutputTopics covers those that are also outputs.
func (e *checker) checkInputReplication(ctx context.Context) {
	for _, name := range e.inputs() {
		if t, err := e.client.Topic(ctx, name); err == nil && !slices.Contains(e.outputTopics(), name) {
			e.checkReplication(ctx, t, "Events can be lost with one broker: the topic needs three replicas, and only then a min.insync.replicas of 2")
		}
	}
}

// checkReplication checks that an input or output topic survives the loss of a broker. It returns the topic's
// settings, or nil if they cannot be read.
func (e *checker) checkReplication(ctx context.Context, t kadm.TopicDetail, remedy string) map[string]string {
	check := "topic " + t.Topic
	settings, err := e.client.TopicConfig(ctx, t.Topic)
	if err != nil {
		e.report(check, statusWarn, "Allow DescribeConfigs on it, to have its settings checked", "%d partitions; cannot check its configuration: %v", len(t.Partitions), err)
		return nil
	}
	replicas := t.Partitions.NumReplicas()
	e.expect(check, replicas >= 3 && settings["min.insync.replicas"] != "1", statusWarn, remedy,
		"%d partitions, %d replicas, min.insync.replicas %s", len(t.Partitions), replicas, orDash(settings["min.insync.replicas"]))
	e.checkSpareReplica(t.Topic, replicas, settings)
	if settings["unclean.leader.election.enable"] == "true" {
		e.report(check, statusWarn, "Set it to false, or a replica that lacks acknowledged records may become leader", "unclean.leader.election.enable is true")
	}
	return settings
}

// checkSpareReplica warns if a topic needs all its replicas, or more, to accept a write.
func (e *checker) checkSpareReplica(topic string, replicas int, settings map[string]string) {
	if insync, _ := strconv.Atoi(settings["min.insync.replicas"]); insync > 1 && insync >= replicas {
		e.report("availability of topic "+topic, statusWarn, "Writes can be rejected, at the latest while one broker restarts: keep min.insync.replicas below the number of replicas",
			"%d replicas, min.insync.replicas %d", replicas, insync)
	}
}

// outputTopics returns the service's output topics, including its dead-letter topic.
func (e *checker) outputTopics() []string {
	if e.deadLetters == "" || slices.Contains(e.outputs, e.deadLetters) {
		return e.outputs
	}
	return append(slices.Clip(e.outputs), e.deadLetters)
}

// checkOutputTopics checks that the output topics exist and are replicated. The service itself would
// notice a missing one only on its first write to it.
func (e *checker) checkOutputTopics(ctx context.Context) {
	for _, topic := range e.outputTopics() {
		t, err := e.client.Topic(ctx, topic)
		if err != nil {
			e.report("topic "+topic, statusFail, "Create it, or allow Describe on it", "%v", err)
			continue
		}
		settings := e.checkReplication(ctx, t, "Three replicas with min.insync.replicas=2 survive the loss of one broker while another is being restarted")
		if settings != nil && topic == e.deadLetters {
			e.checkDeadLetterConfig(ctx, settings)
		}
	}
}

func (e *checker) checkDeadLetterConfig(ctx context.Context, settings map[string]string) {
	policy := settings["cleanup.policy"]
	e.expect("dead letters' cleanup.policy", !strings.Contains(policy, "compact"), statusFail, "A compacted topic keeps only the latest dead letter of each key and rejects records without a key: set cleanup.policy=delete", "%s", policy)
	if ms, err := strconv.ParseInt(settings["retention.ms"], 10, 64); err == nil && ms >= 0 {
		retention := time.Duration(ms) * time.Millisecond
		e.expect("dead letters' retention.ms", retention >= 7*24*time.Hour, statusWarn, "Retain them for at least 7 days, to leave time for a redrive", "dead letters are deleted after %v", retention)
	}
	inputLimit := 0 // the largest of the inputs' limits
	for _, name := range e.inputs() {
		input, err := e.client.TopicConfig(ctx, name)
		if err != nil {
			e.report("dead letters' max.message.bytes", statusWarn, "Allow DescribeConfigs on "+name+", or check that the limit is at least the input's", "cannot check: %v", err)
			return
		}
		n, _ := strconv.Atoi(input["max.message.bytes"])
		inputLimit = max(inputLimit, n)
	}
	limit, _ := strconv.Atoi(settings["max.message.bytes"])
	e.expect("dead letters' max.message.bytes", limit >= inputLimit, statusWarn, "An oversized dead letter only references its input record, which retention may delete: use at least the input's limit", "%d, and the input has %d", limit, inputLimit)
}

type operations []kmsg.ACLOperation

// missing returns the names of the operations that are not in authorized, which is Kafka's bit set
// indexed by ACL operation.
func (ops operations) missing(authorized int32) (names []string) {
	for _, op := range ops {
		if authorized&(1<<uint(op)) == 0 {
			names = append(names, op.String())
		}
	}
	return names
}

func (ops operations) String() string { return strings.Join(ops.missing(0), ", ") }

func (e *checker) checkACLs(ctx context.Context) {
	if !e.checkAuthorizer(ctx) {
		return
	}
	read, write, describe := kmsg.ACLOperationRead, kmsg.ACLOperationWrite, kmsg.ACLOperationDescribe
	for _, input := range e.inputs() {
		e.checkTopicACLs(ctx, input, operations{read, describe})
	}
	e.checkTopicACLs(ctx, e.snapshots, operations{read, write, describe, kmsg.ACLOperationDescribeConfigs})
	for _, output := range e.outputTopics() {
		e.checkTopicACLs(ctx, output, operations{write, describe})
	}
	e.checkRecommendedACLs(ctx)
	e.checkGroupACLs(ctx)
	e.checkTransactionalIDACLs(ctx)
}

// checkAuthorizer reports whether the cluster may enforce ACLs, and prints a finding if it does not.
func (e *checker) checkAuthorizer(ctx context.Context) bool {
	acls := kmsg.NewPtrDescribeACLsRequest()
	acls.ResourceType, acls.ResourcePatternType, acls.Operation, acls.PermissionType = kmsg.ACLResourceTypeAny, kmsg.ACLResourcePatternTypeAny, kmsg.ACLOperationAny, kmsg.ACLPermissionTypeAny
	if resp, err := acls.RequestWith(ctx, e.client.Kafka); err == nil && errors.Is(kerr.ErrorForCode(resp.ErrorCode), kerr.SecurityDisabled) {
		e.report("ACLs", statusOK, "", "the cluster has no authorizer: everything is allowed")
		return false
	}
	return true
}

// reportACLs compares the required operations on a resource with the authorized ones. Brokers send
// math.MinInt32 when they omit the bit set.
func (e *checker) reportACLs(resource string, required operations, authorized int32, err error) {
	missing := required.missing(authorized)
	switch {
	case errors.Is(err, kerr.TopicAuthorizationFailed), errors.Is(err, kerr.GroupAuthorizationFailed):
		e.report("ACLs of "+resource, statusFail, fmt.Sprintf("Allow %v", required), "%v", err)
	case err != nil:
		e.report("ACLs of "+resource, statusWarn, fmt.Sprintf("Check that %v are allowed", required), "cannot check: %v", err)
	case authorized == math.MinInt32:
		e.report("ACLs of "+resource, statusWarn, fmt.Sprintf("Check that %v are allowed", required), "the broker does not report authorized operations")
	default:
		e.expect("ACLs of "+resource, len(missing) == 0, statusFail, "Grant the missing ACLs", "needed: %v; missing: %s", required, orDash(strings.Join(missing, ", ")))
	}
}

func (e *checker) checkTopicACLs(ctx context.Context, topic string, required operations) {
	authorized, err := e.authorizedOperations(ctx, topic)
	e.reportACLs("topic "+topic, required, authorized, err)
}

// checkRecommendedACLs warns of topics in which the service could not detect a lost transaction marker.
func (e *checker) checkRecommendedACLs(ctx context.Context) {
	var unreadable []string
	for _, output := range e.outputTopics() {
		if deniesRead(e.authorizedOperations(ctx, output)) {
			unreadable = append(unreadable, output)
		}
	}
	if deniesRead(e.authorizedOperations(ctx, diagnose.OffsetsTopic)) {
		unreadable = append(unreadable, diagnose.OffsetsTopic)
	}
	if unreadable != nil {
		e.report("recommended ACLs", statusWarn, "Allow READ, or a lost transaction marker goes undetected, and an outage can lose or duplicate outputs", "READ is missing on %s", strings.Join(unreadable, ", "))
	}
}

// deniesRead reports whether a result of authorizedOperations proves that Read is not allowed.
func deniesRead(authorized int32, err error) bool {
	if err != nil {
		return errors.Is(err, kerr.TopicAuthorizationFailed)
	}
	return authorized != math.MinInt32 && len(operations{kmsg.ACLOperationRead}.missing(authorized)) > 0
}

// authorizedOperations returns the bit set of the operations that are allowed on a topic.
func (e *checker) authorizedOperations(ctx context.Context, topic string) (int32, error) {
	r := wire.MetadataRequest(topic)
	r.IncludeTopicAuthorizedOperations = true
	resp, err := r.RequestWith(ctx, e.client.Kafka)
	authorized := int32(math.MinInt32)
	if err == nil {
		err = errMissingFromResponse
		for _, t := range resp.Topics {
			authorized, err = t.AuthorizedOperations, kerr.ErrorForCode(t.ErrorCode)
		}
	}
	return authorized, err
}

// checkGroupACLs sends a heartbeat for a nonexistent member, which requires Read on the group and
// has no effect. DescribeGroups is not enough, because newer brokers report authorized operations
// only for existing groups.
func (e *checker) checkGroupACLs(ctx context.Context) {
	check := "ACLs of group " + e.group
	r := kmsg.NewPtrHeartbeatRequest()
	r.Group, r.MemberID, r.Generation = e.group, "fencectl", 1
	resp, err := r.RequestWith(ctx, e.client.Kafka)
	if err == nil {
		err = kerr.ErrorForCode(resp.ErrorCode)
	}
	switch {
	case errors.Is(err, kerr.GroupAuthorizationFailed):
		e.report(check, statusFail, "Allow READ", "%v", err)
	case err == nil, errors.Is(err, kerr.UnknownMemberID), errors.Is(err, kerr.GroupIDNotFound), errors.Is(err, kerr.IllegalGeneration), errors.Is(err, kerr.InconsistentGroupProtocol):
		e.report(check, statusOK, "", "READ is allowed")
	default:
		e.report(check, statusWarn, "Check that READ is allowed", "cannot check: %v", err)
	}
}

// checkTransactionalIDACLs checks Describe on one of the service's transactional IDs. Write is not
// checked, because InitProducerID would fence the running service.
func (e *checker) checkTransactionalIDACLs(ctx context.Context) {
	id := e.prefix + "-snapshot-0"
	check := "ACLs of TransactionalId " + e.prefix + "-snapshot-*"
	r := kmsg.NewPtrDescribeTransactionsRequest()
	r.TransactionalIDs = []string{id}
	resp, err := r.RequestWith(ctx, e.client.Kafka)
	if err == nil {
		err = errMissingFromResponse
		for _, t := range resp.TransactionStates {
			err = kerr.ErrorForCode(t.ErrorCode)
		}
	}
	switch {
	case err == nil, errors.Is(err, kerr.TransactionalIDNotFound):
		e.report(check, statusOK, "", "Describe is allowed on %s; Write is needed too, which only --probe checks", id)
	case errors.Is(err, kerr.TransactionalIDAuthorizationFailed):
		e.report(check, statusFail, "Allow Write and Describe", "%v", err)
	default:
		e.report(check, statusWarn, "Check that Write and Describe are allowed", "cannot check: %v", err)
	}
}

var errMissingFromResponse = errors.New("missing from the broker's response")

// checkPrefix warns about transactional IDs that have the service's prefix but are not the
// service's. It ignores those of siblings, which are the prefixes of a job's steps.
func (e *checker) checkPrefix(ctx context.Context, partitions int, siblings ...string) {
	known, err := e.describeByPrefix(ctx)
	if err != nil {
		e.report("prefix", statusWarn, "Allow Describe on TransactionalId "+e.prefix+"-*", "cannot check for other users of the prefix: %v", err)
		return
	}
	var foreign []string
	own := 0
	for _, d := range known.Sorted() {
		isProbeOf := func(prefix string) bool { return d.TxnID == format.ProbeTransactionalID(prefix) }
		if isProbeOf(e.prefix) || slices.ContainsFunc(siblings, isProbeOf) {
			continue
		}

		if partition, ok := format.ParseTransactionalID(e.prefix, d.TxnID); ok && (partitions == 0 || int(partition) < partitions) {
			own++
		} else if !slices.ContainsFunc(siblings, func(prefix string) bool {
			_, ok := format.ParseTransactionalID(prefix, d.TxnID)
			return ok && prefix != e.prefix
		}) {
			foreign = append(foreign, d.TxnID)
		}
	}
	e.expect("prefix", len(foreign) == 0, statusWarn, "The other IDs may belong to another service: give each service its own prefix", "%d transactional IDs of the service, others that begin with %s-: %d %s",
		own, e.prefix, len(foreign), strings.Join(foreign, " "))
}

// checkSnapshotsReadable reports conditions that would stall recovery, such as open or hanging
// transactions.
func (e *checker) checkSnapshotsReadable(ctx context.Context, partitions int) {
	if partitions == 0 {
		return
	}
	okMessage := fmt.Sprintf("all %d partitions can be read to their ends", partitions)
	var selected []int32
	if e.partition >= 0 {
		okMessage, selected = fmt.Sprintf("partition %d can be read to its end", e.partition), []int32{e.partition}
	}
	diagnoses, err := diagnose.Topic(ctx, e.client.Kafka, e.snapshots, selected...)
	if err != nil {
		e.report("snapshots", statusWarn, "Run doctor again", "cannot check readability: %v", err)
		return
	}
	readable := 0
	for _, d := range diagnoses {
		name := fmt.Sprintf("snapshots, partition %d", d.Partition)
		switch d.Condition {
		case diagnose.Readable:
			readable++
		case diagnose.TransactionOpen, diagnose.ConditionUnknown:
			e.report(name, statusWarn, "", "%v", d)
		default:
			e.report(name, statusFail, "", "%v", d)
		}
	}
	if readable == len(diagnoses) {
		e.report("snapshots", statusOK, "", "%s", okMessage)
	}
}

// checkOwnTransactions searches the given topics, or else all, for the service's hanging transactions. If there are any,
// skip checkOutputsReadable and checkOffsetsStable, which would report their open records with the wrong remedy.
func (e *checker) checkOwnTransactions(ctx context.Context, topics ...string) (hanging bool) {
	const check = "transactions"
	found, err := e.findHanging(ctx, topics...)
	for _, t := range found {
		e.report(check, statusFail, e.transactionFinder().Remedy(), "%v", t)
	}
	if err != nil {
		e.report(check, statusWarn, "Run doctor again when all brokers are up", "%v", err)
	}
	return len(found) > 0
}

// checkOutputsReadable checks whether another producer's transaction blocks the output topics.
func (e *checker) checkOutputsReadable(ctx context.Context) {
	const check = "transactions"
	for _, topic := range e.outputTopics() {
		diagnoses, err := diagnose.Topic(ctx, e.client.Kafka, topic)
		if err != nil && !errors.Is(err, kerr.UnknownTopicOrPartition) && !errors.Is(err, kerr.TopicAuthorizationFailed) { // checkOutputTopics reports those
			e.report(check, statusWarn, "Run doctor again", "cannot check: %v", err)
		}
		for _, d := range diagnoses {
			if d.Condition == diagnose.TransactionHanging {
				e.report(check, statusFail, "", "partition %d of %s: %v", d.Partition, topic, d)
			} else if d.Condition != diagnose.Readable && len(d.Notes) > 0 {
				e.report(check, statusWarn, "", "partition %d of %s: %v", d.Partition, topic, d)
			}
		}
	}
}

// checkOffsetsStable checks whether another producer's transaction blocks the group's offsets.
func (e *checker) checkOffsetsStable(ctx context.Context) {
	stuck, err := e.stuckOffsets(ctx)
	e.reportOffsetLookup("offsets", err)
	if len(stuck) > 0 {
		cause := e.transactionFinder().ExplainPending(ctx, e.group)
		e.report("offsets", statusFail, "", "partitions %v of %s have no stable offset: %v", stuck, e.input, cause)
	}
}

// pendingLimit is how long doctor waits for a pending offset to become stable or to change.
const pendingLimit = 3 * time.Second

// stuckOffsets lists the input partitions whose offset stays pending and unchanged. It needs no
// permission on __consumer_offsets.
func (e *checker) stuckOffsets(ctx context.Context) (stuck []int32, err error) {
	input, err := e.client.Topic(ctx, e.input)
	if err != nil {
		return nil, nil // checkTopics reports the error
	}
	offsets := wire.NewCommittedOffsets(e.client.Kafka, e.group, wire.Topic{Name: e.input, ID: input.ID})
	results, errs := make([]bool, len(input.Partitions)), make([]error, len(input.Partitions))
	var lookups sync.WaitGroup
	for id := range results {
		lookups.Go(func() { results[id], errs[id] = isStuck(ctx, offsets, int32(id)) })
	}
	lookups.Wait()
	for id, found := range results {
		if found {
			stuck = append(stuck, int32(id))
		}
	}
	return stuck, cmp.Or(errs...)
}

func isStuck(ctx context.Context, offsets wire.CommittedOffsets, partition int32) (bool, error) {
	first, err := offsets.Latest(ctx, partition)
	if err != nil {
		return false, err
	}
	for began := time.Now(); time.Since(began) < pendingLimit; time.Sleep(100 * time.Millisecond) {
		if _, err := offsets.Get(ctx, partition); !errors.Is(err, kerr.UnstableOffsetCommit) {
			return false, err
		}
		if latest, err := offsets.Latest(ctx, partition); err != nil || latest != first {
			return false, err
		}
	}
	return true, nil
}
