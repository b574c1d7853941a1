package kafkaopts

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file derives the options of a module's clients from the user's. Except for those of ReusableOptions, the
// options that one call returns are for one client.

// keepOptions stores the options from which u was read. settings is the result of Inspect for them.
func (u *User) keepOptions(opts []kgo.Opt, settings *kgo.Client) {
	opts = withLoginTimeout(opts, settings)

	// The clients must outlive the user's context to flush, commit and leave the group.
	u.consumerOpts = append(slices.Clone(opts), kgo.WithContext(context.WithoutCancel(u.Context)))
	u.otherOpts = trafficOnly(u.consumerOpts, u.Hooks)
	u.brokers = wire.NewBrokerWatch(settings, u.ReusableOptions())
}

// NewBrokerWatch returns a watch for clients with the given options, which must neither consume nor join a group.
func NewBrokerWatch(opts []kgo.Opt) (*wire.BrokerWatch, error) {
	settings, err := Inspect(opts)
	if err != nil {
		return nil, err
	}
	return wire.NewBrokerWatch(settings, trafficOnly(opts, hooksOf(settings))), nil
}

// ConsumerOptions returns the options of the consumer group client. The client starts without
// topics, so it joins the group only when Run adds the inputs.
func (u *User) ConsumerOptions(mergeWait time.Duration) []kgo.Opt {
	defaults := []kgo.Opt{kgo.RecheckPreferredReplicaInterval(defaultReplicaRecheck)}
	return slices.Concat(defaults, u.consumerOpts, u.brokers.Options(), []kgo.Opt{
		kgo.FetchMaxWait(u.InputFetchWait(mergeWait)),
		kgo.ConsumeTopics(),
		kgo.DisableAutoCommit(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		// Transaction markers show how far the input has been read. Handlers never see them.
		kgo.KeepControlRecords(),
		// An error that kgo retries can persist, so the poller must see it to report it.
		kgo.KeepRetryableFetchErrors(),
		// Missing offsets are resolved at takeover; AtStart only marks them.
		kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
	})
}

// defaultReplicaRecheck replaces kgo's default of 30 minutes by that of the Java client. A follower that has stopped replicating
// answers fetches without an error, so with kgo.Rack the input stands still until the consumer asks the leader again.
const defaultReplicaRecheck = 5 * time.Minute

// defaultFetchMaxWait replaces kgo's default of 5 s.
const defaultFetchMaxWait = 500 * time.Millisecond

// InputFetchWait returns the consumer's kgo.FetchMaxWait. A partition that starts or resumes is missing from the fetches in
// flight, which kgo cannot interrupt. So the user's value is capped: the partition's buffer must last until those fetches
// return, and the events of other inputs wait for them too.
func (u *User) InputFetchWait(mergeWait time.Duration) time.Duration {
	wait := u.FetchMaxWait
	if u.fetchMinBytes <= 1 { // with kgo.FetchMinBytes, the user wants records to wait
		wait = min(wait, defaultFetchMaxWait)
	}
	if len(u.Topics) > 1 && mergeWait != 0 {
		wait = min(wait, 100*time.Millisecond, max(20*time.Millisecond, mergeWait/2))
	}
	return wait
}

// nonConsumerOptions returns the options common to all clients except the consumer. They still name
// the group, but a client without topics never joins it.
func (u *User) nonConsumerOptions() []kgo.Opt {
	return slices.Concat(u.otherOpts, []kgo.Opt{
		kgo.ConsumeTopics(),
		kgo.OnPartitionsAssigned(nil),
		kgo.OnPartitionsRevoked(nil),
		kgo.OnPartitionsLost(nil),
		kgo.DisableAutoCommit(),
		kgo.DisableClientMetrics(),
		// Run checks the brokers' versions itself. Transaction requests, and fetches that the leader must
		// not redirect to a follower, use older versions on purpose.
		kgo.MinVersions(nil),
		kgo.MaxVersions(wire.LimitVersions(u.MaxVersions)),
		// All partitions share one compressor.
		kgo.WithCompressor(u.Compressor),
		kgo.ProducerBatchCompression(u.Codecs...),
	})
}

// ReaderOptions returns the options of the clients used for lookups and recovery.
func (u *User) ReaderOptions() []kgo.Opt {
	return append(u.ReusableOptions(), u.brokers.Options()...)
}

// ReusableOptions returns ReaderOptions without the wire.BrokerWatch, so any number of clients can use the result.
func (u *User) ReusableOptions() []kgo.Opt {
	return append(u.nonConsumerOptions(),
		// kgo caches a topic's leaders for this long, unless a leader rejects a request. Taking over many
		// partitions looks them up thousands of times, and each metadata response lists all partitions.
		kgo.MetadataMinAge(min(time.Second, u.MetadataMinAge)),
		kgo.RetryTimeoutFn(u.readerRetryTimeout))
}

// listRetryTimeout lets kgo repeat a ListOffsets request twice, which is enough to replace a leader that it has cached.
const listRetryTimeout = time.Second

// readerRetryTimeout limits how long kgo repeats a request. Partitions share a ListOffsets request, so a leader that is down would
// hold up those of other leaders, and its outage would go unreported meanwhile. The callers retry by themselves.
func (u *User) readerRetryTimeout(key int16) time.Duration {
	timeout := u.retryTimeout(key)
	if key != kmsg.ListOffsets.Int16() {
		return timeout
	}
	return min(cmp.Or(timeout, listRetryTimeout), listRetryTimeout) // 0 means no limit
}

// ProducerOptions returns the options of the clients that the partitions' producers share. The
// cluster's transaction.version determines their request versions.
func (u *User) ProducerOptions(transactionVersion int16) []kgo.Opt {
	versions := kgo.MaxVersions(wire.PinVersions(u.MaxVersions, transactionVersion))
	return slices.Concat(u.nonConsumerOptions(), u.brokers.Options(), []kgo.Opt{versions})
}

// ShareBrokerWatch makes u's later clients learn of a silent broker from those of another module, and the other way round.
func (u *User) ShareBrokerWatch(other *User) { u.brokers = other.brokers }

// Brokers returns the watch that has all clients with u's options.
func (u *User) Brokers() *wire.BrokerWatch { return u.brokers }
