package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/kafkaopts"
	"github.com/kafkafence/persistence/internal/wire"
)

// Table is a compacted topic that somebody else writes to: a service's snapshots, or any other. Package
// flow has typed views of one.
type Table struct {
	Topic string // required
	// Each gets the committed records of a partition, oldest first: a later one of a key replaces an earlier
	// one, and a nil Value means that the key is gone. It is called for several partitions at once. What
	// it gets is its own to keep. Its error ends Follow. Required.
	Each func(partition int32, s Snapshot) error
	// Forget is called when what a partition has given may be outdated, since its log was truncated, deleted or
	// made anew: all that is there comes again. Required.
	Forget func(partition int32)
	// CaughtUp is called when everything has come that a partition had when it was begun with, and again
	// after Forget. May be nil.
	CaughtUp func(partition int32)
	// Ready is called once, when all partitions have caught up. May be nil.
	Ready func()
	// StallTimeout is as RecoveryStallTimeout, and has its default.
	StallTimeout time.Duration
	// Logger is slog.Default() by default.
	Logger *slog.Logger
}

// tableInterval is how often it is looked whether the topic has more partitions, or is another one, and tablePause how
// soon again where it could not be read anew.
const (
	tableInterval = 30 * time.Second
	tablePause    = 5 * time.Second
)

// Follow reads the table, and goes on with what is written to it until ctx ends, or that of kgo.WithContext. Then it
// returns nil. The options say how the cluster is reached, as those of Kafka; what they say about groups and topics does
// not count. Hooks that register something with a client, as kprom does, need an instance of their own. ACLs: Read and DescribeConfigs on the topic.
//
// It rides out brokers that are away; where that takes longer than the topic's delete.retention.ms, a day by default,
// it may miss that keys were deleted. Errors: the topic does not exist or is not compacted; a
// *RecoveryStalledError, while it catches up; that of Each.
func (t Table) Follow(ctx context.Context, kafka ...kgo.Opt) error {
	if t.Topic == "" || t.Each == nil || t.Forget == nil || t.StallTimeout < 0 {
		return fmt.Errorf("persistence: Table: Topic, Each and Forget are required, and no StallTimeout below 0; they are %q, %t, %t and %v", t.Topic, t.Each != nil, t.Forget != nil, t.StallTimeout)
	}
	if t.Logger == nil {
		t.Logger = slog.Default()
	}
	f, err := newFollower(t, kafka)
	if err != nil {
		return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
	}
	defer f.close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(f.consumer.Context(), cancel)() // which the options may have set
	if err := f.run(ctx); err != nil && ctx.Err() == nil {
		return fmt.Errorf("persistence: table %s: %w", t.Topic, err)
	}
	return nil
}

// follower catches up with each partition as a recovery does, and has a consumer of kgo for what comes then.
type follower struct {
	Table
	topic    wire.Topic
	reader   *kgo.Client
	readers  *readers
	consumer *kgo.Client
	slots    *recoverySlots
	reading  sync.WaitGroup
	fail     context.CancelCauseFunc // ends run
	known    map[int32]func()        // partitions that are followed, or will be once they are read, each with what ends its reading
	broken   []int32                 // those that have to be begun with anew
	outdated atomic.Bool             // a reading has found that the topic was made anew
}

func newFollower(t Table, kafka []kgo.Opt) (*follower, error) {
	// It is no member of a group, and asks for partitions itself. kgo refuses some of a group's options without one.
	plain := slices.DeleteFunc(slices.Clone(kafka), func(o kgo.Opt) bool { return ofGroup(reflect.ValueOf(o)) || ofPatterns(o) })
	plain = append(plain, kgo.ConsumeTopics(), kgo.ConsumePartitions(nil), kgo.DisableClientMetrics())
	others, err := kafkaopts.Others(plain)
	if err != nil {
		return nil, err
	}
	others = append(slices.Clip(others), kgo.MinVersions(nil)) // as for a module's readers; the consumer minds the user's
	reader, err := kgo.NewClient(others...)
	if err != nil {
		return nil, err
	}
	// A limit for decompressing is against strangers' input. Over it, kgo would never fetch the partition again.
	consumer, err := kgo.NewClient(append(plain, kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.ConsumeResetOffset(kgo.NoResetOffset()), kgo.MaxDecompressBatchBytes(math.MaxInt32))...)
	if err != nil {
		reader.Close()
		return nil, err
	}
	return &follower{Table: t, topic: wire.Topic{Name: t.Topic}, reader: reader, consumer: consumer, slots: newRecoverySlots(defaults().recoveries), known: make(map[int32]func()),
		readers: newReaders(reader, func() (*kgo.Client, error) { return kgo.NewClient(others...) })}, nil
}

// ofGroup reports whether an option is one of kgo's for groups, also where a type of the user's embeds it.
func ofGroup(o reflect.Value) bool {
	switch {
	case !o.IsValid():
		return false
	case o.Type().Implements(reflect.TypeFor[kgo.GroupOpt]()):
		return true
	case o.Kind() == reflect.Interface || o.Kind() == reflect.Pointer:
		return ofGroup(o.Elem())
	case o.Kind() != reflect.Struct:
		return false
	}
	for i := range o.Type().NumField() {
		if o.Type().Field(i).Anonymous && ofGroup(o.Field(i)) {
			return true
		}
	}
	return false
}

// ofPatterns reports whether an option is about topics that are named by patterns. A client that consumes such takes no
// partitions that it is asked to.
func ofPatterns(o kgo.Opt) bool {
	cl, err := kafkaopts.Ask([]kgo.Opt{o})
	if err != nil { // as with kgo.ConsumeExcludeTopics alone
		_, err = kafkaopts.Ask([]kgo.Opt{kgo.ConsumeRegex(), o})
		return err == nil
	}
	return cl.OptValue(kgo.ConsumeRegex) == true
}

func (f *follower) close() {
	f.consumer.Close()
	f.readers.close()
}

func (f *follower) run(ctx context.Context) error {
	ctx, f.fail = context.WithCancelCause(ctx)
	defer f.reading.Wait()
	defer f.fail(nil)
	partitions, err := f.lookUp(ctx)
	if err != nil {
		return err
	}
	if err := f.checkPolicy(ctx); err != nil {
		return err
	}
	f.catchUp(ctx, partitions)
	for f.reading.Wait(); f.outdated.Load() && sleep(ctx, tablePause); f.reading.Wait() {
		f.look(ctx)
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	if f.Ready != nil {
		f.Ready()
	}
	for looked := time.Now(); ctx.Err() == nil; {
		bounded, cancel := context.WithTimeout(ctx, tablePause)
		fetches := f.consumer.PollFetches(bounded)
		cancel()
		before, pause := len(f.broken), tableInterval
		if err := f.take(fetches); err != nil {
			return err
		}
		if now := f.broken[before:]; len(now) > 0 {
			f.consumer.RemoveConsumePartitions(map[string][]int32{f.Topic: now}) // else it would say so again and again
			pause = 0
		} else if before > 0 || f.outdated.Load() { // the topic is not there now, or was made anew again
			pause = tablePause
		}
		if time.Since(looked) >= pause {
			f.look(ctx)
			looked = time.Now()
		}
	}
	return context.Cause(ctx)
}

// lookUp finds the topic's partitions.
func (f *follower) lookUp(ctx context.Context) ([]int32, error) {
	topics, err := kadm.NewClient(f.reader).ListTopics(kadm.WithAuthorizedOps(ctx), f.Topic) // past kgo's cache
	if err == nil {
		err = topics[f.Topic].Err
	}
	if err != nil {
		return nil, err
	}
	f.topic.ID = topics[f.Topic].ID
	return topics[f.Topic].Partitions.Numbers(), nil
}

func (f *follower) checkPolicy(ctx context.Context) error {
	configs, err := kadm.NewClient(f.reader).DescribeTopicConfigs(ctx, f.Topic)
	var of kadm.ResourceConfig
	if err == nil {
		of, err = configs.On(f.Topic, nil)
	}
	if err = cmp.Or(err, of.Err); err != nil {
		if !errors.Is(err, kerr.TopicAuthorizationFailed) {
			return err
		}
		f.Logger.Warn("the table's settings may not be read, so they are not checked: its cleanup.policy must have compact; allow DescribeConfigs on the topic", "topic", f.Topic, "error", err)
		return nil
	}
	for _, c := range of.Configs {
		if c.Key == "cleanup.policy" && c.Value != nil && !strings.Contains(*c.Value, "compact") {
			return fmt.Errorf("it has cleanup.policy=%s, where compact is needed: else keys that do not change would be lost", *c.Value)
		}
	}
	return nil
}

// catchUp has partitions read from their start, side by side, and each followed from where that came to. It does not
// wait: an open transaction can hold one up for long, and the others go on.
func (f *follower) catchUp(ctx context.Context, partitions []int32) {
	topic := f.topic
	for _, id := range partitions {
		ctx, cancel := context.WithCancel(ctx)
		over := make(chan struct{})
		f.known[id] = func() { cancel(); <-over }
		read := func() {
			defer close(over)
			defer cancel()
			at, err := f.recover(ctx, topic, id)
			if err == nil {
				f.caughtUp(id)
				f.consumer.AddConsumePartitions(map[string]map[int32]kgo.Offset{f.Topic: {id: at}})
			} else if errors.Is(err, cursor.ErrRecreated) {
				f.outdated.Store(true) // look begins anew with all
			} else if ctx.Err() == nil {
				f.fail(err)
			}
		}
		f.reading.Go(func() { unlessExited(read, func() { f.fail(errExited) }) })
	}
}

func (f *follower) caughtUp(id int32) {
	if f.CaughtUp != nil {
		f.CaughtUp(id)
	}
}

func (f *follower) recover(ctx context.Context, topic wire.Topic, id int32) (kgo.Offset, error) {
	r := newReading(f.reader, topic, id, f.StallTimeout, f.Logger.With("topic", f.Topic, "partition", id))
	r.keep, r.slots, r.readers = keepCopies, f.slots, f.readers
	err := r.run(ctx, noPosition, func(rec *kgo.Record) error { return f.deliver(id, rec) }, func() { f.Forget(id) })
	return kgo.NewOffset().At(r.info.Position).WithEpoch(r.epoch), err
}

func (f *follower) deliver(id int32, rec *kgo.Record) error {
	seen := unscanned
	user, source := seen.add(rec)
	return f.Each(id, Snapshot{Key: rec.Key, Value: rec.Value, SourceOffset: source, Headers: user, LogOffset: rec.Offset, Timestamp: rec.Timestamp})
}

// take hands over what is new.
func (f *follower) take(fetches kgo.Fetches) (err error) {
	fetches.EachPartition(func(p kgo.FetchTopicPartition) {
		_, loss := errors.AsType[*kgo.ErrDataLoss](p.Err)
		switch {
		case err != nil || p.Err == nil || errors.Is(p.Err, context.DeadlineExceeded) || errors.Is(p.Err, context.Canceled):
		case p.Partition >= 0 && (loss || isAny(p.Err, kerr.OffsetOutOfRange, kerr.UnknownTopicID)): // the position says nothing any more
			f.Logger.Warn("the table's log is not what it was; reading it anew", "topic", f.Topic, "partition", p.Partition, "error", p.Err)
			f.broken = append(f.broken, p.Partition)
		case errors.Is(p.Err, kgo.ErrMaxDecompress): // by a decompressor of the user's: kgo does not fetch the partition again
			err = p.Err
		default:
			f.Logger.Warn("the table cannot be read; trying again", "topic", f.Topic, "partition", p.Partition, "error", p.Err)
		}
		copyBytes(p.Records)
		for _, rec := range p.Records {
			if err == nil && rec.Key != nil && !rec.Attrs.IsControl() && !slices.Contains(f.broken, p.Partition) {
				err = f.deliver(p.Partition, rec)
			}
		}
	})
	return err
}

// look begins with partitions that are new, and anew with those that are broken, or with all if the topic is
// another one.
func (f *follower) look(ctx context.Context) {
	before := f.topic.ID
	partitions, err := f.lookUp(ctx)
	if err != nil {
		f.Logger.Warn("the table's topic is not told; asking again", "topic", f.Topic, "error", err)
		return
	}
	anew := f.topic.ID != before || f.outdated.Load()
	if anew {
		f.Logger.Warn("the table's topic was made anew; reading it", "topic", f.Topic)
		f.broken = slices.Collect(maps.Keys(f.known))
	}
	for _, id := range f.broken {
		if end := f.known[id]; end != nil {
			end()
		}
	}
	if anew { // and no reading is left
		f.outdated.Store(false)
		f.consumer.PurgeTopicsFromConsuming(f.Topic) // which has the old one's id
	}
	for _, id := range f.broken {
		delete(f.known, id)
		if f.Forget(id); !slices.Contains(partitions, id) {
			f.caughtUp(id) // with nothing
		}
	}
	f.broken = nil
	f.catchUp(ctx, slices.DeleteFunc(partitions, func(id int32) bool { return f.known[id] != nil }))
}
