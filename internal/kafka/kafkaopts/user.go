package kafkaopts

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// parentOption is the library option that takes kgo options. Errors begin with its name.
const parentOption = "Kafka"

// PartitionsFunc is one of kgo's group callbacks.
type PartitionsFunc = func(context.Context, *kgo.Client, map[string][]int32)

// User is what the module needs to know of the user's kgo options.
type User struct {
	Topics                []string            // the input topics, sorted
	Balancers             []string            // protocol names of the user's balancers; empty selects the library's default
	GroupBalancers        []kgo.GroupBalancer // the balancers that Balancers names
	BalanceRacks          bool
	Group                 string
	InstanceID            *string
	Start                 Start
	OnAssigned            PartitionsFunc
	OnRevoked             PartitionsFunc
	OnLost                PartitionsFunc
	Partitioner           kgo.Partitioner
	MinVersions           *kversion.Versions // nil if there is no minimum
	MaxVersions           *kversion.Versions
	DefaultTopic          string // the topic of outputs that name none
	BatchMaxBytes         func(string) int32
	Codecs                []kgo.CompressionCodec
	Compressor            kgo.Compressor // nil: no compression
	ProduceTimeout        time.Duration
	UnknownRetries        int64
	retryTimeout          func(key int16) time.Duration
	Rack                  string // outputs prefer leaders in this rack; empty for no preference
	Hooks                 []kgo.Hook
	Context               context.Context
	SessionTimeout        time.Duration
	RebalanceTimeout      time.Duration
	HeartbeatInterval     time.Duration
	FetchMaxWait          time.Duration // defaults to 500 ms
	fetchMinBytes         int32
	AdaptiveFetchMaxBytes int              // kgo.FetchMaxBytes, or 0 if kgo.FetchMaxPartitionBytes is set
	Decompressor          kgo.Decompressor // for the inputs; never nil
	MetadataMinAge        time.Duration
	MetadataMaxAge        time.Duration
	ServerSide            bool // kgo.ServerSideBalancer (KIP-848) is set

	consumerOpts []kgo.Opt         // the user's options, for the consumer
	otherOpts    []kgo.Opt         // the same for all other clients
	brokers      *wire.BrokerWatch // has all clients of the module
}

// Sentinel values that Read applies before the user's options. An option that still has its sentinel
// afterwards was not set by the user.
const (
	unsetInterval   = 987654321 * time.Nanosecond
	unsetTxnTimeout = 987654 * time.Millisecond
	unsetGroup      = "\x00"
)

type unsetBalancer struct{ kgo.GroupBalancer }

// maxInputs limits the number of input topics, because every commit's metadata lists them.
const maxInputs = 8

// Read extracts the settings that the library needs from opts. Its error lists all options that are
// missing or unsupported.
func Read(opts []kgo.Opt) (User, error) {
	// The user's options override these. An "unset" placeholder that survives shows that the user has not set
	// the option.
	defaults := []kgo.Opt{
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.AutoCommitInterval(unsetInterval),
		kgo.TransactionTimeout(unsetTxnTimeout),
		kgo.Balancers(unsetBalancer{kgo.RangeBalancer()}),
		kgo.FetchMaxWait(defaultFetchMaxWait),
	}
	cl, err := Inspect(slices.Concat(defaults, []kgo.Opt{kgo.ConsumerGroup(unsetGroup)}, opts))
	if err != nil {
		// kgo rejects some combinations without naming a remedy. Check each option alone, to add the
		// library's advice.
		errs := []error{fmt.Errorf("%s: %w", parentOption, err)}
		for _, o := range opts {
			if cl, err := Inspect(append(defaults, o)); err == nil {
				errs = append(errs, checkPolicies(cl))
			}
		}
		return User{}, errors.Join(errs...)
	}
	errs := []error{checkPolicies(cl)}
	reject := func(option, reason string) {
		errs = append(errs, fmt.Errorf("%s: kgo.%s: %s", parentOption, option, reason))
	}

	var u User
	u.Group, _ = cl.OptValue(kgo.ConsumerGroup).(string)
	if u.Group == "" || u.Group == unsetGroup {
		reject("ConsumerGroup", "a group is required, because writes are fenced by its generation")
	}
	topics, _ := cl.OptValue(kgo.ConsumeTopics).([]string)
	u.Topics = slices.Sorted(slices.Values(topics))
	if len(topics) == 0 || len(topics) > maxInputs {
		reject("ConsumeTopics", fmt.Sprintf("from 1 to %d input topics are allowed, got %d %q", maxInputs, len(topics), u.Topics))
	}
	start, _ := cl.OptValue(kgo.ConsumeStartOffset).(kgo.Offset)
	if u.Start, err = newStart(start); err != nil {
		reject("ConsumeStartOffset", err.Error())
	}
	u.MaxVersions, _ = cl.OptValue(kgo.MaxVersions).(*kversion.Versions)
	u.MinVersions, _ = cl.OptValue(kgo.MinVersions).(*kversion.Versions)
	if option, reason := checkVersionRange(u.MinVersions, u.MaxVersions); reason != "" {
		reject(option, reason)
	}

	if v := cl.OptValues(kgo.InstanceID); len(v) == 2 && v[1] == true {
		id := v[0].(string)
		u.InstanceID = &id
	}
	u.OnAssigned, _ = cl.OptValue(kgo.OnPartitionsAssigned).(PartitionsFunc)
	u.OnRevoked, _ = cl.OptValue(kgo.OnPartitionsRevoked).(PartitionsFunc)
	u.OnLost, _ = cl.OptValue(kgo.OnPartitionsLost).(PartitionsFunc)
	u.Partitioner, _ = cl.OptValue(kgo.RecordPartitioner).(kgo.Partitioner)
	u.BatchMaxBytes, _ = cl.OptValue(kgo.ProducerBatchMaxBytesFn).(func(string) int32)
	u.Codecs, _ = cl.OptValue(kgo.ProducerBatchCompression).([]kgo.CompressionCodec)
	u.Compressor, _ = cl.OptValue(kgo.WithCompressor).(kgo.Compressor)
	u.DefaultTopic, _ = cl.OptValue(kgo.DefaultProduceTopic).(string)
	u.ProduceTimeout, _ = cl.OptValue(kgo.ProduceRequestTimeout).(time.Duration)
	u.UnknownRetries, _ = cl.OptValue(kgo.UnknownTopicRetries).(int64)
	u.retryTimeout, _ = cl.OptValue(kgo.RetryTimeoutFn).(func(int16) time.Duration)
	u.Hooks = hooksOf(cl)
	u.Context, _ = cl.OptValue(kgo.WithContext).(context.Context)
	if u.Context == nil {
		u.Context = context.Background()
	}
	if aware, _ := cl.OptValue(kgo.RackAwarePartitioning).(bool); aware {
		u.Rack, _ = cl.OptValue(kgo.Rack).(string)
	}
	u.SessionTimeout, _ = cl.OptValue(kgo.SessionTimeout).(time.Duration)
	u.RebalanceTimeout, _ = cl.OptValue(kgo.RebalanceTimeout).(time.Duration)
	u.HeartbeatInterval, _ = cl.OptValue(kgo.HeartbeatInterval).(time.Duration)
	u.fetchMinBytes, _ = cl.OptValue(kgo.FetchMinBytes).(int32)
	u.FetchMaxWait, _ = cl.OptValue(kgo.FetchMaxWait).(time.Duration)
	if !setsFetchMaxPartitionBytes(opts) {
		limit, _ := cl.OptValue(kgo.FetchMaxBytes).(int32)
		u.AdaptiveFetchMaxBytes = int(limit)
	}
	u.Decompressor, _ = cl.OptValue(kgo.WithDecompressor).(kgo.Decompressor)
	u.MetadataMinAge, _ = cl.OptValue(kgo.MetadataMinAge).(time.Duration)
	u.MetadataMaxAge, _ = cl.OptValue(kgo.MetadataMaxAge).(time.Duration)
	u.ServerSide, _ = cl.OptValue(kgo.ServerSideBalancer).(bool)
	u.BalanceRacks, _ = cl.OptValue(kgo.BalanceRacks).(bool)
	balancers, _ := cl.OptValue(kgo.Balancers).([]kgo.GroupBalancer)
	for _, b := range balancers {
		if _, unset := b.(unsetBalancer); !unset {
			u.Balancers = append(u.Balancers, b.ProtocolName())
			u.GroupBalancers = append(u.GroupBalancers, b)
		}
	}
	// Of kgo's balancers, only range assigns a member the same partition numbers of all topics.
	for _, name := range u.Balancers {
		if rangeName := kgo.RangeBalancer().ProtocolName(); len(topics) > 1 && name != rangeName {
			reject("Balancers", fmt.Sprintf("%q can assign the same partition number of two inputs to different members; with several inputs, remove Balancers or use kgo.RangeBalancer", name))
		}
	}
	if u.BalanceRacks && len(topics) > 1 {
		reject("BalanceRacks", "rack-aware assignment can give the same partition number of two inputs to different members; with several inputs, remove the option")
	}
	u.keepOptions(opts, cl)
	return u, errors.Join(errs...)
}

// setsFetchMaxPartitionBytes reports whether opts, which must be valid, have that option. No sentinel can show it, because kgo
// refuses a size below 1 and lowers one above FetchMaxBytes. So it tries two defaults: a size of the user's replaces both.
func setsFetchMaxPartitionBytes(opts []kgo.Opt) bool {
	keepsDefault := func(size int32) bool {
		defaults := []kgo.Opt{kgo.ConsumerGroup(unsetGroup), kgo.FetchMaxPartitionBytes(size)}
		cl, err := Inspect(slices.Concat(defaults, opts))
		return err == nil && cl.OptValue(kgo.FetchMaxPartitionBytes) == size
	}
	return !keepsDefault(1) || !keepsDefault(2)
}

// Start is the start position of a partition that has neither a committed offset nor snapshots.
type Start struct {
	Timestamp int64 // for ListOffsets: wire.LogStart, wire.LogEnd, or milliseconds
	Exact     int64 // the start offset, or -1 to look up Timestamp
}

// newStart converts a kgo.Offset. Its fields are private, so it is compared with each supported
// form.
func newStart(o kgo.Offset) (Start, error) {
	at := o.EpochOffset().Offset
	for _, base := range []kgo.Offset{kgo.NewOffset(), kgo.NoResetOffset()} {
		switch o {
		case base.AtStart(): // kgo also makes this of a negative AfterMilli
			return Start{Timestamp: wire.LogStart, Exact: -1}, nil
		case base.AtEnd():
			return Start{Timestamp: wire.LogEnd, Exact: -1}, nil
		case base.At(at):
			return Start{Exact: at}, nil
		case base.AfterMilli(at):
			return Start{Timestamp: at, Exact: -1}, nil
		}
	}
	return Start{}, fmt.Errorf("offset %v is not supported; use AtStart, AtEnd, At or AfterMilli", o)
}

// SeesProducedRecords reports whether a hook or the partitioner may pass produced records to the user's code, which
// could keep them. The partitioners of kgo that hash keys pass on only the key.
func (u *User) SeesProducedRecords() bool {
	if HasProduceHook(u.Hooks) {
		return true
	}
	t := reflect.TypeOf(u.Partitioner)
	return t != reflect.TypeOf(kgo.UniformBytesPartitioner(1, true, true, nil)) && t != reflect.TypeOf(kgo.StickyKeyPartitioner(nil))
}

// HasProduceHook reports whether any of the hooks receives produced records.
func HasProduceHook(hooks []kgo.Hook) bool {
	for _, hook := range hooks {
		switch hook.(type) {
		case kgo.HookProduceRecordBuffered, kgo.HookProduceRecordPartitioned, kgo.HookProduceRecordUnbuffered:
			return true
		}
	}
	return false
}
