package kgosamples

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"iter"
	"net"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
)

type AnyHook struct{}

func (*AnyHook) OnBrokerConnect(kgo.BrokerMetadata, time.Duration, net.Conn, error) {}

type anyPool struct{}

func (anyPool) GetDecompressBytes([]byte, kgo.CompressionCodecType) []byte { return nil }

func (anyPool) PutDecompressBytes([]byte) {}

type AnyCodec struct{}

func (AnyCodec) Compress(*bytes.Buffer, []byte, ...kgo.CompressFlag) ([]byte, kgo.CompressionCodecType) {
	return nil, kgo.CodecNone
}

func (AnyCodec) Decompress([]byte, kgo.CompressionCodecType) ([]byte, error) { return nil, nil }

// Given returns every kgo option, by name, with a sample value.
func Given() map[string][]kgo.Opt {
	one := func(o kgo.Opt) []kgo.Opt { return []kgo.Opt{o} }
	partitions := func(context.Context, *kgo.Client, map[string][]int32) {}
	return map[string][]kgo.Opt{
		"ClientID":                         one(kgo.ClientID("orders-7")),
		"SoftwareNameAndVersion":           one(kgo.SoftwareNameAndVersion("orders", "7")),
		"WithLogger":                       one(kgo.WithLogger(kgo.BasicLogger(io.Discard, kgo.LogLevelDebug, nil))),
		"WithContext":                      one(kgo.WithContext(context.WithValue(context.Background(), AnyHook{}, 1))),
		"RequestTimeoutOverhead":           one(kgo.RequestTimeoutOverhead(7 * time.Second)),
		"ConnIdleTimeout":                  one(kgo.ConnIdleTimeout(7 * time.Second)),
		"Dialer":                           one(kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, io.EOF })),
		"DialTimeout":                      one(kgo.DialTimeout(7 * time.Second)),
		"DialTLSConfig":                    one(kgo.DialTLSConfig(&tls.Config{ServerName: "broker.invalid", MinVersion: tls.VersionTLS13})),
		"DialTLS":                          one(kgo.DialTLS()),
		"SeedBrokers":                      one(kgo.SeedBrokers("other.invalid:9092")),
		"MaxVersions":                      one(kgo.MaxVersions(kversion.V3_0_0())),
		"MinVersions":                      one(kgo.MinVersions(kversion.V2_5_0())),
		"RetryBackoffFn":                   one(kgo.RetryBackoffFn(func(int) time.Duration { return time.Second })),
		"RequestRetries":                   one(kgo.RequestRetries(7)),
		"RetryTimeout":                     one(kgo.RetryTimeout(7 * time.Second)),
		"RetryTimeoutFn":                   one(kgo.RetryTimeoutFn(func(int16) time.Duration { return time.Second })),
		"AllowAutoTopicCreation":           one(kgo.AllowAutoTopicCreation()),
		"BrokerMaxWriteBytes":              one(kgo.BrokerMaxWriteBytes(90 << 20)),
		"BrokerMaxReadBytes":               one(kgo.BrokerMaxReadBytes(90 << 20)),
		"MaxDecompressBatchBytes":          one(kgo.MaxDecompressBatchBytes(7 << 20)),
		"MetadataMaxAge":                   one(kgo.MetadataMaxAge(time.Minute)),
		"MetadataMinAge":                   one(kgo.MetadataMinAge(7 * time.Second)),
		"SASL":                             one(kgo.SASL(plain.Auth{User: "u", Pass: "p"}.AsMechanism())),
		"WithHooks":                        one(kgo.WithHooks(new(AnyHook))),
		"WithPools":                        one(kgo.WithPools(anyPool{})),
		"OnRebootstrapRequired":            one(kgo.OnRebootstrapRequired(func() ([]string, error) { return nil, nil })),
		"DisableClientMetrics":             one(kgo.DisableClientMetrics()),
		"UserMetricsFn":                    one(kgo.UserMetricsFn(func() iter.Seq[kgo.Metric] { return nil })),
		"AlwaysRetryEOF":                   one(kgo.AlwaysRetryEOF()),
		"ConcurrentTransactionsBackoff":    one(kgo.ConcurrentTransactionsBackoff(time.Second)),
		"ConsiderMissingTopicDeletedAfter": one(kgo.ConsiderMissingTopicDeletedAfter(time.Minute)),

		"DefaultProduceTopic":                 one(kgo.DefaultProduceTopic("out")),
		"DefaultProduceTopicAlways":           {kgo.DefaultProduceTopic("out"), kgo.DefaultProduceTopicAlways()},
		"RequiredAcks":                        {kgo.DisableIdempotentWrite(), kgo.RequiredAcks(kgo.LeaderAck())},
		"DisableIdempotentWrite":              one(kgo.DisableIdempotentWrite()),
		"AllowIdempotentProduceCancellation":  one(kgo.AllowIdempotentProduceCancellation()),
		"MaxProduceRequestsInflightPerBroker": one(kgo.MaxProduceRequestsInflightPerBroker(1)),
		"ProducerBatchCompression":            one(kgo.ProducerBatchCompression(kgo.ZstdCompression())),
		"WithCompressor":                      one(kgo.WithCompressor(AnyCodec{})),
		"ProducerBatchMaxBytes":               one(kgo.ProducerBatchMaxBytes(7000)),
		"ProducerBatchMaxBytesFn":             one(kgo.ProducerBatchMaxBytesFn(func(string) int32 { return 7000 })),
		"MaxBufferedRecords":                  one(kgo.MaxBufferedRecords(1)),
		"MaxBufferedBytes":                    one(kgo.MaxBufferedBytes(1)),
		"RecordPartitioner":                   one(kgo.RecordPartitioner(kgo.RoundRobinPartitioner())),
		"RackAwarePartitioning":               one(kgo.RackAwarePartitioning()),
		"ProduceRequestTimeout":               one(kgo.ProduceRequestTimeout(7 * time.Second)),
		"RecordRetries":                       one(kgo.RecordRetries(0)),
		"UnknownTopicRetries":                 one(kgo.UnknownTopicRetries(7)),
		"StopProducerOnDataLossDetected":      one(kgo.StopProducerOnDataLossDetected()),
		"ProducerOnDataLossDetected":          one(kgo.ProducerOnDataLossDetected(func(string, int32) {})),
		"ProducerLinger":                      one(kgo.ProducerLinger(time.Minute)),
		"ManualFlushing":                      one(kgo.ManualFlushing()),
		"StreamingCompression":                one(kgo.StreamingCompression()),
		"RecordDeliveryTimeout":               one(kgo.RecordDeliveryTimeout(time.Second)),
		"TransactionalID":                     one(kgo.TransactionalID("mine")),
		"TransactionTimeout":                  one(kgo.TransactionTimeout(40 * time.Second)), // kgo's default

		"FetchMaxWait":                    one(kgo.FetchMaxWait(70 * time.Millisecond)),
		"FetchMaxBytes":                   one(kgo.FetchMaxBytes(7 << 20)),
		"FetchMinBytes":                   one(kgo.FetchMinBytes(7)),
		"FetchMaxPartitionBytes":          one(kgo.FetchMaxPartitionBytes(7000)),
		"MaxConcurrentFetches":            one(kgo.MaxConcurrentFetches(7)),
		"ConsumeStartOffset":              one(kgo.ConsumeStartOffset(kgo.NewOffset().At(7))),
		"ConsumeResetOffset":              one(kgo.ConsumeResetOffset(kgo.NewOffset().At(7))),
		"Rack":                            one(kgo.Rack("a")),
		"BalanceRacks":                    one(kgo.BalanceRacks()),
		"FetchIsolationLevel":             one(kgo.FetchIsolationLevel(kgo.ReadUncommitted())),
		"KeepControlRecords":              one(kgo.KeepControlRecords()),
		"ConsumeTopics":                   one(kgo.ConsumeTopics("in")),
		"ConsumePartitions":               one(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"other": {0: kgo.NewOffset()}})),
		"ConsumeRegex":                    one(kgo.ConsumeRegex()),
		"ConsumeExcludeTopics":            {kgo.ConsumeRegex(), kgo.ConsumeExcludeTopics("other")},
		"DisableFetchSessions":            one(kgo.DisableFetchSessions()),
		"ConsumePreferringLagFn":          one(kgo.ConsumePreferringLagFn(kgo.PreferLagAt(7))),
		"WithDecompressor":                one(kgo.WithDecompressor(AnyCodec{})),
		"KeepRetryableFetchErrors":        one(kgo.KeepRetryableFetchErrors()),
		"DisableFetchCRCValidation":       one(kgo.DisableFetchCRCValidation()),
		"RecheckPreferredReplicaInterval": one(kgo.RecheckPreferredReplicaInterval(time.Minute)),

		"ConsumerGroup":         one(kgo.ConsumerGroup("other")),
		"ShareGroup":            one(kgo.ShareGroup("s")),
		"ShareMaxRecords":       {kgo.ShareGroup("s"), kgo.ShareMaxRecords(7)},
		"ShareMaxRecordsStrict": {kgo.ShareGroup("s"), kgo.ShareMaxRecordsStrict()},
		"ShareAckCallback":      {kgo.ShareGroup("s"), kgo.ShareAckCallback(func(*kgo.Client, kgo.ShareAckResults) {})},
		"Balancers":             one(kgo.Balancers(kgo.RoundRobinBalancer())),
		"ServerSideBalancer":    one(kgo.ServerSideBalancer()),
		"SessionTimeout":        one(kgo.SessionTimeout(20 * time.Second)),
		"RebalanceTimeout":      one(kgo.RebalanceTimeout(20 * time.Second)),
		"HeartbeatInterval":     one(kgo.HeartbeatInterval(time.Second)),
		//lint:ignore SA1019 users can still pass this option
		"RequireStableFetchOffsets": one(kgo.RequireStableFetchOffsets()),
		"BlockRebalanceOnPoll":      one(kgo.BlockRebalanceOnPoll()),
		"AdjustFetchOffsetsFn": one(kgo.AdjustFetchOffsetsFn(func(_ context.Context, o map[string]map[int32]kgo.Offset) (map[string]map[int32]kgo.Offset, error) {
			return o, nil
		})),
		"OnPartitionsAssigned":        one(kgo.OnPartitionsAssigned(partitions)),
		"OnPartitionsRevoked":         one(kgo.OnPartitionsRevoked(partitions)),
		"OnPartitionsLost":            one(kgo.OnPartitionsLost(partitions)),
		"OnPartitionsCallbackBlocked": one(kgo.OnPartitionsCallbackBlocked(func(context.Context, *kgo.Client) {})),
		"OnOffsetsFetched":            one(kgo.OnOffsetsFetched(func(context.Context, *kgo.Client, *kmsg.OffsetFetchResponse) error { return nil })),
		"DisableAutoCommit":           one(kgo.DisableAutoCommit()),
		"GreedyAutoCommit":            one(kgo.GreedyAutoCommit()),
		"AutoCommitInterval":          one(kgo.AutoCommitInterval(5 * time.Second)), // kgo's default
		"AutoCommitMarks":             one(kgo.AutoCommitMarks()),
		"InstanceID":                  one(kgo.InstanceID("pod-3")),
		"GroupProtocol":               one(kgo.GroupProtocol("orders")),
		"AutoCommitCallback":          one(kgo.AutoCommitCallback(func(*kgo.Client, *kmsg.OffsetCommitRequest, *kmsg.OffsetCommitResponse, error) {})),
	}
}

// Overridden returns the options that the library accepts and overrides, with values that would otherwise
// change its behavior.
func Overridden() (opts []kgo.Opt) {
	for _, o := range kafkaopts.Policies {
		conflicts := o.Name == "ProducerOnDataLossDetected" // kgo refuses it beside StopProducerOnDataLossDetected
		if o.Treatment == kafkaopts.Overridden && !conflicts {
			opts = append(opts, Given()[o.Name]...)
		}
	}
	return opts
}
