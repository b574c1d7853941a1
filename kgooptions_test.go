package persistence

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"iter"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/kafkafence/persistence/internal/kafkaopts"
)

// optionsOfKgo are the exported functions of the kgo in use that return an option, in its
// source's order.
func optionsOfKgo(t *testing.T) []string {
	dir, err := exec.Command("go", "list", "-f", "{{.Dir}}", "github.com/twmb/franz-go/pkg/kgo").Output()
	require.NoError(t, err)
	files, err := filepath.Glob(filepath.Join(strings.TrimSpace(string(dir)), "*.go"))
	require.NoError(t, err)
	var functions []*ast.FuncDecl
	parents := make(map[string][]string) // of an interface: those that it embeds
	for _, name := range files {
		f, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		if f.Name.Name != "kgo" {
			continue
		}
		for _, d := range f.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				if d.Recv == nil && d.Name.IsExported() && d.Type.Results.NumFields() == 1 {
					functions = append(functions, d)
				}
			case *ast.GenDecl:
				for _, s := range d.Specs {
					if s, ok := s.(*ast.TypeSpec); ok {
						parents[s.Name.Name] = embedded(s)
					}
				}
			}
		}
	}
	var isOption func(name string) bool
	isOption = func(name string) bool {
		for _, p := range parents[name] {
			if isOption(p) {
				return true
			}
		}
		return name == "Opt"
	}
	var names []string
	for _, f := range functions {
		if result, ok := f.Type.Results.List[0].Type.(*ast.Ident); ok && isOption(result.Name) {
			names = append(names, f.Name.Name)
		}
	}
	return names
}

func embedded(s *ast.TypeSpec) (names []string) {
	if i, ok := s.Type.(*ast.InterfaceType); ok {
		for _, m := range i.Methods.List {
			if id, ok := m.Type.(*ast.Ident); ok && len(m.Names) == 0 {
				names = append(names, id.Name)
			}
		}
	}
	return names
}

// Whoever raises franz-go decides about the options that are new in it, in kafkaopts.Answers.
func TestEveryOptionOfKgoHasAnAnswer(t *testing.T) {
	var answered []string
	for _, o := range kafkaopts.Answers {
		answered = append(answered, o.Name)
		if o.Treatment != kafkaopts.Honoured {
			assert.NotEmpty(t, o.Why, o.Name)
		}
	}
	require.ElementsMatch(t, optionsOfKgo(t), answered, "A: what kgo has, B: kafkaopts.Answers")
}

type anyHook struct{}

func (*anyHook) OnBrokerConnect(kgo.BrokerMetadata, time.Duration, net.Conn, error) {}

type anyPool struct{}

func (anyPool) GetDecompressBytes([]byte, kgo.CompressionCodecType) []byte { return nil }
func (anyPool) PutDecompressBytes([]byte)                                  {}

type anyCodec struct{}

func (anyCodec) Compress(*bytes.Buffer, []byte, ...kgo.CompressFlag) ([]byte, kgo.CompressionCodecType) {
	return nil, kgo.CodecNone
}
func (anyCodec) Decompress([]byte, kgo.CompressionCodecType) ([]byte, error) { return nil, nil }

// given has every option of kgo with a value that is not its default, as a user gives it.
func given() map[string][]kgo.Opt {
	one := func(o kgo.Opt) []kgo.Opt { return []kgo.Opt{o} }
	partitions := func(context.Context, *kgo.Client, map[string][]int32) {}
	return map[string][]kgo.Opt{
		"ClientID":                         one(kgo.ClientID("orders-7")),
		"SoftwareNameAndVersion":           one(kgo.SoftwareNameAndVersion("orders", "7")),
		"WithLogger":                       one(kgo.WithLogger(kgo.BasicLogger(io.Discard, kgo.LogLevelDebug, nil))),
		"WithContext":                      one(kgo.WithContext(context.WithValue(context.Background(), anyHook{}, 1))),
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
		"WithHooks":                        one(kgo.WithHooks(new(anyHook))),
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
		"WithCompressor":                      one(kgo.WithCompressor(anyCodec{})),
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
		"WithDecompressor":                one(kgo.WithDecompressor(anyCodec{})),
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
		//lint:ignore SA1019 it is still there to be given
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

// valueOf is what a client has for an option. Of a function it tells which one it is.
func valueOf(cl *kgo.Client, option string) string { return fmt.Sprint(cl.OptValue(option)) }

// New refuses what it is to refuse, by name, and takes the others; and every client has
// what is honoured.
func TestEveryOptionOfKgoIsTreatedAsItsAnswerSays(t *testing.T) {
	// What the library does itself is looked at in tests of its own.
	itself := map[string]bool{"WithHooks": true, "ConsumeTopics": true, "ConsumeStartOffset": true, "ConsumeResetOffset": true, "WithContext": true,
		"OnPartitionsAssigned": true, "OnPartitionsRevoked": true, "OnPartitionsLost": true}
	type values struct{ reader, producer string } // empty: the user's
	others := map[string]values{
		"MinVersions":    {reader: "<nil>", producer: "<nil>"},
		"MetadataMinAge": {reader: "1s"},
	}
	for _, o := range kafkaopts.Answers {
		opts := given()[o.Name]
		t.Run(o.Name, func(t *testing.T) {
			require.NotEmpty(t, opts, "given has no example")
			synctest.Test(t, func(t *testing.T) {
				user := append([]kgo.Opt{kgo.SeedBrokers("broker.invalid:9092"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("in")}, opts...)
				m, err := New(SnapshotTopic("state"), TransactionalIDPrefix("orders"), Kafka(user...))
				if o.Treatment == kafkaopts.Refused {
					name := o.Name
					if strings.HasPrefix(name, "Share") {
						name = "ShareGroup" // without which kgo takes none of them
					}
					require.ErrorContains(t, err, "Kafka: kgo."+name+": "+o.Why)
					return
				}
				require.NoError(t, err)
				defer func() { require.NoError(t, m.Close(context.Background())) }()
				if o.Treatment == kafkaopts.Overridden || itself[o.Name] {
					return
				}
				plain, err := kafkaopts.Ask(nil)
				require.NoError(t, err)
				asked, err := kafkaopts.Ask(user)
				require.NoError(t, err)
				want := valueOf(asked, o.Name)
				require.NotEqual(t, valueOf(plain, o.Name), want, "the example is kgo's default")
				reader, err := m.readers.more()
				require.NoError(t, err)
				defer reader.Close()
				producer, err := kgo.NewClient(m.producers.Options(2)...)
				require.NoError(t, err)
				defer producer.Close()
				other := others[o.Name]
				for _, c := range []struct {
					what string
					cl   *kgo.Client
					want string
				}{{"member", m.group.client, ""}, {"reader", m.reader, other.reader}, {"another reader", reader, other.reader}, {"producer", producer, other.producer}} {
					if c.want == "" {
						c.want = want
					}
					require.Equal(t, c.want, valueOf(c.cl, o.Name), c.what)
				}
			})
		})
	}
}

// Overridden are all options that are accepted and change nothing, with values that would
// change much.
func Overridden() (opts []kgo.Opt) {
	for _, o := range kafkaopts.Answers {
		if o.Treatment == kafkaopts.Overridden {
			opts = append(opts, given()[o.Name]...)
		}
	}
	return opts
}

// The partitions' producers do themselves what these options say.
func TestTheProducersKeepTheUsersOptions(t *testing.T) {
	hook := new(anyHook)
	c, err := configOf(t, validOptions(t, Kafka(kgo.RecordPartitioner(kgo.RoundRobinPartitioner()), kgo.WithCompressor(anyCodec{}), kgo.ProducerBatchMaxBytes(7000),
		kgo.ProduceRequestTimeout(7*time.Second), kgo.UnknownTopicRetries(7), kgo.WithHooks(hook)))...)
	require.NoError(t, err)
	p := newProducers(&c, &limits{cfg: &c}, new(topics))
	require.Equal(t, snapshotPartitioner{"state", kgo.RoundRobinPartitioner()}, p.RecordPartitioner)
	require.Equal(t, anyCodec{}, p.Compressor)
	require.EqualValues(t, 7000, p.ProducerBatchMaxBytes("out"))
	require.Equal(t, 7*time.Second, p.ProduceRequestTimeout)
	require.EqualValues(t, 7, p.UnknownTopicRetries)
	require.Equal(t, []kgo.Hook{hook}, p.Hooks)
}
