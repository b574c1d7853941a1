package kafkaopts

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Treatment is how the library handles a kgo option that is passed to persistence.Kafka.
type Treatment int

const (
	Honoured   Treatment = iota // applied to every client that it concerns
	Overridden                  // accepted, but has no effect
	Rejected                    // makes persistence.New fail
)

type Policy struct {
	Name      string
	Treatment Treatment
	// Why explains how an honoured option differs from plain kgo, why overriding the option is harmless,
	// or why it is rejected and what to use instead.
	Why string
	// allowed is the only accepted value of a Rejected option. nil accepts the zero value.
	allowed any
}

// Reasons that several options share.
const (
	whyConsumerOnly  = "applies only to the group consumer"
	whyUnbuffered    = "each transaction's records are sent immediately and together"
	whyTxnTimeout    = "TransactionTimeout limits how long a write is retried"
	whyListRetries   = "capped at one second for lookups of log offsets, which the library retries itself"
	whyNoAutoCommit  = "the library commits offsets in its transactions; remove auto-commit options"
	whyNoShareGroups = "a share group does not assign partitions exclusively; use ConsumerGroup"
)

// Policies lists every kgo option, in the order of kgo's source.
var Policies = []Policy{
	{Name: "ClientID"},
	{Name: "SoftwareNameAndVersion"},
	{Name: "WithLogger"},
	{Name: "WithContext", Why: "all clients get its values; canceling it ends Run, but the clients stay open until Close"},
	{Name: "RequestTimeoutOverhead"},
	{Name: "ConnIdleTimeout"},
	{Name: "Dialer"},
	{Name: "DialTimeout"},
	{Name: "DialTLSConfig"},
	{Name: "DialTLS"},
	{Name: "SeedBrokers"},
	{Name: "MaxVersions", Why: "versions too old for fencing are rejected; the cluster's transaction.version also caps the producers' versions"},
	{Name: "MinVersions", Why: "Run fails on older brokers; the producers' versions follow the cluster's transaction.version"},
	{Name: "RetryBackoffFn"},
	{Name: "RequestRetries"},
	{Name: "RetryTimeout", Why: whyListRetries},
	{Name: "RetryTimeoutFn", Why: whyListRetries},
	{Name: "AllowAutoTopicCreation", Treatment: Rejected, Why: "a missing input or snapshot topic would be created with the broker's default partition count and cleanup.policy; create the topics, or set CreateSnapshotTopic"},
	{Name: "BrokerMaxWriteBytes"},
	{Name: "BrokerMaxReadBytes"},
	{Name: "MaxDecompressBatchBytes", Why: "applies only to the input, because acknowledged snapshots must stay readable"},
	{Name: "MetadataMaxAge"},
	{Name: "MetadataMinAge", Why: "capped at one second for the clients that read snapshots"},
	{Name: "SASL", Why: "the context of a mechanism that has not returned credentials within 30 s is canceled"},
	{Name: "WithHooks", Why: "client lifecycle hooks see only the group consumer; broker hooks see the requests of all clients"},
	{Name: "WithPools", Why: "applies only to input records; recovery has its own pools"},
	{Name: "ConcurrentTransactionsBackoff", Treatment: Overridden, Why: "the library uses its own backoff"},
	{Name: "ConsiderMissingTopicDeletedAfter"},
	{Name: "OnRebootstrapRequired", Why: "every client calls it, possibly concurrently"},
	{Name: "DisableClientMetrics", Why: "only the group consumer sends client metrics"},
	{Name: "UserMetricsFn", Why: whyConsumerOnly},
	{Name: "AlwaysRetryEOF"},

	{Name: "DefaultProduceTopic", Why: "applies only to outputs"},
	{Name: "DefaultProduceTopicAlways", Treatment: Rejected, Why: "it would send snapshots to another topic; set DefaultProduceTopic or the records' topic"},
	{Name: "RequiredAcks", Treatment: Rejected, Why: "an acknowledged snapshot could be lost without acks from all in-sync replicas; remove the option", allowed: kgo.AllISRAcks()},
	{Name: "DisableIdempotentWrite", Treatment: Rejected, Why: "transactions need the idempotent producer; remove the option"},
	{Name: "AllowIdempotentProduceCancellation", Treatment: Rejected, Why: "records of a transaction cannot be canceled individually; remove the option"},
	{Name: "MaxProduceRequestsInflightPerBroker", Treatment: Overridden, Why: "kgo allows only its default of 1, as for every idempotent producer"},
	{Name: "ProducerBatchCompression"},
	{Name: "WithCompressor"},
	{Name: "ProducerBatchMaxBytes"},
	{Name: "ProducerBatchMaxBytesFn"},
	{Name: "MaxBufferedRecords", Treatment: Overridden, Why: whyUnbuffered},
	{Name: "MaxBufferedBytes", Treatment: Overridden, Why: whyUnbuffered},
	{Name: "RecordPartitioner", Why: "applies only to outputs; a snapshot goes to the partition number of its input"},
	{Name: "RackAwarePartitioning"},
	{Name: "ProduceRequestTimeout"},
	{Name: "RecordRetries", Treatment: Overridden, Why: whyTxnTimeout},
	{Name: "UnknownTopicRetries"},
	{Name: "StopProducerOnDataLossDetected", Treatment: Overridden, Why: "after data loss the producer is replaced and its transaction is retried"},
	{Name: "ProducerOnDataLossDetected", Treatment: Overridden, Why: "after data loss the producer is replaced and its transaction is retried; Trace.ProducerRenewed reports it"},
	{Name: "ProducerLinger", Treatment: Overridden, Why: whyUnbuffered},
	{Name: "ManualFlushing", Treatment: Rejected, Why: "the library flushes each transaction itself; remove the option"},
	{Name: "StreamingCompression", Treatment: Overridden, Why: whyUnbuffered},
	{Name: "RecordDeliveryTimeout", Treatment: Overridden, Why: whyTxnTimeout},
	{Name: "TransactionalID", Treatment: Rejected, Why: "each partition has its own transactional ID; set TransactionalIDPrefix instead"},
	{Name: "TransactionTimeout", Treatment: Rejected, Why: "set persistence.TransactionTimeout instead", allowed: unsetTxnTimeout},

	{Name: "FetchMaxWait", Why: "defaults to 500 ms; capped at that without FetchMinBytes, and at 100 ms or half of MergeWait with several inputs"},
	{Name: "FetchMaxBytes", Why: "applies only to the input; recovery uses RecoveryMaxBytes"},
	{Name: "FetchMinBytes", Why: whyConsumerOnly},
	{Name: "FetchMaxPartitionBytes", Why: whyConsumerOnly},
	{Name: "MaxConcurrentFetches", Why: whyConsumerOnly},
	{Name: "ConsumeStartOffset", Why: "only AtStart, AtEnd, At and AfterMilli are supported"},
	{Name: "ConsumeResetOffset", Why: "sets the start offset if ConsumeStartOffset is absent; an out-of-range position is never reset"},
	{Name: "Rack", Why: "applies to the input and to RackAwarePartitioning; recovery reads from the leaders"},
	{Name: "BalanceRacks", Why: whyConsumerOnly},
	{Name: "FetchIsolationLevel", Treatment: Rejected, Why: "records of aborted transactions would be processed; use read_committed", allowed: int8(1)},
	{Name: "KeepControlRecords", Treatment: Rejected, Why: "handlers would receive transaction markers as records; remove the option"},
	{Name: "ConsumeTopics", Why: "at most eight, with the same number of partitions"},
	{Name: "ConsumePartitions", Treatment: Rejected, Why: "a partition owned outside of the group has no generation and cannot be fenced; use ConsumeTopics"},
	{Name: "ConsumeRegex", Treatment: Rejected, Why: "topic patterns are not supported; list the input topics in ConsumeTopics"},
	{Name: "ConsumeExcludeTopics", Treatment: Rejected, Why: "topic patterns are not supported; list the input topics in ConsumeTopics"},
	{Name: "DisableFetchSessions", Why: "recovery never uses fetch sessions"},
	{Name: "ConsumePreferringLagFn", Why: whyConsumerOnly},
	{Name: "WithDecompressor"},
	{Name: "KeepRetryableFetchErrors", Why: "the library receives these errors, and a transient one does not end Run"},
	{Name: "DisableFetchCRCValidation"},
	{Name: "RecheckPreferredReplicaInterval", Why: "defaults to 5 minutes; " + whyConsumerOnly},

	{Name: "ConsumerGroup", Why: "required"},
	{Name: "ShareGroup", Treatment: Rejected, Why: whyNoShareGroups},
	{Name: "ShareMaxRecords", Treatment: Rejected, Why: whyNoShareGroups, allowed: int32(-1)},
	{Name: "ShareMaxRecordsStrict", Treatment: Rejected, Why: whyNoShareGroups},
	{Name: "ShareAckCallback", Treatment: Rejected, Why: whyNoShareGroups},
	{Name: "Balancers", Why: "with several inputs, only RangeBalancer and the default balancer keep them co-partitioned"},
	{Name: "ServerSideBalancer"},
	{Name: "SessionTimeout"},
	{Name: "RebalanceTimeout"},
	{Name: "HeartbeatInterval"},
	{Name: "RequireStableFetchOffsets", Treatment: Overridden, Why: "kgo always requires stable offsets"},
	{Name: "BlockRebalanceOnPoll", Treatment: Rejected, Why: "the library does the polling, and a handler has RevokeTimeout to flush; remove the option"},
	{Name: "AdjustFetchOffsetsFn", Treatment: Rejected, Why: "the consumer must start at the offset that the takeover commits; use ConsumeStartOffset"},
	{Name: "OnPartitionsAssigned", Why: "called after the library's callback"},
	{Name: "OnPartitionsRevoked", Why: "called after the library's callback"},
	{Name: "OnPartitionsLost", Why: "called after the library's callback"},
	{Name: "OnPartitionsCallbackBlocked", Treatment: Overridden, Why: "nothing blocks without BlockRebalanceOnPoll"},
	{Name: "OnOffsetsFetched", Why: whyConsumerOnly},
	{Name: "DisableAutoCommit", Why: "auto-commit is always disabled"},
	{Name: "GreedyAutoCommit", Treatment: Rejected, Why: whyNoAutoCommit},
	{Name: "AutoCommitInterval", Treatment: Rejected, Why: whyNoAutoCommit + "; set persistence.CommitInterval instead", allowed: unsetInterval},
	{Name: "AutoCommitMarks", Treatment: Rejected, Why: whyNoAutoCommit},
	{Name: "InstanceID"},
	{Name: "GroupProtocol"},
	{Name: "AutoCommitCallback", Treatment: Overridden, Why: "kgo commits nothing"},
}

// checkPolicies returns an error that lists every Rejected option set on cl, or nil.
func checkPolicies(cl *kgo.Client) error {
	var errs []error
	for _, policy := range Policies {
		if policy.Treatment == Rejected && !policy.allows(cl.OptValue(policy.Name)) {
			errs = append(errs, fmt.Errorf("%s: kgo.%s: %s", parentOption, policy.Name, policy.Why))
		}
	}
	return errors.Join(errs...)
}

func (p Policy) allows(value any) bool {
	if p.allowed != nil {
		return value == p.allowed
	}

	v := reflect.ValueOf(value)
	if v.Kind() == reflect.Map || v.Kind() == reflect.Slice {
		return v.Len() == 0
	}
	return v.IsZero()
}
