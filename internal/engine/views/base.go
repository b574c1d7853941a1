package views

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// viewBase is the part of Memory and Stored that does not depend on where the rows are: the
// lifecycle, the status and the calls of the Config's functions.
type viewBase struct {
	topic        string
	logger       *slog.Logger                      // nil for slog.Default()
	maxStaleness time.Duration                     // Ready fails if the view is staler; 0 for no limit
	undecodable  func(key string, err error) error // Config.Undecodable; nil if no row may be skipped
	// countUndecodable returns the numbers of keys whose undecodable row awaits Config.Undecodable, and that
	// were skipped. It is called with mu held.
	countUndecodable func() (undecided, skipped int)

	ids schemaIDs // for the warning about keys with different schema IDs

	ready      chan struct{}           // closed when the first load has ended
	done       chan struct{}           // closed when Run returns
	failureCtx context.Context         // canceled, with the cause, when a Config callback or an undecodable row fails the view
	setFailure context.CancelCauseFunc // cancels failureCtx, which makes Run return
	transient  wait.Reminder           // spaces the log lines about the codec's transient errors
	err        error                   // Run's result; read only after done is closed

	mu         sync.RWMutex              // guards the fields below, and the rows of a Memory
	partitions map[int32]follow.Progress // how far each partition has been read; the goroutines that follow the topic write it
	startedAt  time.Time                 // when Run was called
}

// newViewBase validates cfg. It reports the problems in cfg together with errs.
func newViewBase(cfg Config, errs ...error) (*viewBase, error) {
	if err := errors.Join(append(errs, cfg.check())...); err != nil {
		return nil, fmt.Errorf("flow: invalid ViewConfig: %w", err)
	}
	v := &viewBase{topic: cfg.Topic, logger: cfg.Logger, maxStaleness: cfg.MaxStaleness, undecodable: cfg.Undecodable,
		ready: make(chan struct{}), done: make(chan struct{}), partitions: make(map[int32]follow.Progress)}
	v.failureCtx, v.setFailure = context.WithCancelCause(context.Background())
	v.ids.isWatching.Store(codecs.IsFramed(cfg.Codec))
	return v, nil
}

func (v *viewBase) log() *slog.Logger { return cmp.Or(v.logger, slog.Default()).With("topic", v.topic) }

// run calls follow, and publishes the result through v.err and v.done. If a callback has failed the view, that
// failure replaces the error of follow. follow must return when failureCtx ends. A view runs only once, so a
// second call fails.
func (v *viewBase) run(follow func() error) error {
	v.mu.Lock()
	alreadyRun := !v.startedAt.IsZero()
	v.startedAt = cmp.Or(v.startedAt, time.Now())
	v.mu.Unlock()
	if alreadyRun {
		return errors.New("flow: View.Run was already called; create a new View")
	}

	defer close(v.done)
	err := follow()
	v.err = cmp.Or(context.Cause(v.failureCtx), err)
	return v.err
}

// markReady ends the first load. Calls must be sequential.
func (v *viewBase) markReady() {
	if v.failureCtx.Err() == nil && !wait.IsClosed(v.ready) {
		close(v.ready)
	}
}

// Ready blocks until the first load has ended. It fails if Run has failed or the view is stale.
func (v *viewBase) Ready(ctx context.Context) error {
	// Several of these may hold at once, so the switch below decides which one counts.
	select {
	case <-v.ready:
	case <-v.done:
	case <-ctx.Done():
	}

	stopped := wait.IsClosed(v.done)
	switch {
	case stopped && v.err != nil:
		return v.err
	case wait.IsClosed(v.ready):
		return v.checkStaleness()
	case stopped:
		return fmt.Errorf("flow: the view of %s stopped before it finished loading", v.topic)
	default:
		return fmt.Errorf("flow: the view of %s is still loading: %w", v.topic, context.Cause(ctx))
	}
}

// withClient calls read with a new client, and a context that also ends when the view fails. It adds the topic
// to read's error.
func (v *viewBase) withClient(ctx context.Context, kafka []kgo.Opt, read func(context.Context, *kgo.Client) error) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(v.failureCtx, stop)()

	err := kafkaopts.WithTableClient(ctx, kafka, func(ctx context.Context, cl *kgo.Client) error {
		wire.ThrottlingOf(cl).LogTo(v.log())
		return read(ctx, cl)
	})
	if errors.Is(err, format.ErrUnknownKind) {
		err = fmt.Errorf("%w: %w", persistence.ErrSnapshotFormat, err)
	}
	if err != nil {
		return fmt.Errorf("flow: the view of %s: %w", v.topic, err)
	}
	return nil
}

// diagnose adds the cause to the error of a stalled load. It returns other errors unchanged.
func (v *viewBase) diagnose(ctx context.Context, cl *kgo.Client, err error) error {
	s, stalled := errors.AsType[*follow.StalledError](err)
	if !stalled {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()

	facts := diagnose.Collect(ctx, cl, v.topic, s.Partition, s.Target, s.LeaderEpoch)
	return &persistence.RecoveryStalledError{
		Topic:     v.topic,
		Partition: s.Partition,
		Target:    s.Target,
		Position:  s.Position,
		Stalled:   time.Since(s.Since),
		Diagnosis: diagnose.ExplainStall(facts),
		Cause:     s.Cause,
	}
}

// Status has the fields of flow.ViewStatus.
type Status struct {
	CaughtUp    bool
	Lag         int64
	AsOf        time.Time
	Staleness   time.Duration
	Undecodable int
	Err         error
}

// Status reports how current the view is.
func (v *viewBase) Status() Status {
	v.mu.RLock()
	defer v.mu.RUnlock()

	var s Status
	for id, p := range v.partitions {
		s.Lag += p.End - p.Next
		if p.Err != nil && s.Err == nil {
			s.Err = fmt.Errorf("partition %d: %w", id, p.Err)
		}
	}

	asOf, loading := v.oldestAsOf()
	undecided, skipped := v.countUndecodable()
	s.Undecodable = skipped
	if wait.IsClosed(v.ready) { // a view is not current as of any time until its first load has ended
		s.AsOf = asOf
		hasReadAll := !loading && s.Lag == 0
		s.CaughtUp = hasReadAll && s.Err == nil && undecided == 0
	}
	if !v.startedAt.IsZero() {
		s.Staleness = time.Since(cmp.Or(s.AsOf, v.startedAt))
	}

	if wait.IsClosed(v.done) {
		s.CaughtUp = false
		s.Err = v.err
	}
	return s
}

// Sync blocks until the view has everything that was committed before the call.
func (v *viewBase) Sync(ctx context.Context) error {
	called := time.Now()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			if v.Status().AsOf.After(called) {
				return nil
			}
		case <-v.done:
			return cmp.Or(v.err, fmt.Errorf("flow: syncing the view of %s: Run has returned", v.topic))
		case <-ctx.Done():
			return fmt.Errorf("flow: syncing the view of %s: %w", v.topic, context.Cause(ctx))
		}
	}
}

// checkStaleness returns an error if the view's staleness exceeds Config.MaxStaleness.
func (v *viewBase) checkStaleness() error {
	limit := v.maxStaleness
	if limit == 0 {
		return nil
	}
	s := v.Status()
	if s.Staleness <= limit {
		return nil
	}
	return fmt.Errorf("flow: the view of %s is stale by %v (MaxStaleness is %v): %w", v.topic, s.Staleness.Round(time.Second), limit,
		cmp.Or(s.Err, fmt.Errorf("last known lag is %d offsets", s.Lag)))
}

// oldestAsOf returns the earliest AsOf of all partitions, and whether any is loading. The caller
// holds mu.
func (v *viewBase) oldestAsOf() (asOf time.Time, loading bool) {
	first := true
	for _, p := range v.partitions {
		if first || p.AsOf.Before(asOf) {
			asOf = p.AsOf
		}
		first, loading = false, loading || p.Loading
	}
	return asOf, loading
}

// recordLoading records whether a partition is loading, but not yet its position. It completes p for
// publishProgress. The caller holds mu.
func (v *viewBase) recordLoading(partition int32, p *follow.Progress) {
	last, known := v.partitions[partition]
	if !known {
		last.AsOf, _ = v.oldestAsOf() // a new partition had no records at the view's current AsOf
	}
	p.AsOf = cmp.Or(p.AsOf, last.AsOf)
	last.Loading = p.Loading
	v.partitions[partition] = last
}

// publishProgress makes a partition's position visible to Status and Sync. The caller holds mu.
func (v *viewBase) publishProgress(partition int32, p follow.Progress) {
	if p.Removed {
		delete(v.partitions, partition)
		return
	}
	v.partitions[partition] = p
}

// decodeRow decodes a record's value. It retries a transient error until ctx ends, and a fatal one fails the view.
func decodeRow(ctx context.Context, v *viewBase, cfg *Config, key string, value []byte, headers []kgo.RecordHeader) (state codecs.Pointer, err error) {
	v.observeRow(key)

	state, err = decodeOnce(v, cfg, key, value, headers)
	backoff := wait.Backoff{First: 100 * time.Millisecond, Max: 5 * time.Second}
	for failure.IsTransient(err) && backoff.Sleep(ctx) {
		if v.transient.Due(time.Now()) {
			v.log().Warn("decoding a row has failed with a transient error; retrying until it succeeds", "error", err)
		}
		state, err = decodeOnce(v, cfg, key, value, headers)
	}
	if failure.IsFatal(err) {
		v.fail("Decode", key, err)
	}
	return state, err
}

// decodeOnce decodes a record's value without retrying, and converts a panic of the codec to an error. A
// record with a codec tag was stored by a flow, so it is decoded with Config.StateCodec if that is set.
func decodeOnce(v *viewBase, cfg *Config, key string, value []byte, headers []kgo.RecordHeader) (state codecs.Pointer, err error) {
	tag := codecs.TagIn(headers)
	codec := cfg.Codec
	if tag != "" && cfg.StateCodec != nil {
		codec = cfg.StateCodec
	}

	err = v.guard("Decode", key, func() error {
		version, err := codecs.VersionOf(codec, tag)
		if err == nil {
			state, err = codec.Decode(value, version)
		}
		return err
	})
	return state, err
}

// maySkip passes a key's undecodable latest row to Config.Undecodable. If the row may not be skipped, it fails
// the view and returns false. Calls must be sequential.
func (v *viewBase) maySkip(key string, partition int32, offset int64, decodeErr error) bool {
	cause := fmt.Errorf("the row at offset %d of partition %d cannot be decoded: %w", offset, partition, decodeErr)
	if v.undecodable == nil {
		v.fail("Decode", key, fmt.Errorf("%w; correct or delete the row, or set ViewConfig.Undecodable (also named Table.Undecodable)", cause))
		return false
	}
	err := v.guard("Undecodable", key, func() error { return v.undecodable(key, cause) })
	if err != nil {
		v.fail("Undecodable", key, err)
	}
	return err == nil
}

// guard runs a user callback and converts a panic into an error. If the callback calls
// runtime.Goexit, which ends the goroutine that reads the topic, guard fails the view.
func (v *viewBase) guard(callback, key string, call func() error) (err error) {
	wait.OnGoexit(func() { err = usercode.Guard(call) }, func() { v.fail(callback, key, wait.ErrExited) })
	return err
}

// fail logs the error of the named callback and makes Run return it.
func (v *viewBase) fail(callback, key string, cause error) {
	err := fmt.Errorf("flow: %s: key %q: %w", callback, key, cause)
	v.log().Error("view failed, stopping it", "error", err)
	v.setFailure(err)
}
