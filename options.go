package persistence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafkaopts"
)

// Option configures New. Options are applied in order; a later one replaces an
// earlier one, except Kafka and OnMismatch, which add.
type Option interface{ apply(*config) }

type option func(*config)

func (o option) apply(c *config) { o(c) }

type config struct {
	kafka  []kgo.Opt
	others []kgo.Opt      // kafka, for the clients besides the group's member
	user   kafkaopts.User // read from kafka

	snapshotTopic    string
	stateless        bool
	prefix           string
	commitInterval   time.Duration
	maxWrites        int
	maxBytes         int
	stallTimeout     time.Duration
	recoveries       int
	revokeTimeout    time.Duration // 0: half of the shorter of rebalance and session timeout
	txnTimeout       time.Duration
	sharing          Sharing
	linger           time.Duration
	mergeWait        time.Duration
	tieOrder         []string
	create           bool
	replication      int16
	topicConfigs     map[string]string
	onMismatch       []mismatchChoice
	chosen           string // what the environment says of them
	recoveryMaxBytes int
	uncopied         bool
	handlerTimeout   time.Duration // 0: none
	stuckChoice      StuckChoice
	watched          bool // HandlerTimeout was given
	address          string
	inputPartitioner kgo.PartitionerHasher
	logger           *slog.Logger
	trace            Trace
}

func defaults() config {
	return config{
		commitInterval:   5 * time.Second,
		maxWrites:        math.MaxInt,
		maxBytes:         32 << 20,
		stallTimeout:     3 * time.Minute,
		recoveries:       8,
		recoveryMaxBytes: 32 << 20,
		txnTimeout:       time.Minute,
		mergeWait:        200 * time.Millisecond,
		replication:      -1,
		logger:           slog.Default(),
	}
}

// Kafka gives the franz-go options of the service: brokers, TLS, SASL, hooks,
// balancers, fetch sizes, partition callbacks. Required, with at least
// kgo.SeedBrokers, kgo.ConsumerGroup and kgo.ConsumeTopics with the input
// topics, of which there may be eight with the same number of partitions. They go to all clients that the module makes, those of the group's member, of the
// recoveries and of the producers; internal/kafkaopts has each option of kgo, and what becomes
// of it.
//
// Options that would break the fence are refused by New by name: an auto-commit
// or transactional id of one's own, read_uncommitted, acks other than all,
// direct partitions, regular expressions, share groups, versions from before Apache Kafka
// 2.5. The module sets DisableAutoCommit and read_committed itself, and fetches with a max
// wait of 500 ms unless kgo.FetchMaxWait says otherwise; with several inputs, of half of MergeWait at
// most. The user's own partition callbacks are called after the module's.
//
// Records are partitioned, compressed and divided into batches as the options say. A write
// goes at once and a transaction as a whole, within TransactionTimeout, so that the options
// for buffering, lingering and retrying records change nothing. An output without a topic
// goes to kgo.DefaultProduceTopic.
//
// Hooks are told of records as by kgo, and of the requests of all clients, side by side.
// HookNewClient and HookClientClosed are called for the group's member alone, so that a
// plugin for metrics registers them once.
//
// The values of kgo.WithContext are in every client's context. When it ends, Run ends as
// with its own, and what Close needs works until then.
//
// kgo.ConsumeStartOffset (or ConsumeResetOffset) says where a partition starts
// that has neither a committed offset nor snapshots: its start (the default),
// its end, an exact offset (or the nearest one that it has) or a time; say AtStart or AtEnd, since an offset that
// says neither is kgo's end. A position that has fallen out of the log
// is never reset: it ends the ownership with ErrInput.
func Kafka(opts ...kgo.Opt) Option {
	return option(func(c *config) { c.kafka = append(c.kafka, opts...) })
}

// SnapshotTopic names the compacted topic that holds the snapshots. Required,
// save with Stateless. It must have as many partitions as the input topic, and
// cleanup.policy=compact.
func SnapshotTopic(topic string) Option {
	return option(func(c *config) { c.snapshotTopic = topic })
}

// Stateless does without snapshots, in place of SnapshotTopic: for a loop that
// consumes, transforms and produces. Outputs and the input offset are in one
// transaction, under the same fence. There is no state to recover, so Recover and
// snapshots are refused, and only the offset tells what is done: Batch.Through
// must not pass an event whose outputs are not in this batch or an earlier one, and
// the outputs of an event beyond it would be made again after a crash.
func Stateless() Option {
	return option(func(c *config) { c.stateless = true })
}

// HandlerTimeout notices handlers that are stuck: while records wait, a handler
// has for d neither polled, nor advanced, nor had a write under way; or something
// that it does beside Poll has taken d (see Partition.Watch). At least 100 ms;
// without this option nobody looks, and a stuck handler keeps its partition as long
// as the process lives. A fold or a tick that may take long needs a longer d.
// Corresponds to max.poll.interval.ms, which franz-go does not have.
func HandlerTimeout(d time.Duration, then StuckChoice) Option {
	return option(func(c *config) { c.handlerTimeout, c.stuckChoice, c.watched = d, then, true })
}

// TransactionalIDPrefix is what the producers' transactional ids begin with:
// "PREFIX-snapshot-PARTITION". Required. It is like a group id: one for each
// service, the same for all its members and all its releases, and used by
// nobody else on the cluster. Stop the service to change it, since its members fence each
// other by these ids. ACLs need Write and Describe on
// transactional ids that begin with PREFIX-snapshot- (a prefixed pattern). Corresponds to transactional.id.
func TransactionalIDPrefix(prefix string) Option {
	return option(func(c *config) { c.prefix = prefix })
}

// CommitInterval is how often a partition's offset is committed that was advanced
// (Advance) and that no write has carried: in a small transaction of the partition's own, or in one
// with others (SharedTransactions). At least 10 ms; the default is 5 s. Corresponds to auto.commit.interval.ms.
func CommitInterval(d time.Duration) Option {
	return option(func(c *config) { c.commitInterval = d })
}

// MaxWritesPerTransaction bounds how many records one transaction
// carries. One Write, Delete or Apply is never split, so a larger one goes
// alone. At least 1; by default only MaxBytesPerTransaction bounds it, which is the
// fastest: a transaction costs the same, whatever it carries. Offset advances do not
// count.
func MaxWritesPerTransaction(n int) Option {
	return option(func(c *config) { c.maxWrites = n })
}

// MaxBytesPerTransaction bounds the bytes of keys, values and headers that one
// transaction carries, under the same rule as MaxWritesPerTransaction. At
// least 1; the default is 32 MiB.
func MaxBytesPerTransaction(n int) Option {
	return option(func(c *config) { c.maxBytes = n })
}

// RecoveryStallTimeout is how long a recovery may stand still before it fails
// with a *RecoveryStalledError. Each step forward restarts it, and time spent in
// the receiver does not count. It should exceed the longest transaction timeout
// of whoever writes to the snapshot topic. It also bounds what comes before a recovery,
// the takeover, after which Run ends. At least 1 ms; the default is 3 min.
func RecoveryStallTimeout(d time.Duration) Option {
	return option(func(c *config) { c.stallTimeout = d })
}

// RecoveryConcurrency bounds how many partitions recover at the same time; of
// those that wait the smallest goes first. At least 1; the default is 8.
func RecoveryConcurrency(n int) Option {
	return option(func(c *config) { c.recoveries = n })
}

// RecoveryMaxBytes bounds what all recoveries of the module together ask brokers
// for and have not delivered yet. Those that run have equal shares, and what was
// asked for under a larger share stays until it is delivered, so that just after
// others have started it may be half as much again. A batch that is larger than a
// share is read all the same, since the broker returns at least one, and
// compressed batches grow when they are decoded, one after another. At least 256
// KiB for each of RecoveryConcurrency; the default is 32 MiB.
func RecoveryMaxBytes(n int) Option {
	return option(func(c *config) { c.recoveryMaxBytes = n })
}

const maxLinger = 100 * time.Millisecond

const maxMergeWait = time.Minute

const minRecoveryBytes = 256 << 10

// fetchBytes is how much one fetch of a recovery asks for while this many run. A
// share holds one fetch that is under way, one that is being decoded, and about as
// much decoded.
func (c *config) fetchBytes(running int) int32 {
	return int32(min(c.recoveryMaxBytes/max(running, 1)/3, 16<<20))
}

// UncopiedSnapshots makes Recover hand over slices of the fetched batches
// instead of copies. It saves an allocation and a copy for each snapshot, and
// suits a receiver that decodes the bytes and drops them: one that keeps a
// slice keeps the whole batch in memory.
func UncopiedSnapshots() Option {
	return option(func(c *config) { c.uncopied = true })
}

// RevokeTimeout is how long the handlers of revoked partitions, all of them
// together, have to flush and return, from the moment that the group asks. It
// must be shorter than the group's rebalance timeout and session timeout
// (kgo.RebalanceTimeout, kgo.SessionTimeout), since the group waits meanwhile;
// the default is half of the shorter one. What is not flushed by then is
// refused, and processed again by the next owner.
func RevokeTimeout(d time.Duration) Option {
	return option(func(c *config) { c.revokeTimeout = d })
}

// Sharing says when partitions of a member commit together.
type Sharing int

const (
	// ShareWhenBusy shares transactions while many partitions commit at the same time. It is
	// the default.
	ShareWhenBusy Sharing = iota
	// ShareAlways shares them however few commit, also where it is one.
	ShareAlways
	// ShareNever has each partition commit alone, so that none waits for another.
	ShareNever
)

func (s Sharing) String() string {
	if s < ShareWhenBusy || s > ShareNever {
		return fmt.Sprintf("Sharing(%d)", int(s))
	}
	return [...]string{"ShareWhenBusy", "ShareAlways", "ShareNever"}[s]
}

// SharedTransactions says when partitions of a member commit in one transaction. What brokers do
// for a transaction hardly depends on its size, so this is many times cheaper for them. To callers
// nothing changes but the time that it takes.
func SharedTransactions(s Sharing) Option { return option(func(c *config) { c.sharing = s }) }

// TransactionLinger has each transaction wait so long for more before it begins. Each write takes
// longer by that, and brokers have less to do: with many partitions that each write now and then,
// far less. At most 100 ms; by default none waits but a shared one, for some
// milliseconds. Corresponds to linger.ms.
func TransactionLinger(d time.Duration) Option { return option(func(c *config) { c.linger = d }) }

// MergeWait limits how long events wait for an open transaction on another input. Poll merges several inputs by
// timestamp, so that a profile that was written before an order comes before it. When the limit expires, Poll
// continues without the records that the transaction blocks, logs a warning and calls Trace.MergeWaitExpired.
//
// The limit does not apply to committed records: Poll waits for them however slow the network is, and while their
// leader is unavailable. PartitionHealth.Merge shows the input that Poll waits for.
//
// At most 1 min; the default is 200 ms. 0 disables all waiting: Poll merges only what has been fetched, so the order
// across inputs depends on timing.
func MergeWait(d time.Duration) Option { return option(func(c *config) { c.mergeWait = d }) }

// MergeTieOrder sets the order of events from different inputs that have the same timestamp, which Kafka stores in
// milliseconds. The listed inputs come first, in this order. The others follow in the default order: the primary
// input (Partition.Topic), then by name. List the table side of a join, as in MergeTieOrder("profiles"). New rejects
// a topic that is not an input or is listed twice.
func MergeTieOrder(topics ...string) Option {
	topics = slices.Clone(topics)
	return option(func(c *config) { c.tieOrder = topics })
}

// TransactionTimeout is when the broker aborts a transaction on its own, and
// also how long a write is retried before it fails, or up to twice that behind others. At least 1 s and at most the
// broker's transaction.max.timeout.ms; the default is 1 min. Corresponds to
// transaction.timeout.ms.
func TransactionTimeout(d time.Duration) Option {
	return option(func(c *config) { c.txnTimeout = d })
}

// CreateSnapshotTopic makes Run create the snapshot topic if it is missing,
// with the partition count of the input topic, cleanup.policy=compact, and
// this replication factor (-1: the cluster's default). The configs are the
// topic's further settings. Without this option a missing topic is an error.
func CreateSnapshotTopic(replication int16, configs map[string]string) Option {
	return option(func(c *config) { c.create, c.replication, c.topicConfigs = true, replication, configs })
}

// OnMismatch says what a takeover does when the committed offset, the snapshots
// and the input do not agree; each Mismatch says which choices it has in the
// error, and which is the default: Fail wherever events or snapshots would be
// lost, Resume for OffsetMissing, Accept for OffsetBehind. Whatever the choice,
// it is logged, and told to Trace.Mismatch.
//
// Set anything else than the default for one deployment, once the cause has been
// dealt with: the first commit of the new owner makes everything agree again.
//
// A program as it is can be told, too, in its environment, which comes after its options:
//
//	PERSISTENCE_ON_MISMATCH=OffsetAhead=Resume,SnapshotsEmptied=Accept
func OnMismatch(m Mismatch, c Choice) Option {
	return option(func(cfg *config) { cfg.onMismatch = append(cfg.onMismatch, mismatchChoice{m, c}) })
}

type mismatchChoice struct {
	mismatch Mismatch
	choice   Choice
}

// mismatchVariable has choices for a program as it is.
const mismatchVariable = "PERSISTENCE_ON_MISMATCH"

// parseChoices reads them, such as OffsetAhead=Resume,SnapshotsEmptied=Accept.
func parseChoices(text string) (all []mismatchChoice, err error) {
	for part := range strings.SplitSeq(text, ",") {
		name, choice, _ := strings.Cut(strings.TrimSpace(part), "=")
		m := slices.IndexFunc(mismatches[:], func(m mismatchFacts) bool { return m.name == name })
		c := slices.Index(choiceNames[:], choice)
		if m < 0 || c < 0 {
			return nil, fmt.Errorf("%s=%s: invalid entry %q; use comma-separated MISMATCH=CHOICE pairs, such as OffsetAhead=Resume", mismatchVariable, text, part)
		}
		all = append(all, mismatchChoice{Mismatch(m), Choice(c)})
	}
	return all, nil
}

// choice is what to do about a mismatch.
func (c *config) choice(m Mismatch) Choice {
	for _, o := range slices.Backward(c.onMismatch) {
		if o.mismatch == m {
			return o.choice
		}
	}
	return mismatches[m].choices[0]
}

// Logger receives what an operator wants to know: Info for changes of
// ownership, Warn for what was survived, Error for what needs a person. The
// default is slog.Default().
func Logger(l *slog.Logger) Option {
	return option(func(c *config) { c.logger = l })
}

// WithTrace sets the functions that follow what the module does.
func WithTrace(t Trace) Option {
	return option(func(c *config) { c.trace = t })
}

// newConfig applies the options and reports all faults together.
func newConfig(opts []Option) (config, error) {
	c := defaults()
	for _, o := range opts {
		if o != nil {
			o.apply(&c)
		}
	}
	c.trace = c.trace.and(Trace{})
	var faults []error
	fault := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }

	switch {
	case c.stateless && c.snapshotTopic != "":
		fault("SnapshotTopic %q: not allowed together with Stateless, which has no snapshots", c.snapshotTopic)
	case c.stateless && c.create:
		fault("CreateSnapshotTopic: not allowed together with Stateless, which has no snapshots")
	case c.stateless:
	case c.snapshotTopic == "":
		fault(`SnapshotTopic "": a topic name is required, or Stateless for a service without state`)
	case !isTopicName(c.snapshotTopic):
		fault("SnapshotTopic %q: "+topicNames, c.snapshotTopic, maxTopicName)
	}
	if c.prefix == "" {
		fault(`TransactionalIDPrefix "": a name that no other service on the cluster uses is required`)
	}
	if len(c.prefix) > maxPrefix {
		fault("TransactionalIDPrefix of %d characters: at most %d are allowed", len(c.prefix), maxPrefix)
	}
	if c.commitInterval < 10*time.Millisecond {
		fault("CommitInterval %v: must be at least 10ms", c.commitInterval)
	}
	if c.maxWrites < 1 {
		fault("MaxWritesPerTransaction %d: must be at least 1", c.maxWrites)
	}
	if c.maxBytes < 1 {
		fault("MaxBytesPerTransaction %d: must be at least 1", c.maxBytes)
	}
	if c.stallTimeout < time.Millisecond {
		fault("RecoveryStallTimeout %v: must be at least 1ms", c.stallTimeout)
	}
	if c.recoveries < 1 {
		fault("RecoveryConcurrency %d: must be at least 1", c.recoveries)
	}
	if c.recoveryMaxBytes < minRecoveryBytes*c.recoveries {
		fault("RecoveryMaxBytes %d: must be at least %d (%d times RecoveryConcurrency %d)", c.recoveryMaxBytes, minRecoveryBytes*c.recoveries, minRecoveryBytes, c.recoveries)
	}
	if c.chosen = os.Getenv(mismatchVariable); c.chosen != "" {
		choices, err := parseChoices(c.chosen)
		if err != nil {
			faults = append(faults, err)
		}
		c.onMismatch = append(c.onMismatch, choices...)
	}
	for _, o := range c.onMismatch {
		if !o.mismatch.known() {
			fault("OnMismatch(%s, %v): unknown mismatch", o.mismatch.String(), o.choice)
		} else if allowed := mismatches[o.mismatch].choices; !slices.Contains(allowed, o.choice) {
			fault("OnMismatch(%s, %v): only %v are allowed", o.mismatch.String(), o.choice, allowed)
		}
	}
	if c.txnTimeout < time.Second || c.txnTimeout > maxTransactionTimeout {
		fault("TransactionTimeout %v: must be at least 1s and at most %v, and must not exceed the broker's transaction.max.timeout.ms", c.txnTimeout, maxTransactionTimeout)
	}
	if c.sharing < ShareWhenBusy || c.sharing > ShareNever {
		fault("SharedTransactions(%v): must be ShareWhenBusy, ShareAlways or ShareNever", c.sharing)
	}
	if c.linger < 0 || c.linger > maxLinger {
		fault("TransactionLinger %v: must be at least 0s and at most %v", c.linger, maxLinger)
	}
	if c.mergeWait < 0 || c.mergeWait > maxMergeWait {
		fault("MergeWait %v: must be at least 0s and at most %v", c.mergeWait, maxMergeWait)
	}
	if err := checkAddress(c.address); err != nil {
		faults = append(faults, err)
	}
	if c.create && c.replication != -1 && c.replication < 1 {
		fault("CreateSnapshotTopic replication %d: must be at least 1, or -1 for the cluster's default", c.replication)
	}
	if v, ok := c.topicConfigs["cleanup.policy"]; ok && v != "compact" {
		fault("CreateSnapshotTopic cleanup.policy=%s: only compact is allowed, since anything else deletes state", v)
	}
	if c.watched && c.handlerTimeout < 100*time.Millisecond {
		fault("HandlerTimeout %v: must be at least 100ms", c.handlerTimeout)
	}
	if c.stuckChoice != Report && c.stuckChoice != EndRun {
		fault("HandlerTimeout %v: must be Report or EndRun", c.stuckChoice)
	}
	if c.logger == nil {
		fault("Logger nil: a *slog.Logger is required; use slog.New(slog.DiscardHandler) to disable logging")
	}
	user, err := kafkaopts.Read(c.kafka)
	if err != nil {
		faults = append(faults, err)
	} else {
		c.user = user
		// What has to be flushed, committed and left when the user's context ends needs clients.
		c.kafka = append(c.kafka, kgo.WithContext(context.WithoutCancel(user.Context)))
		c.others = kafkaopts.TrafficOnly(c.kafka, user.Hooks)
		limit := min(user.RebalanceTimeout, user.SessionTimeout)
		switch {
		case c.revokeTimeout == 0:
			c.revokeTimeout = limit / 2
		case c.revokeTimeout < 0 || c.revokeTimeout >= limit:
			fault("RevokeTimeout %v: must be more than 0 and less than %v, the shorter of the group's rebalance timeout (%v) and session timeout (%v)",
				c.revokeTimeout, limit, user.RebalanceTimeout, user.SessionTimeout)
		}
		for i, topic := range c.tieOrder {
			if !slices.Contains(user.Topics, topic) {
				fault("MergeTieOrder %q: not an input; kgo.ConsumeTopics has %q", topic, user.Topics)
			} else if slices.Contains(c.tieOrder[:i], topic) {
				fault("MergeTieOrder %q: listed twice; list each input at most once", topic)
			}
		}
		if slices.Contains(user.Topics, c.snapshotTopic) {
			fault("SnapshotTopic %q: it is an input topic; snapshots need a topic of their own", c.snapshotTopic)
		}
	}
	if len(faults) > 0 {
		return config{}, fmt.Errorf("persistence: invalid configuration:\n%w", errors.Join(faults...))
	}
	return c, nil
}

const (
	maxPrefix = 249
	// What fits the protocol's milliseconds.
	maxTransactionTimeout = math.MaxInt32 * time.Millisecond
)
