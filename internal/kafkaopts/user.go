// Package kafkaopts reads the kgo options that users hand to the library: what it needs to know of
// them, which of them it refuses, and their hooks.
package kafkaopts

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/wire"
)

// givenTo is the option of the library that takes those of kgo.
const givenTo = "Kafka"

// PartitionsFunc is one of kgo's group callbacks.
type PartitionsFunc = func(context.Context, *kgo.Client, map[string][]int32)

// User is what the module needs to know of the user's kgo options.
type User struct {
	Topics            []string            // of the input, sorted
	Balancers         []string            // names of those that the user has chosen; none: the library chooses
	GroupBalancers    []kgo.GroupBalancer // the balancers that Balancers names
	BalanceRacks      bool
	Group             string
	InstanceID        *string
	Start             Start
	OnAssigned        PartitionsFunc
	OnRevoked         PartitionsFunc
	OnLost            PartitionsFunc
	Partitioner       kgo.Partitioner
	MinVersions       *kversion.Versions // nil: none
	MaxVersions       *kversion.Versions
	DefaultTopic      string // of outputs
	BatchMaxBytes     func(string) int32
	Codecs            []kgo.CompressionCodec
	Compressor        kgo.Compressor // nil: no compression
	ProduceTimeout    time.Duration
	UnknownRetries    int64
	Rack              string // of the leaders to prefer for outputs; empty: none
	Hooks             []kgo.Hook
	Context           context.Context
	SessionTimeout    time.Duration
	RebalanceTimeout  time.Duration
	HeartbeatInterval time.Duration
	FetchMaxWait      time.Duration // 500 ms unless given
	MetadataMinAge    time.Duration
	MetadataMaxAge    time.Duration
	ServerSide        bool // KIP-848 asked for
}

// Values that nobody would set: an option that still has one after the user's
// options were applied was not among them.
const (
	unsetInterval = 987654321 * time.Nanosecond
	unsetTxnLimit = 987654 * time.Millisecond
	unsetGroup    = "\x00"
)

type unsetBalancer struct{ kgo.GroupBalancer }

// maxInputs bounds the input topics: each commit names them.
const maxInputs = 8

// Inspect returns a client that only answers OptValue, since a kgo option is opaque. kgo
// shows a new client to its hooks before it starts anything, and the first of them gets out
// there: nothing runs, nobody dials, and no hook of the user's sees a client that is none.
func Inspect(opts []kgo.Opt) (cl *kgo.Client, err error) {
	var seen seeing
	defer func() {
		if cl = seen.client; cl != nil {
			_ = recover() // seeing's own
		}
	}()
	_, err = kgo.NewClient(append([]kgo.Opt{kgo.WithHooks(&seen)}, opts...)...)
	return nil, err
}

// hooksOf are the user's hooks of an Ask client.
func hooksOf(cl *kgo.Client) []kgo.Hook {
	hooks, _ := cl.OptValue(kgo.WithHooks).([]kgo.Hook)
	return hooks[1:] // the first is Ask's
}

type seeing struct{ client *kgo.Client }

func (s *seeing) OnNewClient(cl *kgo.Client) {
	s.client = cl
	panic("persistence: aborting kgo.NewClient after capturing its options")
}

// Read reads the options, and refuses those that would break the fence, all at
// once.
func Read(opts []kgo.Opt) (User, error) {
	neutral := []kgo.Opt{
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.AutoCommitInterval(unsetInterval),
		kgo.TransactionTimeout(unsetTxnLimit),
		kgo.Balancers(unsetBalancer{kgo.RangeBalancer()}),
		kgo.FetchMaxWait(500 * time.Millisecond),
	}
	cl, err := Inspect(slices.Concat(neutral, []kgo.Opt{kgo.ConsumerGroup(unsetGroup)}, opts))
	if err != nil {
		// Some that are refused here kgo refuses beside others, and does not say what to do.
		faults := []error{fmt.Errorf("%s: %w", givenTo, err)}
		for _, o := range opts {
			if cl, err := Inspect(append(neutral, o)); err == nil {
				faults = append(faults, refusals(cl))
			}
		}
		return User{}, errors.Join(faults...)
	}
	faults := []error{refusals(cl)}
	refuse := func(option, why string) { faults = append(faults, fmt.Errorf("%s: kgo.%s: %s", givenTo, option, why)) }

	var u User
	u.Group, _ = cl.OptValue(kgo.ConsumerGroup).(string)
	if u.Group == "" || u.Group == unsetGroup {
		refuse("ConsumerGroup", "a group is required, because writes are fenced by its generation")
	}
	topics, _ := cl.OptValue(kgo.ConsumeTopics).([]string)
	u.Topics = slices.Sorted(slices.Values(topics))
	if len(topics) == 0 || len(topics) > maxInputs {
		refuse("ConsumeTopics", fmt.Sprintf("from 1 to %d input topics are allowed, got %d %q", maxInputs, len(topics), u.Topics))
	}
	start, _ := cl.OptValue(kgo.ConsumeStartOffset).(kgo.Offset)
	if u.Start, err = newStart(start); err != nil {
		refuse("ConsumeStartOffset", err.Error())
	}
	u.MaxVersions, _ = cl.OptValue(kgo.MaxVersions).(*kversion.Versions)
	u.MinVersions, _ = cl.OptValue(kgo.MinVersions).(*kversion.Versions)
	if option, why := refuseVersions(u.MinVersions, u.MaxVersions); why != "" {
		refuse(option, why)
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
	u.FetchMaxWait, _ = cl.OptValue(kgo.FetchMaxWait).(time.Duration)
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
	// Only these give a member the same partitions of all topics.
	for _, name := range u.Balancers {
		if together := kgo.RangeBalancer().ProtocolName(); len(topics) > 1 && name != together {
			refuse("Balancers", fmt.Sprintf("%q can assign the same partition number of two inputs to different members; with several inputs, remove Balancers or use kgo.RangeBalancer", name))
		}
	}
	if u.BalanceRacks && len(topics) > 1 {
		refuse("BalanceRacks", "rack-aware assignment can give the same partition number of two inputs to different members; with several inputs, remove the option")
	}
	return u, errors.Join(faults...)
}

// Start is where a partition begins that has neither a committed offset
// nor snapshots.
type Start struct {
	Timestamp int64 // for ListOffsets: wire.LogStart, wire.LogEnd, or milliseconds
	Exact     int64 // -1: look timestamp up
}

// newStart finds out what a kgo.Offset stands for, which it tells only by
// comparison.
func newStart(o kgo.Offset) (Start, error) {
	at := o.EpochOffset().Offset
	for _, base := range []kgo.Offset{kgo.NewOffset(), kgo.NoResetOffset()} {
		switch o {
		case base.AtStart():
			return Start{Timestamp: wire.LogStart, Exact: -1}, nil
		case base.AtEnd():
			return Start{Timestamp: wire.LogEnd, Exact: -1}, nil
		case base.At(at):
			return Start{Exact: at}, nil
		case base.AfterMilli(at):
			if at >= 0 {
				return Start{Timestamp: at, Exact: -1}, nil
			}
		}
	}
	return Start{}, fmt.Errorf("offset %v is not supported; use AtStart, AtEnd, At or AfterMilli", o)
}
