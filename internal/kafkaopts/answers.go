package kafkaopts

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Treatment is what becomes of an option of kgo that is given to Kafka.
type Treatment int

const (
	Honoured   Treatment = iota // by every client that it is about
	Overridden                  // accepted, and changes nothing
	Refused                     // by New
)

// Policy is the answer to one option.
type Policy struct {
	Name      string
	Treatment Treatment
	// why: what of the option is different than in kgo; why overriding it does no harm; or
	// why it is refused, and what to use in its place.
	Why string
	// allowed is the value with which a refused option does no harm; nil: the zero one.
	allowed any
}

// Reasons that several options share.
const (
	onlyMember  = "it is about the group's member alone"
	atOnce      = "a write goes at once, and a transaction as a whole"
	bounded     = "TransactionTimeout bounds how long a write is tried"
	onlyCommits = "only this library commits the group's offsets; leave auto-commit options out"
	shares      = "a share group does not give a partition to one owner; use ConsumerGroup"
)

// Policies has the answer to every option that kgo has, in kgo's order.
var Policies = []Policy{
	{Name: "ClientID"},
	{Name: "SoftwareNameAndVersion"},
	{Name: "WithLogger"},
	{Name: "WithContext", Why: "its values are every client's; when it ends, Run ends as with its own context, and the clients live on until Close"},
	{Name: "RequestTimeoutOverhead"},
	{Name: "ConnIdleTimeout"},
	{Name: "Dialer"},
	{Name: "DialTimeout"},
	{Name: "DialTLSConfig"},
	{Name: "DialTLS"},
	{Name: "SeedBrokers"},
	{Name: "MaxVersions", Why: "what leaves out the fence is refused; the producers' transactions are capped by the cluster's transaction.version, too"},
	{Name: "MinVersions", Why: "Run refuses brokers that are older; the producers' versions follow the cluster's transaction.version"},
	{Name: "RetryBackoffFn"},
	{Name: "RequestRetries"},
	{Name: "RetryTimeout"},
	{Name: "RetryTimeoutFn"},
	{Name: "AllowAutoTopicCreation", Treatment: Refused, Why: "a missing input or snapshot topic would spring up with the broker's default partition count and cleanup.policy; create the topics, or set CreateSnapshotTopic"},
	{Name: "BrokerMaxWriteBytes"},
	{Name: "BrokerMaxReadBytes"},
	{Name: "MaxDecompressBatchBytes", Why: "for the input; snapshots that were acknowledged must stay readable"},
	{Name: "MetadataMaxAge"},
	{Name: "MetadataMinAge", Why: "a second at most, for the readers"},
	{Name: "SASL"},
	{Name: "WithHooks", Why: "they are shown the group's member, and told of the requests of all clients"},
	{Name: "WithPools", Why: "for the input's records; a recovery has pools of its own"},
	{Name: "ConcurrentTransactionsBackoff", Treatment: Overridden, Why: "the library has pauses of its own"},
	{Name: "ConsiderMissingTopicDeletedAfter"},
	{Name: "OnRebootstrapRequired", Why: "each client calls it, maybe at the same time"},
	{Name: "DisableClientMetrics", Why: "only the group's member sends any"},
	{Name: "UserMetricsFn", Why: onlyMember},
	{Name: "AlwaysRetryEOF"},

	{Name: "DefaultProduceTopic", Why: "for outputs"},
	{Name: "DefaultProduceTopicAlways", Treatment: Refused, Why: "it would send snapshots to another topic; set DefaultProduceTopic or the records' topic"},
	{Name: "RequiredAcks", Treatment: Refused, Why: "only all in-sync replicas are allowed, else an acknowledged snapshot could be lost", allowed: kgo.AllISRAcks()},
	{Name: "DisableIdempotentWrite", Treatment: Refused, Why: "transactions need the idempotent producer; leave it out"},
	{Name: "AllowIdempotentProduceCancellation", Treatment: Refused, Why: "a transaction is sent as a whole; leave it out"},
	{Name: "MaxProduceRequestsInflightPerBroker", Treatment: Overridden, Why: "kgo allows only its default of 1, as for every idempotent producer"},
	{Name: "ProducerBatchCompression"},
	{Name: "WithCompressor"},
	{Name: "ProducerBatchMaxBytes"},
	{Name: "ProducerBatchMaxBytesFn"},
	{Name: "MaxBufferedRecords", Treatment: Overridden, Why: atOnce},
	{Name: "MaxBufferedBytes", Treatment: Overridden, Why: atOnce},
	{Name: "RecordPartitioner", Why: "for outputs; a snapshot goes to its input's partition"},
	{Name: "RackAwarePartitioning"},
	{Name: "ProduceRequestTimeout"},
	{Name: "RecordRetries", Treatment: Overridden, Why: bounded},
	{Name: "UnknownTopicRetries"},
	{Name: "StopProducerOnDataLossDetected", Treatment: Overridden, Why: "a producer that lost something is replaced, and its transaction made anew"},
	{Name: "ProducerOnDataLossDetected", Treatment: Overridden, Why: "a producer that lost something is replaced, and its transaction made anew; Trace.ProducerRenewed is told"},
	{Name: "ProducerLinger", Treatment: Overridden, Why: atOnce},
	{Name: "ManualFlushing", Treatment: Refused, Why: "each transaction sends what it holds by itself; leave it out"},
	{Name: "StreamingCompression", Treatment: Overridden, Why: atOnce},
	{Name: "RecordDeliveryTimeout", Treatment: Overridden, Why: bounded},
	{Name: "TransactionalID", Treatment: Refused, Why: "each partition has its own; set TransactionalIDPrefix instead"},
	{Name: "TransactionTimeout", Treatment: Refused, Why: "set persistence.TransactionTimeout instead", allowed: unsetTxnLimit},

	{Name: "FetchMaxWait", Why: "500 ms unless given; half of MergeWait at most with several inputs"},
	{Name: "FetchMaxBytes", Why: "for the input; a recovery has RecoveryMaxBytes"},
	{Name: "FetchMinBytes", Why: onlyMember},
	{Name: "FetchMaxPartitionBytes", Why: onlyMember},
	{Name: "MaxConcurrentFetches", Why: onlyMember},
	{Name: "ConsumeStartOffset", Why: "offsets are allowed that resolve to one number for the consumer and the fence alike"},
	{Name: "ConsumeResetOffset", Why: "it says where to start, without ConsumeStartOffset; a position is never reset"},
	{Name: "Rack", Why: "for the input, and for RackAwarePartitioning; a recovery reads from the leaders"},
	{Name: "BalanceRacks", Why: onlyMember},
	{Name: "FetchIsolationLevel", Treatment: Refused, Why: "only read_committed is allowed, else events of aborted transactions would be processed", allowed: int8(1)},
	{Name: "KeepControlRecords", Treatment: Refused, Why: "handlers would be given markers as if they were events; leave it out"},
	{Name: "ConsumeTopics", Why: "at most eight, with the same number of partitions"},
	{Name: "ConsumePartitions", Treatment: Refused, Why: "a partition owned outside of the group has no generation and cannot be fenced; use ConsumeTopics"},
	{Name: "ConsumeRegex", Treatment: Refused, Why: "the input topics are required by name"},
	{Name: "ConsumeExcludeTopics", Treatment: Refused, Why: "the input topics are required by name"},
	{Name: "DisableFetchSessions", Why: "a recovery has none"},
	{Name: "ConsumePreferringLagFn", Why: onlyMember},
	{Name: "WithDecompressor"},
	{Name: "KeepRetryableFetchErrors", Why: "the library hears of them, and an error that passes ends nothing"},
	{Name: "DisableFetchCRCValidation"},
	{Name: "RecheckPreferredReplicaInterval", Why: onlyMember},

	{Name: "ConsumerGroup", Why: "required"},
	{Name: "ShareGroup", Treatment: Refused, Why: shares},
	{Name: "ShareMaxRecords", Treatment: Refused, Why: shares, allowed: int32(-1)},
	{Name: "ShareMaxRecordsStrict", Treatment: Refused, Why: shares},
	{Name: "ShareAckCallback", Treatment: Refused, Why: shares},
	{Name: "Balancers", Why: "with several inputs, only RangeBalancer keeps their partitions together besides the library's own"},
	{Name: "ServerSideBalancer"},
	{Name: "SessionTimeout"},
	{Name: "RebalanceTimeout"},
	{Name: "HeartbeatInterval"},
	{Name: "RequireStableFetchOffsets", Treatment: Overridden, Why: "kgo does so always"},
	{Name: "BlockRebalanceOnPoll", Treatment: Refused, Why: "the library polls on its own; a handler has until RevokeTimeout to flush"},
	{Name: "AdjustFetchOffsetsFn", Treatment: Refused, Why: "the consumer must start where the fence starts, so the library resolves the offsets; use ConsumeStartOffset"},
	{Name: "OnPartitionsAssigned", Why: "called after the library's own"},
	{Name: "OnPartitionsRevoked", Why: "called after the library's own"},
	{Name: "OnPartitionsLost", Why: "called after the library's own"},
	{Name: "OnPartitionsCallbackBlocked", Treatment: Overridden, Why: "nothing blocks without BlockRebalanceOnPoll"},
	{Name: "OnOffsetsFetched", Why: onlyMember},
	{Name: "DisableAutoCommit", Why: "always"},
	{Name: "GreedyAutoCommit", Treatment: Refused, Why: onlyCommits},
	{Name: "AutoCommitInterval", Treatment: Refused, Why: onlyCommits + "; set persistence.CommitInterval instead", allowed: unsetInterval},
	{Name: "AutoCommitMarks", Treatment: Refused, Why: onlyCommits},
	{Name: "InstanceID"},
	{Name: "GroupProtocol"},
	{Name: "AutoCommitCallback", Treatment: Overridden, Why: "kgo commits nothing"},
}

// refusals names what a client was given and must not have.
func refusals(cl *kgo.Client) error {
	var faults []error
	for _, o := range Policies {
		if o.Treatment == Refused && !o.allows(cl.OptValue(o.Name)) {
			faults = append(faults, fmt.Errorf("%s: kgo.%s: %s", givenTo, o.Name, o.Why))
		}
	}
	return errors.Join(faults...)
}

func (o Policy) allows(value any) bool {
	if o.allowed != nil {
		return value == o.allowed
	}
	v := reflect.ValueOf(value)
	return v.IsZero() || (v.Kind() == reflect.Map || v.Kind() == reflect.Slice) && v.Len() == 0
}
